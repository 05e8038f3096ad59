//! Two separately bootstrapped clusters with the same name are joined by mistake. Both refuse, log
//! the reason, and keep serving.

use crate::nodes::Nodes;
use crate::support::Reply;
use crate::support::wait::SOON;

/// Number of shards in each cluster. More would not add coverage.
const SHARDS: usize = 1;

/// The message that both clusters log.
const REASON: &str = "they were founded apart, and their data never mix";

/// One of the two clusters, with its expected identity.
struct Side<'a> {
    name: &'static str,
    nodes: &'a Nodes,
    /// The cluster's running nodes.
    ids: &'a [u64],
    identity: &'a str,
}

impl Side<'_> {
    /// Asserts that this cluster serves its own data and none of `other`'s.
    #[track_caller]
    fn serves(&self, event: &str, other: &Side) {
        for id in self.ids {
            let mut client = self.nodes.client_of(*id..=*id);
            client.store(&format!("after {event}"), self.name);
            let own = client.get(self.name, SOON).unwrap();
            assert_eq!(own, Reply::Bulk(b"mine".into()), "{} after {event}", self.name);
            let foreign = client.get(other.name, SOON).unwrap();
            assert_eq!(foreign, Reply::Nil, "{} has data of {}", self.name, other.name);
            assert_eq!(self.nodes.cluster_uuid(*id), self.identity, "{} after {event}", self.name);
        }
    }
}

/// Waits until node `id` has refused the other cluster since it was started.
#[track_caller]
fn refuses(nodes: &Nodes, id: u64) {
    nodes.wait_for_output(id, REASON);
}

/// Returns a two-node cluster and a separate cluster that consists of node `id`.
fn clusters(id: u64) -> (Nodes, Nodes) {
    let (mut ours, mut theirs) = (Nodes::prepare(SHARDS), Nodes::prepare(SHARDS));
    for id in 1..=2 {
        ours.start_with(id, &ours.naming(2));
    }
    theirs.start_with(id, &theirs.alone(id));
    for (nodes, seed, name) in [(&ours, 1, "ours"), (&theirs, id, "theirs")] {
        nodes.client_of([seed]).store(name, "mine");
    }
    (ours, theirs)
}

/// Asserts that each cluster serves its own data and keeps its UUID. `theirs` consists of node
/// `id`.
fn see_both_serve(
    event: &str,
    (ours, we): (&Nodes, &str),
    (theirs, they): (&Nodes, &str),
    id: u64,
) {
    let us = Side { name: "ours", nodes: ours, ids: &[1, 2], identity: we };
    let them = Side { name: "theirs", nodes: theirs, ids: &[id], identity: they };
    us.serves(event, &them);
    them.serves(event, &us);
}

#[test]
fn a_node_of_another_cluster_does_not_join() {
    let (ours, mut theirs) = clusters(4);
    let (we, they) = (ours.cluster_uuid(1), theirs.cluster_uuid(4));
    theirs.stop(4);
    theirs.start_with(
        4,
        &[theirs.alone(4), vec!["--join".to_owned(), ours.peer_address(1).to_string()]].concat(),
    );
    refuses(&ours, 1);
    refuses(&theirs, 4);
    see_both_serve("the wrong --join", (&ours, &we), (&theirs, &they), 4);
}

#[test]
fn a_node_of_another_cluster_is_not_added() {
    let (ours, theirs) = clusters(4);
    let (we, they) = (ours.cluster_uuid(1), theirs.cluster_uuid(4));
    ours.fails(&format!("add 4={}", theirs.peer_address(4)), "needs a client address");
    ours.fails(&format!("add {} --promote --timeout-s 5", theirs.member(4)), "node 4");
    for id in 1..=2 {
        refuses(&ours, id);
    }
    refuses(&theirs, 4);
    see_both_serve("the wrong add", (&ours, &we), (&theirs, &they), 4);
    ours.ctl("remove 4");
    see_both_serve("the removal", (&ours, &we), (&theirs, &they), 4);
    let members = theirs.ctl("members --json");
    assert!(
        !members.contains(&ours.peer_address(1).to_string()),
        "theirs has members of ours: {members}"
    );
}

/// Node 2 of another cluster is started at the address of our node 2.
#[test]
fn a_node_of_another_cluster_in_the_place_of_a_member_is_refused() {
    let (mut ours, mut theirs) = clusters(2);
    let (we, they) = (ours.cluster_uuid(1), theirs.cluster_uuid(2));
    ours.stop(2);
    theirs.stop(2);
    theirs.start_with(2, &ours.alone(2));
    refuses(&ours, 1);
    refuses(&theirs, 2);
    // The foreign node runs at our node's address but keeps its own data. None of our data has
    // reached it.
    let mut client = ours.client_of([2]);
    assert_eq!(client.get("theirs", SOON).unwrap(), Reply::Bulk(b"mine".into()));
    assert_eq!(client.get("ours", SOON).unwrap(), Reply::Nil);
    theirs.stop(2);

    ours.start_with(2, &ours.naming(2));
    theirs.start_with(2, &theirs.alone(2));
    ours.wait_until_whole(2);
    theirs.wait_for_a_write(2);
    see_both_serve("all are back", (&ours, &we), (&theirs, &they), 2);
}
