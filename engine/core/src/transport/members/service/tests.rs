//! Tests of cluster discovery among blank and existing nodes that start in any order.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::transport::members::Floor;
use crate::transport::wire::{VERSION, VERSION_MIN};

const SOON: Duration = Duration::from_secs(2);

fn record(id: u64) -> MemberRecord {
    MemberRecord::new(NodeId(id), ("a", id as u16), ("a", id as u16))
}

fn ids(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Creates a blank node configured with these members and initial voters.
fn blank(id: u64, named: &[u64], voters: &[u64], alone: Alone) -> MembershipService {
    let own = MemberRecord { incarnation: Some(id.into()), ..record(id) };
    let named = named.iter().copied().map(record).collect();
    MembershipService::new(None, ids(voters), Start { own, named, alone, found_after: SOON })
}

/// Simulates an introduction from `from` to `to`, and the reply.
fn meet(now: Duration, from: &mut MembershipService, to: &mut MembershipService) {
    for _ in 0..2 {
        let list = said(from);
        to.hear(now, (from.own().id, VERSION), list);
        let list = said(to);
        from.hear(now, (to.own().id, VERSION), list);
    }
}

fn said(service: &MembershipService) -> MemberList {
    let (identity, table) = (&service.knowledge().identity, service.knowledge().member_table());
    MemberList { identity: *identity, records: table.records().cloned().collect() }
}

fn identity(service: &MembershipService) -> ClusterIdentity {
    service.knowledge().identity.unwrap()
}

#[test]
fn nodes_that_name_each_other_found_one_cluster_when_all_are_there() {
    let all = [1, 2, 3];
    let [mut one, mut two, mut three] = all.map(|id| blank(id, &all, &all, Alone::Waits));
    meet(SOON, &mut one, &mut two);
    one.look(SOON, || 7);
    assert_eq!(one.waits_for(SOON), Some(Waiting::ForOthers(ids(&[3]))));
    assert_eq!(two.waits_for(SOON), Some(Waiting::ForFounder(NodeId(1))));
    meet(SOON, &mut three, &mut one);
    one.look(SOON, || 7);
    assert_eq!(identity(&one), ClusterIdentity::founded(ClusterUuid::from_random(7)));
    meet(SOON, &mut one, &mut two);
    meet(SOON, &mut two, &mut three);
    meet(SOON, &mut three, &mut one);
    assert_eq!([identity(&two), identity(&three)], [identity(&one); 2]);
    assert!(three.knowledge().member_table().get(NodeId(1)).unwrap().incarnation.is_some());
}

/// A peer's report that it has no cluster is ignored if it predates the end of the startup delay,
/// because nodes missing from the configuration may not have made contact by then.
#[test]
fn answers_from_before_the_wait_do_not_count() {
    let [mut one, mut two] = [1, 2].map(|id| blank(id, &[1, 2], &[1, 2], Alone::Waits));
    meet(Duration::ZERO, &mut one, &mut two);
    assert_eq!(one.waits_for(SOON), Some(Waiting::ForOthers(ids(&[2]))));
    meet(SOON, &mut one, &mut two);
    assert_eq!(one.waits_for(SOON), None);
}

/// A founder that lost its disk must rejoin its cluster instead of founding a second one that
/// merges with the first.
#[test]
fn a_founder_without_its_disk_comes_back_to_its_cluster() {
    for (named, voters) in
        [(vec![1], vec![1]), (vec![1, 2, 3], vec![1]), (vec![1, 2, 3], vec![1, 2, 3])]
    {
        let mut first = blank(1, &[1], &[1], Alone::Founds);
        first.look(SOON, || 7);
        let mut second = blank(2, &[2], &[], Alone::Waits);
        first.add(record(2)).unwrap();
        first.note_formed();
        meet(SOON, &mut second, &mut first);
        assert_eq!(identity(&second).phase, Phase::Formed);

        let mut wiped = blank(1, &named, &voters, Alone::Waits);
        wiped.look(SOON, || 8);
        assert_eq!(wiped.knowledge().identity, None);
        meet(SOON, &mut second, &mut wiped);
        assert_eq!(identity(&wiped), identity(&first));
        assert!(wiped.knowledge().member_table().get(NodeId(2)).is_some());
    }
}

#[test]
fn a_node_alone_founds_a_cluster_only_where_there_can_be_no_other() {
    let mut waits = blank(1, &[1], &[1], Alone::Waits);
    waits.look(10 * SOON, || 7);
    assert_eq!(waits.waits_for(10 * SOON), Some(Waiting::ForOrder));
    for alone in [Alone::Founds, Alone::Ordered] {
        let mut founds = blank(1, &[1], &[1], alone);
        founds.look(Duration::ZERO, || 7);
        assert_eq!(founds.waits_for(Duration::ZERO), Some(Waiting::ForCallers));
        founds.look(SOON, || 7);
        assert!(identity(&founds).settled);
    }
    // With `Alone::Ordered`, the node does not wait for non-voters, but still waits for initial
    // voters.
    assert_eq!(blank(1, &[1, 2], &[1], Alone::Ordered).waits_for(SOON), None);
    let others = Some(Waiting::ForOthers(ids(&[2])));
    assert_eq!(blank(1, &[1, 2], &[1, 2], Alone::Ordered).waits_for(SOON), others);
    assert_eq!(blank(1, &[1, 2], &[1], Alone::Founds).waits_for(SOON), others);
}

#[test]
fn clusters_that_were_founded_apart_never_mix() {
    let [mut one, mut two] = [1, 2].map(|id| blank(id, &[id], &[id], Alone::Founds));
    one.look(SOON, || 7);
    two.look(SOON, || 8);
    one.add(record(2)).unwrap();
    two.add(record(1)).unwrap();
    let before = (one.knowledge().clone(), two.knowledge().clone());
    meet(SOON, &mut one, &mut two);
    assert_eq!((one.knowledge(), two.knowledge()), (&before.0, &before.1));
}

#[test]
fn a_node_that_joins_remembers_where_until_it_is_added() {
    let mut joins = blank(2, &[2], &[], Alone::Waits);
    joins.join_at(Some("a:1".to_owned()));
    let mut first = blank(1, &[1], &[1], Alone::Founds);
    first.look(SOON, || 7);
    meet(SOON, &mut joins, &mut first);
    assert_eq!((joins.knowledge().identity, joins.waits_for(SOON)), (None, Some(Waiting::ForJoin)));
    // Restart without the join address.
    let start =
        Start { own: record(2), named: vec![record(2)], alone: Alone::Waits, found_after: SOON };
    let mut joins = MembershipService::new(Some(joins.knowledge().clone()), Vec::new(), start);
    joins.join_at(None);
    assert_eq!(joins.knowledge().join.as_deref(), Some("a:1"));
    first.add(record(2)).unwrap();
    meet(SOON, &mut joins, &mut first);
    assert_eq!(identity(&joins).uuid, identity(&first).uuid);
    assert_eq!(joins.knowledge().join, None);
}

/// Creates a node whose data directory was written by a version without identities.
fn upgraded(id: u64, members: &[u64], bits: u128) -> MembershipService {
    let mut table = MemberTable::default();
    table.merge(members.iter().copied().map(record));
    let uuid = ClusterUuid::from_bits(bits);
    let identity = Some(ClusterIdentity { uuid, phase: Phase::Founding, settled: false });
    let found = Knowledge::new(identity, ids(members), None, table);
    let start =
        Start { own: record(id), named: Vec::new(), alone: Alone::Waits, found_after: SOON };
    MembershipService::new(Some(found), ids(members), start)
}

#[test]
fn a_cluster_that_is_upgraded_takes_on_one_identity() {
    let all = [1, 2, 3];
    let mut nodes = [5, 3, 4].iter().zip(all).map(|(bits, id)| upgraded(id, &all, *bits));
    let (mut one, mut two, mut three) =
        (nodes.next().unwrap(), nodes.next().unwrap(), nodes.next().unwrap());
    meet(SOON, &mut one, &mut two);
    assert!(
        !identity(&one).settled && !identity(&two).settled,
        "node 3 may have a smaller identity"
    );
    assert_eq!(identity(&one).uuid, identity(&two).uuid);
    for _ in 0..2 {
        meet(SOON, &mut three, &mut one);
        meet(SOON, &mut two, &mut three);
        meet(SOON, &mut one, &mut two);
    }
    let settled = [&one, &two, &three].map(|node| (identity(node).uuid, identity(node).settled));
    assert_eq!(settled, [(ClusterUuid::from_bits(3), true); 3]);
    assert!(identity(&upgraded(1, &[1], 5)).settled, "no other node can have a different identity");
}

#[test]
fn configured_addresses_replace_stored_ones_and_are_not_passed_on() {
    let at = |id: u64, host: &str| MemberRecord::new(NodeId(id), (host, 1), (host, 2));
    let mut table = MemberTable::default();
    table.merge((1..=5).map(|id| at(id, "old")));
    table.put(at(3, "moved")).unwrap();
    table.put(MemberRecord { removed: true, ..at(4, "old") }).unwrap();
    let named = [1, 2, 3, 4, 6].map(|id| at(id, "new")).to_vec();
    let start = Start { own: at(1, "new"), named, alone: Alone::Waits, found_after: SOON };
    let found = Knowledge::default().with_member_table(table);
    let service = MembershipService::new(Some(found), Vec::new(), start);
    let table = service.knowledge().member_table();
    let hosts: Vec<&str> = table.records().map(|record| record.peer_host.as_str()).collect();
    assert_eq!(hosts, ["new", "new", "new", "old", "old", "new"]);
    assert_eq!(table.get(NodeId(3)).unwrap().version, 0);
    assert!(table.get(NodeId(4)).unwrap().removed);
    assert_eq!(table.get(NodeId(1)).unwrap().version, 1, "it tells all others that it has moved");
}

#[test]
fn a_removed_node_does_not_bring_itself_back() {
    let mut table = MemberTable::default();
    table.put(MemberRecord { removed: true, ..record(1) }).unwrap();
    assert_eq!(announce(&mut table, &record(1)), None);
    assert!(table.get(NodeId(1)).unwrap().removed);
}

/// A wiped node starts with an empty member table, while the other nodes have a higher-versioned
/// record of it that names its old data directory.
#[test]
fn a_node_that_others_know_otherwise_says_so_with_a_newer_record() {
    let own = MemberRecord { incarnation: Some(2), ..record(1) };
    let mut table = MemberTable::default();
    announce(&mut table, &own);
    assert_eq!(table.get(own.id).unwrap().version, 0, "until then it is as the configuration says");
    let admin = Some("a:9".to_owned());
    let theirs = MemberRecord { version: 7, incarnation: Some(1), admin, ..record(1) };
    table.merge([theirs.clone()]);
    assert!(is_misknown(&theirs, &own));
    announce(&mut table, &own);
    let said = table.get(own.id).unwrap();
    assert_eq!((said.version, said.incarnation), (8, Some(2)));
    assert_eq!(said.admin, None, "whether it has an admin port only it knows");
    assert!(!is_misknown(said, &own));
}

/// Nodes with a configured member list must still learn the other nodes' admin addresses.
#[test]
fn what_only_a_node_itself_knows_is_taken_from_its_word() {
    let [mut one, mut two] = [1, 2].map(|id| blank(id, &[1, 2], &[1, 2], Alone::Waits));
    meet(SOON, &mut one, &mut two);
    one.look(SOON, || 7);
    let mut list = said(&two);
    let own = list.records.iter_mut().find(|record| record.id == NodeId(2)).unwrap();
    own.admin = Some("a:9".to_owned());
    own.peer_host = "as it sees itself".to_owned();
    list.identity = one.knowledge().identity;
    assert!(!one.knowledge().member_table().covers(NodeId(2), &list.records));
    one.hear(SOON, (NodeId(2), VERSION), list.clone());
    let known = one.knowledge().member_table().get(NodeId(2)).unwrap();
    assert_eq!(known.admin.as_deref(), Some("a:9"));
    assert_eq!(known.peer_host, "a", "how others reach it, their configuration says");
    assert!(one.knowledge().member_table().covers(NodeId(2), &list.records));
}

fn floor(service: &MembershipService) -> Floor {
    service.knowledge().member_table().floor()
}

/// Delivers a handshake from `from` to `to`, and returns the floor of `to`.
fn greet(from: &MembershipService, to: &mut MembershipService) -> Floor {
    greet_in(VERSION, from, to)
}

fn greet_in(protocol: u8, from: &MembershipService, to: &mut MembershipService) -> Floor {
    let cluster = from.knowledge().identity.map(|identity| identity.uuid);
    let greeting = Greeting { cluster, protocol, floor: floor(from) };
    to.report(PeerReport { from: from.own().id, observed: Observed::Greeting(greeting) });
    to.hear(SOON, (from.own().id, protocol), said(from));
    to.advance_upgrade();
    floor(to)
}

#[test]
fn an_upgrade_completes_only_after_every_member_has_committed() {
    let [mut one, mut two, mut three] = [1, 2, 3].map(|id| upgraded(id, &[1, 2, 3], 5));
    assert_eq!(greet(&two, &mut one), Floor::default(), "node 3 may be old");
    assert_eq!(greet(&three, &mut one), Floor::new(VERSION, VERSION_MIN));
    assert_eq!(greet(&one, &mut two), Floor::new(VERSION, VERSION_MIN));
    assert_eq!(greet(&two, &mut one), Floor::new(VERSION, VERSION_MIN), "node 3 can still go back");
    assert_eq!(greet(&one, &mut three), Floor::new(VERSION, VERSION_MIN));
    assert_eq!(greet(&three, &mut one), Floor::NEWEST);
    assert_eq!(greet(&one, &mut two), Floor::NEWEST);

    let mut wiped = blank(3, &[1, 2, 3], &[1, 2, 3], Alone::Waits);
    assert_eq!(greet(&one, &mut wiped), Floor::NEWEST);

    let start = Start { named: vec![record(2)], ..one.start.clone() };
    let mut restarted = MembershipService::new(Some(one.knowledge().clone()), Vec::new(), start);
    restarted.add(record(4)).unwrap();
    restarted.advance_upgrade();
    assert_eq!(floor(&restarted), Floor::NEWEST);
}

#[test]
fn the_floor_stops_at_the_oldest_member_and_later_rises_in_two_steps_again() {
    let [mut one, mut two, mut three] = [1, 2, 3].map(|id| upgraded(id, &[1, 2, 3], 5));
    greet(&two, &mut one);
    assert_eq!(greet_in(VERSION_MIN, &three, &mut one), Floor::default());

    greet_in(VERSION_MIN, &two, &mut one);
    assert_eq!(greet(&three, &mut one), Floor::default(), "node 2 went back");
    let committed = Floor::new(VERSION, VERSION_MIN);
    assert_eq!(greet(&two, &mut one), committed);
    assert_eq!(greet(&one, &mut two), committed);
    assert_eq!(greet(&two, &mut one), committed, "node 3 can still go back");
    greet(&one, &mut three);
    assert_eq!(greet(&three, &mut one), Floor::NEWEST);
}

#[test]
fn a_member_that_went_back_holds_the_upgrade_until_it_is_removed() {
    let [mut one, two, three] = [1, 2, 3].map(|id| upgraded(id, &[1, 2, 3], 5));
    greet(&two, &mut one);
    one.hear(SOON, (NodeId(2), VERSION_MIN), said(&two));
    assert_eq!(greet(&three, &mut one), Floor::default());
    one.remove(NodeId(2)).unwrap();
    one.advance_upgrade();
    assert_eq!(floor(&one), Floor::new(VERSION, VERSION_MIN));
}

#[test]
fn a_single_node_and_a_new_cluster_of_new_nodes_are_complete_at_once() {
    let mut single = upgraded(1, &[1], 5);
    single.advance_upgrade();
    assert_eq!(floor(&single), Floor::NEWEST);
    let mut without_table = upgraded(1, &[], 5);
    without_table.advance_upgrade();
    assert_eq!(floor(&without_table), Floor::default(), "it only seems to be alone");
    for (protocol, expected) in [(VERSION, Floor::NEWEST), (VERSION_MIN, Floor::default())] {
        let [mut one, two] = [1, 2].map(|id| blank(id, &[1, 2], &[1, 2], Alone::Waits));
        one.hear(SOON, (NodeId(2), protocol), said(&two));
        one.look(SOON, || 7);
        one.advance_upgrade();
        assert_eq!(floor(&one), expected);
        assert_eq!(greet(&two, &mut one), expected, "later it takes the usual two steps");
    }
}

fn is_fenced_by(service: &mut MembershipService, observed: Observed) -> bool {
    service.report(PeerReport { from: NodeId(2), observed });
    service.knowledge().member_table().fence().is_some()
}

#[test]
fn only_its_old_cluster_fences_a_founder() {
    let founder = || {
        let mut founder = blank(1, &[1, 2], &[1], Alone::Ordered);
        founder.look(SOON, || 7);
        founder
    };
    let restarted = |alone| {
        let start = Start { alone, ..founder().start };
        MembershipService::new(Some(founder().knowledge().clone()), ids(&[1]), start)
    };
    let old = MemberRecord { incarnation: Some(99), ..record(1) };
    assert!(is_fenced_by(&mut founder(), Observed::Claim(old.clone())));
    assert!(is_fenced_by(&mut restarted(Alone::Ordered), Observed::Claim(old.clone())));

    let mut grown = founder();
    let mut second = blank(2, &[1, 2], &[1], Alone::Waits);
    meet(SOON, &mut grown, &mut second);
    for mut established in [grown, restarted(Alone::Waits)] {
        assert!(!is_fenced_by(&mut established, Observed::Claim(old.clone())));
    }
    for mistake in [
        MemberRecord { incarnation: None, ..old.clone() },
        MemberRecord { peer_port: 9, ..old.clone() },
        MemberRecord { removed: true, ..old },
    ] {
        assert!(!is_fenced_by(&mut founder(), Observed::Claim(mistake)));
    }
}

#[test]
fn of_two_processes_with_one_id_only_the_one_at_a_new_address_is_fenced() {
    let mut original = upgraded(1, &[1, 2], 5);
    let start = Start { own: MemberRecord { peer_port: 9, ..record(1) }, ..original.start.clone() };
    let mut copy = MembershipService::new(Some(original.knowledge().clone()), Vec::new(), start);
    assert!(is_fenced_by(&mut copy, Observed::Duplicate));
    assert!(!is_fenced_by(&mut original, Observed::Duplicate));
}
