//! Compares replicas with the replies that a writer got. No writer may be active meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use coracle::store::{KeyRange, WatchPosition};
use coracle::{Client, Consistency, FeedPosition, Log, Shard, ShardId, Start, Store};

use super::ledger::{
    Entry, FIRED, Ledger, Query, SENT, has_message, has_request_id, has_timer, slots_of,
};
use super::writer::History;
use super::{Outcome, TIMEOUT, connect};

/// Reads the current state from the replica that is asked.
const LOCAL: Consistency = Consistency::Bounded { staleness: Duration::ZERO };

/// The feed of a created shard has room for more events than this.
const KEPT_EVENTS_MIN: usize = 70;

/// The number or revision and the id of each applied write, in order.
type Applied = [(u64, u64)];

macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        $condition.then_some(()).ok_or_else(|| format!($($message)*))?
    };
}

/// Reads the feed of a fixed shard from the saved position, and any other from its first event.
macro_rules! feed {
    ($shard:expr, $history:expr) => {{
        let saved: FeedPosition = str::from_utf8(&$history.start)?.parse()?;
        let mut start = if $history.name.is_some() { Start::First } else { saved.into() };
        let mut events = Vec::new();
        loop {
            let page = $shard.read_feed(start).wait()?;
            let Some(last) = page.last() else { break events };
            start = last.position().into();
            events.extend(page);
        }
    }};
}

/// Checks the replicas of the node with the address `peer`.
pub fn node(peer: SocketAddr, histories: &[History]) -> Outcome {
    let client = connect(&[peer])?;
    for history @ History { kind, shard, .. } in histories {
        replica(&client, history).map_err(|error| format!("shard {shard} ({kind}): {error}"))?;
    }
    Ok(())
}

/// Checks that all replicas of each shard have the same digest. While the cluster `is_mixed`, those of
/// a typed machine are compared only within a release, but none may be reported as different.
pub fn digests(client: &Client, histories: &[History], is_mixed: bool) -> Outcome {
    histories.iter().try_for_each(|history| {
        until("all replicas to be compared", || {
            let verification = client.verify(ShardId(history.shard)).wait()?;
            ensure!(verification.odd.is_empty(), "{}: {verification:?}", history.kind);
            let is_typed = matches!(&*history.kind, "memory" | "disk");
            Ok(verification.is_consistent() || is_mixed && is_typed)
        })
    })
}

fn replica(client: &Client, history: &History) -> Outcome {
    let shard = ShardId(history.shard);
    if let Some(name) = &history.name {
        let found = client.find_shard(name).wait()?.map(|it| it.id);
        ensure!(found == Some(shard), "the name {name} belongs to {found:?}");
    }
    match &*history.kind {
        "store" => store(&client.shard(shard).wait()?.with_consistency(LOCAL), history),
        "log" => log(&client.shard(shard).wait()?.with_consistency(LOCAL), history),
        _ => ledger(&client.shard(shard).wait()?.with_consistency(LOCAL), history),
    }
}

fn ledger(shard: &Shard<Ledger>, history: &History) -> Outcome {
    until("timers and messages", || Ok(shard.read(&Query::Pending).wait()?.is_empty()))?;
    for (&id, &first) in history.replies.iter().filter(|(id, _)| has_request_id(**id)) {
        let entry = Entry::new(id, history.text_bytes());
        let again = shard.write_with_id(id.to_string(), &entry).wait()?[0].0;
        ensure!(Some(again) == first, "request {id} got {first:?}, and then {again}");
    }
    let rows = shard.read(&Query::Rows).wait()?;
    replies(&rows, history, 0)?;
    slots(&rows, shard.read(&Query::Slots).wait()?)?;
    let ids = BTreeSet::from_iter(rows.iter().map(|(_, id)| *id));
    for id in ids.iter().filter(|id| has_timer(**id)) {
        ensure!(ids.contains(&(id | FIRED)), "the timer of write {id} is lost");
    }
    for id in ids.iter().filter(|id| has_message(**id)) {
        ensure!(ids.contains(&(id | SENT)), "the message of write {id} is lost");
    }
    let mut events = Vec::new();
    for event in feed!(shard, history) {
        let id = event.value.id;
        let expected = Entry::new(id, if id < FIRED { history.text_bytes() } else { 0 });
        ensure!(event.value == expected, "event {} is {:?}", event.number, event.value);
        events.push((event.number, id));
    }
    let first = first_kept(&events, history);
    let kept = rows.iter().filter(|(number, _)| *number >= first);
    ensure!(kept.eq(&events), "the table has {rows:?}, but the feed has {events:?}");
    Ok(())
}

fn log(shard: &Shard<Log>, history: &History) -> Outcome {
    let mut records = Vec::new();
    for event in feed!(shard, history) {
        let id = number(&event.value)?;
        ensure!(event.value == history.record(id), "record {} has changed", event.number);
        records.push((event.number, id));
    }
    let positions = shard.feed_info().wait()?.positions;
    for (name, stored) in &history.positions {
        let found = positions.get(name).map(|position| position.0);
        ensure!(found == Some(*stored), "position {name} is {found:?} instead of {stored}");
    }
    replies(&records, history, first_kept(&records, history))
}

fn store(shard: &Shard<Store>, history: &History) -> Outcome {
    let scan = |prefix| shard.scan(KeyRange::prefix(prefix), 1 << 30).wait();
    until("the keys to expire", || Ok(scan("expiring/")?.is_empty()))?;
    // A watch has no end, so this write marks one.
    let end = fastrand::u128(..).to_string();
    shard.put("key/end", &end).wait()?;
    let mut watch = shard.resume_watch(WatchPosition::from_bytes(&history.start)?).wait()?;
    let mut changes = Vec::new();
    for change in watch.blocking() {
        let change = change?;
        let value = change.value.ok_or("a key was removed")?;
        if value == end {
            break;
        } else if change.key != "key/end" {
            changes.push((change.revision, number(&value)?));
        }
    }
    replies(&changes, history, 0)?;
    let pairs = |prefix| -> Outcome<Vec<_>> {
        let found = scan(prefix)?.into_iter().filter(|(key, _)| key != "key/end");
        found.map(|(key, value)| Ok((number(&key[prefix.len()..])?, number(&value)?))).collect()
    };
    let keys = BTreeMap::from_iter(pairs("key/")?);
    let watched = changes.iter().map(|(_, id)| (*id, *id)).collect();
    ensure!(keys == watched, "the keys are {keys:?}, but the watch has {watched:?}");
    slots(&changes, pairs("slot/")?)
}

/// Returns the number below which the feed may have dropped events.
fn first_kept(events: &Applied, history: &History) -> u64 {
    if history.name.is_some() && events.len() >= KEPT_EVENTS_MIN { events[0].0 } else { 0 }
}

/// Checks that no write was applied twice, and that the replies from the number `first` on were true.
fn replies(applied: &Applied, history: &History, first: u64) -> Outcome {
    let mut numbers = BTreeMap::new();
    for (number, id) in applied {
        ensure!(numbers.insert(id, *number).is_none(), "write {id} was applied twice");
    }
    for (id, reply) in history.replies.iter().filter(|(_, it)| it.is_none_or(|it| it >= first)) {
        let found = numbers.get(id).copied();
        ensure!(found == *reply, "write {id} got the reply {reply:?}, but is at {found:?}");
    }
    Ok(())
}

/// Checks that no overwritten or deleted value has come back.
fn slots(applied: &Applied, found: Vec<(u64, u64)>) -> Outcome {
    let (found, mut expected) = (BTreeMap::from_iter(found), BTreeMap::new());
    for (_, id) in applied {
        let [filled, emptied] = slots_of(*id);
        expected.insert(filled, *id);
        expected.remove(&emptied);
    }
    ensure!(found == expected, "the slots are {found:?} instead of {expected:?}");
    Ok(())
}

/// Parses the first word of `text`.
fn number(text: &[u8]) -> Outcome<u64> {
    Ok(str::from_utf8(text)?.split(' ').next().unwrap_or_default().parse()?)
}

fn until(what: &str, mut is_done: impl FnMut() -> Outcome<bool>) -> Outcome {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < TIMEOUT, "waited {TIMEOUT:?} for {what}");
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
