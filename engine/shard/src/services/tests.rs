//! Tests of the services alone: their effects, their records, and their transfer.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use coracle_base::new_history;
use coracle_wal::AlignedBuf;

use super::effects::{self, EffectError, Savepoint, TimerId};
use super::*;
use crate::feed;
use crate::limits::{SNAPSHOT_CHUNK_BYTES_MAX, TIMERS_MAX};
use crate::machine::durable::StateView;
use crate::machine::sink::ChunkSink;
use crate::machine::versions::{Marker, Rules};

fn at(now_ms: u64) -> Services {
    let mut services = Services::in_memory(Retention::new());
    services.set_time(now_ms);
    services
}

fn run<T>(services: &mut Services, code: impl FnOnce() -> T) -> T {
    let (result, lent) = effects::collect(services.lend(), code);
    lent.into_iter().for_each(|lent| services.take_back(lent).unwrap());
    result
}

fn after(ms: u64, command: &str) -> TimerId {
    effects::after(Duration::from_millis(ms), command.as_bytes()).unwrap()
}

fn fire_all(services: &mut Services, now_ms: u64) -> Vec<Bytes> {
    std::iter::from_fn(|| Some(services.fire(now_ms)?.1.payload)).collect()
}

struct FixedView;

impl StateView for FixedView {
    fn read(&self, _: &[u8], chunk: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        chunk.put(b"machine").unwrap();
        Ok(None)
    }
}

fn chunks(services: &mut Services) -> Vec<Vec<u8>> {
    services.commit_in_memory().unwrap();
    let (view, mut position) = (services.view(Box::new(FixedView)), Some(Vec::new()));
    let mut buffer = AlignedBuf::arbitrary(SNAPSHOT_CHUNK_BYTES_MAX);
    let next = || {
        let mut chunk = ChunkSink::with_target(&mut buffer, 64);
        position = view.read(&position.take()?, &mut chunk).unwrap();
        Some(chunk.bytes().to_vec())
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn timers_fire_once_in_the_order_of_their_deadlines_and_never_early() {
    let services = &mut at(1000);
    run(services, || [after(20, "late"), after(10, "first"), after(10, "second")]);
    assert!(fire_all(services, 1009).is_empty());
    assert_eq!(fire_all(services, 1010), ["first", "second"]);
    assert_eq!(fire_all(services, 5000), ["late"]);
}

#[test]
fn the_time_ignores_skew_and_follows_the_correction_of_a_wrong_clock() {
    let services = &mut at(50_000);
    for (leader_ms, expected) in [(40_000, 50_000), (900_000, 900_000), (51_000, 51_000)] {
        services.set_time(leader_ms);
        assert_eq!(run(services, effects::now), Some(UNIX_EPOCH + Duration::from_millis(expected)));
    }
}

#[test]
fn a_savepoint_undoes_later_effects_and_no_id_is_used_again() {
    let services = &mut at(0);
    run(services, || {
        let (kept, savepoint) = (after(1, "kept"), Savepoint::here());
        let undone = after(1, "undone");
        assert!(effects::cancel(kept));
        effects::emit("undone").unwrap();
        savepoint.roll_back();
        assert!(after(2, "next") > undone);
    });
    assert!(!services.has_feed());
    assert_eq!(fire_all(services, 2), ["kept", "next"]);
}

#[test]
fn effects_are_refused_at_their_limits_and_outside_of_a_call() {
    run(&mut at(0), || {
        assert!(matches!(effects::emit(vec![0; 2 << 20]), Err(EffectError::TooLarge { .. })));
        (0..TIMERS_MAX).for_each(|_| _ = after(u64::MAX, ""));
        assert_eq!(effects::after(Duration::MAX, b""), Err(EffectError::TooManyTimers));
    });
    let panics = || run(&mut at(0), || effects::emit("lost").map(|()| panic!("in apply")));
    assert!(std::panic::catch_unwind(panics).is_err());
    assert_eq!(effects::emit(""), Err(EffectError::NoFeed));
    assert_eq!(effects::after(Duration::ZERO, b""), Err(EffectError::NoTime));
}

#[test]
fn unused_services_store_nothing() {
    let services = &mut Services::in_memory(Retention::new());
    assert!(services.commit(LogIndex(1)).unwrap().0.is_empty());
    assert_eq!(chunks(services), [b"machine"]);
    assert_eq!(services.digest(&Schema::default()).unwrap(), Digest::default());
}

#[test]
fn an_unchanged_head_is_stored_again_only_after_a_clear() {
    let services = &mut Services::default();
    for _ in 0..2 {
        services.set_time(7);
        assert!(services.commit(LogIndex(1)).unwrap().0.contains_key(&RECORDS_FROM));
        assert!(services.commit(LogIndex(2)).unwrap().0.is_empty());
        services.clear().unwrap();
    }
}

#[test]
fn records_bring_the_timers_back_and_a_missing_one_is_damage() {
    let (services, mut records) = (&mut at(0), BTreeMap::new());
    for now_ms in [10, 20, 30] {
        run(services, || (after(1, "brief"), after(15, "long"), effects::cancel(after(1, "no"))));
        fire_all(services, now_ms);
        for (number, record) in services.commit(LogIndex(now_ms)).unwrap().0 {
            match record {
                Some(record) => drop(records.insert(number, record)),
                None => assert!(records.remove(&number).is_some()),
            }
        }
        let reopened = &mut Services::default();
        reopened.open(&records).unwrap();
        assert_eq!(chunks(reopened), chunks(services));
    }
    records.pop_last();
    assert!(Services::default().open(&records).unwrap_err().is_damage());
}

#[test]
fn a_transfer_replaces_the_timers_and_the_feed() {
    let (sender, receiver) = (&mut at(7), &mut at(99));
    run(receiver, || (after(1, "old"), effects::emit("old"))).1.unwrap();
    for number in 0..9 {
        run(sender, || (after(number, "timer"), effects::emit("event"))).1.unwrap();
    }
    let sent = chunks(sender);
    receiver.clear().unwrap();
    let passed_on = Vec::from_iter(sent.iter().filter(|chunk| !receiver.load(chunk).unwrap()));
    assert_eq!(passed_on, [b"machine"]);
    assert_eq!(
        (chunks(receiver), receiver.digest(&Schema::default()).unwrap()),
        (sent, sender.digest(&Schema::default()).unwrap())
    );
}

#[test]
fn the_encoding_does_not_change() {
    let services = &mut at(7);
    run(services, || after(2, "ring"));
    let head = b"CORACLET\x01\x01\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0";
    let timer = b"\x01\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x04\0\0\0ring";
    assert_eq!(chunks(services), [&head[..], timer, b"machine"]);
    assert_eq!(Marker::Time(7).encode(), b"\x04\x07\0\0\0\0\0\0\0"[..]);
    assert_eq!(Marker::Fire(7).encode(), b"\x05\x07\0\0\0\0\0\0\0"[..]);
    assert_eq!(Marker::Feed.encode(), b"\x06"[..]);
}

#[test]
fn a_history_is_stored_and_sent_even_if_the_feed_has_not_started() {
    let [mut services, mut opened, mut loaded] =
        [(); 3].map(|()| Services::in_memory(Retention::new()));
    services.begin_history(HistoryId(7), coracle_base::ShardId(0));
    let records = services.commit(LogIndex(1)).unwrap().0.into_iter();
    opened.open(&records.map(|(number, it)| (number, it.unwrap())).collect()).unwrap();
    loaded.clear().unwrap();
    assert!(loaded.load(&chunks(&mut services)[0]).unwrap());
    for mut copy in [opened, loaded] {
        assert_eq!(copy.lineage, services.lineage);
        assert_eq!(run(&mut copy, effects::history), HistoryId(7));
    }
}

#[test]
fn a_base_is_stored_and_sent() {
    let [mut services, mut opened, mut loaded] =
        [(); 3].map(|()| Services::in_memory(Retention::new()));
    services.count_from(HistoryId(7));
    let head = chunks(&mut services).remove(0);
    assert_eq!(head, [&b"CORACLET\x01\x10"[..], &[0; 24], &7_u64.to_le_bytes()].concat());
    let records = services.commit(LogIndex(1)).unwrap().0.into_iter();
    opened.open(&records.map(|(number, it)| (number, it.unwrap())).collect()).unwrap();
    loaded.clear().unwrap();
    assert!(loaded.load(&head).unwrap());
    for mut copy in [opened, loaded] {
        assert_eq!(run(&mut copy, effects::history), HistoryId(7));
        copy.clear().unwrap();
        assert_eq!(run(&mut copy, effects::history), HistoryId(0));
    }
}

#[test]
fn an_entry_of_an_earlier_release_keeps_its_number_in_a_restored_shard() {
    let services = &mut at(0);
    services.begin_history(HistoryId(1000), coracle_base::ShardId(0));
    let numbers = [Rules::V04, Rules::V05].map(|rules| {
        scope::with_rules(rules, || run(services, || effects::number_of(LogIndex(5))))
    });
    assert_eq!(numbers, [5, 1005]);
}

#[test]
fn a_timer_of_a_lost_history_cancels_none_of_the_next() {
    let set = |services: &mut Services, rules| {
        scope::with_rules(rules, || run(services, || after(10, "ring")))
    };
    let lost = set(&mut at(1000), Rules::V05);
    let services = &mut at(1000);
    services.begin_history(new_history(5_000_000_000, 1), coracle_base::ShardId(0));
    let new = set(services, Rules::V05);
    assert_eq!([lost, new].map(|id| run(services, || effects::cancel(id))), [false, true]);

    let services = &mut at(1000);
    services.begin_history(new_history(5_000_000_000, 1), coracle_base::ShardId(0));
    assert_eq!(set(services, Rules::V04), lost, "old entries replay as before");
}

#[test]
fn numbers_rise_at_a_restore_whatever_its_clock_says() {
    let created = new_history(5_000_000_000, 1);
    let after_restore_at = |unix_ms| {
        let (services, history) = (&mut at(0), new_history(unix_ms, 1));
        services.count_from(created);
        services.skip_lost_numbers(history);
        services.begin_history(history, coracle_base::ShardId(0));
        run(services, effects::history)
    };
    assert_eq!(after_restore_at(5_000_001_000), new_history(5_000_001_000, 1));
    let [first, second] = [1000, 2000].map(after_restore_at);
    assert!(first.0 > created.0 + BLIND_JUMP && second.0 > first.0 + 1_000_000);
}

#[test]
fn a_restored_feed_keeps_its_events_for_another_period_unless_an_earlier_release_applies_it() {
    let retention = Retention::new().max_age(Duration::from_secs(100));
    for (is_named, kept) in [(true, [true, true, false]), (false, [false; 3])] {
        let services = &mut at(0);
        let is_kept_at = |services: &mut Services, now_s: u64| {
            let tick = feed::Change::Tick(now_s * 1000, retention).encode();
            services.change(&tick, &mut BytesMut::new()).unwrap();
            services.commit_in_memory().unwrap();
            services.usage().dropped_bytes == 0
        };
        run(services, || effects::emit(b"paid".to_vec())).unwrap();
        assert!(is_kept_at(services, 1000));
        services.begin_history(new_history(5_000_000, 1), coracle_base::ShardId(0));
        if is_named {
            services.name_history(HistoryId(7), coracle_base::ShardId(0));
        }
        assert_eq!([4999, 5099, 5100].map(|now_s| is_kept_at(services, now_s)), kept);
    }
}

#[test]
fn a_restored_feed_drops_expired_events_only_as_far_as_new_ones_need_the_room() {
    let retention = Retention::new().max_age(Duration::from_secs(100)).max_bytes(100_000);
    let retention = retention.when_full(feed::WhenFull::Refuse);
    let services = &mut Services::in_memory(retention);
    let room_at = |services: &mut Services, now_s: u64| {
        let tick = feed::Change::Tick(now_s * 1000, retention).encode();
        services.change(&tick, &mut BytesMut::new()).unwrap();
        services.commit_in_memory().unwrap();
        services.usage().room.unwrap() / 10_000
    };
    (0..100).for_each(|_| run(services, || effects::emit(vec![0; 1000])).unwrap());
    assert_eq!(room_at(services, 1000), 0);
    services.begin_history(new_history(5_000_000, 1), coracle_base::ShardId(0));
    services.name_history(HistoryId(7), coracle_base::ShardId(0));
    assert_eq!([5000, 5050, 5100].map(|now_s| room_at(services, now_s)), [1, 1, 10]);
}

#[test]
fn a_name_allows_stamps_and_both_keep_their_encoding() {
    let numbers = |all: &[u64]| Vec::from_iter(all.iter().flat_map(|it| it.to_le_bytes()));
    let change = feed::Change::SetRetention(None);
    let stamped = Stamp::new(5).after(3).encode(&change);
    assert_eq!(stamped, [&change.encode()[..], &numbers(&[3, 5, 1])].concat());
    let replies = |services: &mut Services| {
        let mut replies = BytesMut::new();
        services.change(&stamped, &mut replies).unwrap();
        services.answer(&Question::Changes.encode(), &mut replies).unwrap();
        replies
    };
    let (services, copy) = (&mut at(0), &mut at(0));
    services.start_feed().unwrap();
    assert_eq!(replies(services), "", "as in Coracle 0.3");

    services.name_history(HistoryId(7), coracle_base::ShardId(0));
    copy.clear().unwrap();
    chunks(services).iter().for_each(|chunk| _ = copy.load(chunk).unwrap());
    assert_eq!(replies(copy), b"\x01\x01\0\0\0\0\0\0\0"[..]);
    assert_eq!(run(copy, effects::history), HistoryId(0));
    let sent = chunks(copy);
    assert_eq!(sent[0], [&b"CORACLET\x02\x07"[..], &numbers(&[0, 0, 0, 7, 0, u64::MAX])].concat());
    assert!(sent[1].starts_with(&[2, 2]) && sent[1].ends_with(&numbers(&[1, 0, 1, 0, 1, 5, 1])));
}
