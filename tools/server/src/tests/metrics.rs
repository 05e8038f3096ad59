//! Tests of the numbers that the server reports about its keys and clients.

use coracle::{NodeId, Term};
use coracle_engine::core::testing::change_view;

use super::denials::with_ann;
use super::world::{World, command, pipeline, view};
use crate::cluster::slot_of;
use crate::limits::{CLIENTS_PER_CORE_MAX, KEY_COUNT_INTERVAL};
use crate::metrics;

/// Makes node 2 the leader of `shard`. Of two shards, 0 holds the key `b` and 1 holds `a`.
fn hand_over(world: &World, shard: usize) {
    change_view(&world.core, |view| view.leaders[shard] = (Term(2), Some(NodeId(2))));
}

#[test]
fn clients_and_denials_are_summed_over_the_cores_and_never_reset() {
    let handles = [with_ann(), with_ann()];
    let cores = handles.each_ref().map(|handles| handles.metrics.clone());
    let numbers = || {
        let all = metrics::total(&cores);
        [all.clients, all.clients_max, all.clients_rejected, all.failed_logins, all.denied_commands]
    };
    let mut worlds = handles.map(|handles| World::in_node(view(1, 1), handles));
    worlds.iter_mut().for_each(World::run);
    let limit = CLIENTS_PER_CORE_MAX as u64;
    assert_eq!(numbers(), [0, 2 * limit, 0, 0, 0]);

    let lines = ["AUTH ann no", "AUTH ann pw", "GET own", "GET other", "PING"];
    let clients = worlds.each_mut().map(|world| {
        let ann = world.connect();
        world.ask(&ann, &pipeline(&lines));
        ann
    });
    let world = &mut worlds[1];
    let root = world.connect();
    world.ask(&root, &command("CONFIG SET maxclients 2"));
    world.connect();
    assert_eq!(numbers(), [3, limit + 2, 1, 2, 4]);

    world.ask(&root, &pipeline(&["CONFIG RESETSTAT", "ACL LOG RESET"]));
    clients[1].hang_up();
    world.run();
    assert_eq!(numbers(), [2, limit + 2, 1, 2, 4]);
}

#[test]
fn the_keys_of_all_replicas_are_counted() {
    let handles = with_ann();
    let cores = [handles.metrics.clone()];
    let mut world = World::in_node(view(2, 1), handles);
    let client = world.connect();
    world.ask(&client, &pipeline(&["SET a 1", "SET b 1", "SET {b}2 1"]));
    hand_over(&world, 1);
    world.advance(KEY_COUNT_INTERVAL);
    assert_eq!(metrics::total(&cores).keys, 3);
    world.ask(&client, &command("DEL b"));
    world.advance(KEY_COUNT_INTERVAL);
    assert_eq!(metrics::total(&cores).keys, 2);
}

#[test]
fn a_master_reports_no_keys_in_the_slots_of_other_masters() {
    let (mut world, client) = World::with_client(view(2, 1));
    let slot = slot_of(b"a");
    let (count, list) =
        (format!("CLUSTER COUNTKEYSINSLOT {slot}"), format!("CLUSTER GETKEYSINSLOT {slot} 5"));
    let ask_after = |world: &mut World, line| world.ask(&client, &pipeline(&[line, &count, &list]));
    let (found, empty) = ("+OK\r\n:1\r\n*1\r\n$1\r\na\r\n", "+OK\r\n:0\r\n*0\r\n");
    assert_eq!(ask_after(&mut world, "SET a 1"), found);
    hand_over(&world, 1);
    assert_eq!(ask_after(&mut world, "READONLY"), found);
    assert_eq!(ask_after(&mut world, "READWRITE"), empty);
    hand_over(&world, 0);
    assert_eq!(ask_after(&mut world, "READWRITE"), found, "the core is now a replica");
}
