//! Tests that `SCAN` never silently skips a key that exists throughout, even when leaders change.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle::error::QueryError;
use coracle::service::MemberView;
use coracle::{NodeId, ShardId, Term};
use coracle_engine::core::testing::change_view;

use super::world::{TestClient, World, command, view};
use crate::limits::SCAN_MOVED_MAX;

const KEYS: usize = 60;

fn filled(shards: u32) -> (World, TestClient) {
    let (mut world, client) = World::with_client(view(shards, 1));
    for key in 0..KEYS {
        world.ask(&client, &command(&format!("SET key{key} v")));
    }
    (world, client)
}

/// Runs one `SCAN` step and returns the next cursor and the keys.
fn step(world: &mut World, client: &TestClient, cursor: &str) -> (String, Vec<String>) {
    let reply = world.ask(client, &command(&format!("SCAN {cursor} COUNT 3")));
    assert!(reply.starts_with("*2\r\n$"), "{reply}");
    let mut texts =
        reply.split("\r\n").filter(|line| !line.starts_with(['*', '$'])).map(str::to_owned);
    let next = texts.next().unwrap();
    (next, texts.filter(|text| !text.is_empty()).collect())
}

#[test]
fn a_scan_goes_on_with_shards_that_are_led_elsewhere_by_then() {
    let (mut world, client) = filled(4);
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    for moved in 1.. {
        let (next, keys) = step(&mut world, &client, &cursor);
        found.extend(keys);
        cursor = next;
        // Move the shards away one by one, before and while they are scanned.
        let leader = (Term(moved + 1), Some(NodeId(2)));
        change_view(&world.core, |view| {
            if let Some(shard) = view.leaders.get_mut(4 - moved as usize % 4 - 1) {
                *shard = leader;
            }
        });
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found.len(), KEYS);
    // A scan that starts after the node has lost leadership still includes the node's former
    // shards.
    let (_, keys) = step(&mut world, &client, "0");
    assert!(!keys.is_empty());
}

#[test]
fn a_scan_that_takes_too_long_is_told_so() {
    let (mut world, client) = filled(2);
    let (cursor, _) = step(&mut world, &client, "0");
    change_view(&world.core, |view| view.leaders[0] = (Term(2), Some(NodeId(2))));
    assert!(!step(&mut world, &client, &cursor).1.is_empty());
    world.advance(SCAN_MOVED_MAX);
    let reply = world.ask(&client, &command(&format!("SCAN {cursor}")));
    assert!(reply.starts_with("-ERR the keys of this cursor have moved"), "{reply}");
}

#[test]
fn a_shard_that_cannot_be_read_is_not_left_out_in_silence() {
    let (mut world, client) = filled(1);
    step(&mut world, &client, "0");
    change_view(&world.core, |view| view.leaders[0] = (Term(2), None));
    world.refuses_queries = Some(QueryError::NotLeader { shard: ShardId(0), leader: None });
    let reply = world.ask(&client, &command("SCAN 0"));
    assert!(reply.starts_with("-TRYAGAIN shard 0 can't be scanned now"), "{reply}");
}

/// A scanning client stops asking a dead node, so the other nodes must return the shards that they
/// took over, even if their cursors have already passed them.
#[test]
fn what_is_taken_over_behind_the_cursor_comes_in_the_end() {
    let (mut world, client) = filled(4);
    change_view(&world.core, |view| view.leaders[0] = (Term(2), Some(NodeId(2))));
    world.advance(Duration::from_secs(1)); // Let housekeeping observe the change.
    world.advance(SCAN_MOVED_MAX);
    let (mut cursor, mut found, mut moved_again) = ("0".to_owned(), BTreeSet::new(), false);
    for steps in 0.. {
        let (next, keys) = step(&mut world, &client, &cursor);
        found.extend(keys);
        cursor = next;
        if steps == 2 {
            assert_ne!(cursor, "0");
            change_view(&world.core, |view| view.leaders[0] = (Term(3), Some(NodeId(1))));
        }
        // Change the shard's leader again while it is being scanned.
        let is_second_part = cursor.parse::<u64>().unwrap() >> 52 == 1;
        if is_second_part && !std::mem::replace(&mut moved_again, true) {
            change_view(&world.core, |view| view.leaders[0] = (Term(4), Some(NodeId(3))));
        }
        if cursor == "0" {
            break;
        }
        assert!(steps < 4 * KEYS, "it does not end");
    }
    assert!(moved_again);
    assert_eq!(found.len(), KEYS);
}

#[test]
fn a_scan_ends_although_leaders_change_with_each_step() {
    let (mut world, client) = filled(2);
    let (mut cursor, mut term) = ("0".to_owned(), 1);
    for _ in 0..40 {
        cursor = step(&mut world, &client, &cursor).0;
        term += 1;
        change_view(&world.core, |view| view.leaders[1] = (Term(term), Some(NodeId(1))));
    }
    for steps in 0.. {
        cursor = step(&mut world, &client, &cursor).0;
        if cursor == "0" {
            break;
        }
        assert!(steps < 4 * KEYS, "it does not end");
    }
}

/// A shard's leader changes again while a scan is revisiting that shard after an earlier change.
/// Shards whose leader changed in between must still be scanned.
#[test]
fn shards_between_two_changes_of_another_are_not_left_out() {
    let (mut world, client) = filled(4);
    change_view(&world.core, |view| view.leaders[..3].fill((Term(2), Some(NodeId(2)))));
    world.advance(Duration::from_secs(1)); // Let housekeeping observe the change.
    world.advance(SCAN_MOVED_MAX);
    let (mut cursor, mut found) = step(&mut world, &client, "0");
    for shard in [0, 1, 2] {
        change_view(&world.core, |view| view.leaders[shard] = (Term(3), Some(NodeId(1))));
        world.advance(Duration::from_millis(200));
    }
    let mut is_changed = false;
    while cursor != "0" {
        if cursor.parse::<u64>().unwrap() >> 52 == 1 && !std::mem::replace(&mut is_changed, true) {
            change_view(&world.core, |view| view.leaders[0] = (Term(4), Some(NodeId(1))));
        }
        let (next, keys) = step(&mut world, &client, &cursor);
        found.extend(keys);
        cursor = next;
    }
    assert!(is_changed);
    assert_eq!(BTreeSet::from_iter(found).len(), KEYS);
}

/// ioredis drops a dead leader before the election completes, so other replicas must cover its
/// shards in the meantime.
#[test]
fn shards_of_an_unreachable_leader_are_covered() {
    let (mut world, client) = filled(1);
    change_view(&world.core, |view| view.leaders[0] = (Term(1), Some(NodeId(2))));
    assert!(step(&mut world, &client, "0").1.is_empty());
    change_view(&world.core, |view| {
        let dead = MemberView { id: NodeId(2), up: false, ..view.members[0].clone() };
        view.members.splice(1.., [dead]);
    });
    assert!(!step(&mut world, &client, "0").1.is_empty());
}
