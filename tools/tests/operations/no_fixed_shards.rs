//! A cluster whose shards are all created at run time.

use coracle::error::ClientError;
use coracle::{App, Client, Kind, Node, ShardId};

use crate::in_process;
use crate::operations::assert_has;
use crate::operations::site::{Site, until_has};
use crate::support::http;

pub(super) type Cell = super::machines::Cell<1, 1>;

/// Starts a node. Nodes 1 to 3 found the cluster, and any other joins it.
pub(super) fn start(site: &Site, id: u64, cores: u16) -> Node {
    let mut config = site.monitored_app_config(id, &site.data_dir(id), "");
    config.cores = cores;
    match id {
        1..=3 => config.members = site.three_app_members(),
        _ => config.join = Some(site.peer_address(1).to_string()),
    }
    site.start_app(config, &App::new().kind("cell", Kind::of::<Cell>())).unwrap()
}

pub(super) fn connect(node: &Node) -> Client {
    in_process::connect(&node.handle())
}

/// Returns a page of the monitoring port of node 1.
pub(super) fn get(site: &Site, path: &str) -> String {
    let response = http::request(site.ports.metrics(1), &format!("GET {path}"), "");
    response.map_or_else(|error| error, |(_, body)| body)
}

/// Creates some shards, each of which stores its own id.
fn fill(client: &Client) -> Vec<ShardId> {
    let create = |nth| {
        let cell = client.create::<Cell>(format!("cell-{nth}"), "cell").wait().unwrap();
        cell.write(&u64::from(cell.id().0)).wait().unwrap();
        cell.id()
    };
    (0..6).map(create).collect()
}

fn check(site: &Site, node: &Node, shards: &[ShardId]) {
    let client = connect(node);
    for shard in shards {
        let stored = client.shard::<Cell>(*shard).wait().unwrap().read(&()).wait().unwrap();
        assert_eq!(stored, u64::from(shard.0));
    }
    site.ctl("health --wait").unwrap();
    until_has("equal in 6 of 6", || site.ctl("verify").unwrap_or_else(|error| error));
}

#[test]
fn data_survives_other_core_counts_and_the_loss_of_the_founder() {
    let site = Site::new(3);
    let nodes = [(1, 1), (2, 2), (3, 3)].map(|(id, cores)| start(&site, id, cores));
    let client = connect(&nodes[0]);
    let shards = fill(&client);
    for shard in [client.shard_of(b"key"), ShardId::CATALOG] {
        let refused = client.propose(shard, "").wait().unwrap_err();
        assert_eq!(refused, ClientError::UnknownShard { shard, shards: 0 });
    }
    let handle = nodes[1].handle();
    assert_has(format!("{:?}", handle.propose(handle.shard_of(b"key"), "").wait()), "UnknownShard");
    check(&site, &nodes[0], &shards);
    until_has("ok", || get(&site, "/readyz"));
    until_has("coracle_health_status 0", || get(&site, "/metrics"));
    until_has("healthy", || get(&site, "/overview.json"));
    assert_has(site.ctl("transfer 0").unwrap_err(), "there is no shard 0");
    assert_has(site.ctl("export copy").unwrap_err(), "only created shards");
    assert_has(site.ctl("backup copy").unwrap(), "6 shards");

    drop(nodes);
    assert_has(site.ctl("inspect node-3").unwrap(), "1000006");
    std::fs::remove_dir_all(site.path("node-1")).unwrap();
    let nodes = [(1, 2), (2, 3), (3, 1)].map(|(id, cores)| start(&site, id, cores));
    check(&site, &nodes[0], &shards);
    assert_eq!(connect(&nodes[0]).list_shards().wait().unwrap().len(), shards.len());
}

#[test]
fn nodes_join_are_drained_and_leave() {
    let site = Site::new(4);
    let nodes = [1, 2, 3, 4].map(|id| start(&site, id, 1));
    let shards = fill(&connect(&nodes[0]));
    site.ctl("balancer on --replicas 3").unwrap();
    site.ctl(&format!("grow {}", site.app_member(4))).unwrap();
    // The column for the client address is empty.
    until_has(&format!("4 up - {}", site.peer_address(4)), || {
        let table = site.ctl("members").unwrap_or_else(|error| error);
        Vec::from_iter(table.split_whitespace()).join(" ")
    });
    until_has("has handed over", || site.ctl("drain 3").unwrap_or_else(|error| error));
    site.ctl("shrink 3").unwrap();
    check(&site, &nodes[3], &shards);
}
