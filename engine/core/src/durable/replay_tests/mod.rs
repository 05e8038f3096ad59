//! Replays generated logs in memory and on disk, and checks that their results never change.
//!
//! A [`Transcript`] holds only what all builds must agree on. It does not show where a job or a run
//! stopped, replies that are not needed, or the records of the journal.
//!
//! With `CORACLE_REPLAY_LOGS=10000`, the first test prints a line for each of that many logs, so
//! that two builds can be compared with `diff`.

#![allow(clippy::unwrap_used)]

mod disk;
mod generator;
mod memory;
mod mixer;
mod transcript;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Write};

use bytes::Bytes;
use coracle_base::{LogIndex, ShardId};
use coracle_raft::{Entry, EntryKind};
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::layers::session::SessionReply;
use coracle_shard::machine::versions::Marker;

use self::disk::DiskDriver;
use self::generator::{Logged, Role, Setup, Storage, Then, generate};
use self::memory::MemoryDriver;
use self::transcript::{Part, Transcript};

const SHARD: ShardId = ShardId(3);
const SEEDS: u64 = 200;

/// The digest of the transcripts of the first [`SEEDS`] logs. Record it again only when the test
/// itself changes: any other difference means that replicas of two releases would disagree.
const RECORDED: u64 = 0xdd66_5c6f_c4fb_8a8a;

/// The situations that must occur in those logs.
const SITUATIONS: &[&str] = &[
    "a cached reply",
    "a reply that is gone",
    "an acknowledged request",
    "a full window",
    "no room for replies",
    "a malformed entry",
    "a repeated member of a cut round",
    "a new member of a cut round",
    "an expired session",
    "a timer before a sweep",
    "a fired timer",
    "a cancelled timer",
    "undone effects",
    "a large reply",
    "a switch",
    "expired data",
    "a full batch",
    "a feed with entries",
    "a proposal of the hook",
    "a restart inside a round",
];

thread_local! {
    static SEEN: RefCell<BTreeSet<&'static str>> = const { RefCell::new(BTreeSet::new()) };
}

fn saw(situation: &'static str) {
    SEEN.with_borrow_mut(|seen| seen.insert(situation));
}

/// Uses a machine as a replica does.
trait Driver {
    /// Applies all `entries`. Returns the replies of at least the answered ones.
    fn apply(&mut self, entries: &[Logged], now_ms: u64) -> Vec<(LogIndex, Bytes)>;

    /// Records the state after the entry `last`.
    fn observe(&mut self, last: &Logged, transcript: &mut Transcript);

    /// Continues with a new machine, which gets its state from a snapshot or from the records.
    fn restart(&mut self);
}

/// Applies `log` with its runs and restarts, or else one entry at a time.
fn replay(setup: Setup, log: &[Logged], is_one_by_one: bool) -> Transcript {
    let mut driver: Box<dyn Driver> = match setup.storage {
        Storage::Memory => Box::new(MemoryDriver::new(setup)),
        Storage::Disk | Storage::KeptLog => Box::new(DiskDriver::new(setup)),
    };
    let mut transcript = Transcript::default();
    for entries in log.split_inclusive(|it| is_one_by_one || it.then >= Then::EndJob) {
        let last = entries.last().unwrap();
        let mut replies = driver.apply(entries, last.now_ms).into_iter();
        for logged in entries.iter().filter(|it| it.is_answered) {
            let (index, reply) = replies.find(|(index, _)| *index == logged.entry.index).unwrap();
            classify(logged.role, &reply);
            transcript.index = index;
            transcript.add(Part::Replies, reply);
        }
        if last.then >= Then::Observe {
            transcript.index = last.entry.index;
            driver.observe(last, &mut transcript);
        }
        if last.then == Then::Restart && !is_one_by_one {
            driver.restart();
            if last.role == Role::InsideRound {
                saw("a restart inside a round");
            }
        }
    }
    transcript
}

fn classify(role: Role, reply: &Bytes) {
    let Ok(reply) = SessionReply::decode(reply) else { return };
    saw(match (role, reply) {
        (Role::SentAgain, SessionReply::Duplicate(_)) => "a repeated member of a cut round",
        (Role::SentAgain, SessionReply::Applied(_)) => "a new member of a cut round",
        (Role::TooLate, SessionReply::UnknownSession) => "an expired session",
        (_, SessionReply::Duplicate(_)) => "a cached reply",
        (_, SessionReply::ReplyGone) => "a reply that is gone",
        (_, SessionReply::Acknowledged) => "an acknowledged request",
        (_, SessionReply::WindowFull) => "a full window",
        (_, SessionReply::RepliesFull) => "no room for replies",
        (_, SessionReply::Malformed) => "a malformed entry",
        _ => return,
    });
}

#[test]
fn generated_logs_give_the_recorded_results() {
    let listed = std::env::var("CORACLE_REPLAY_LOGS").ok().map(|it| it.parse::<u64>().unwrap());
    let (mut all, mut out) = (Digest::default(), io::stdout());
    for seed in 0..listed.unwrap_or(SEEDS) {
        let (setup, log) = generate(seed);
        let digests = replay(setup, &log, false).digests();
        all = all.and(digests.map(u64::to_le_bytes).as_flattened());
        if listed.is_some() {
            let [replies, feed, snapshots, rest] = digests;
            writeln!(
                out,
                "seed {seed} {setup:?} replies={replies:016x} feed={feed:016x} \
                 snapshots={snapshots:016x} rest={rest:016x}"
            )
            .unwrap();
        }
    }
    if listed.is_none() {
        let (all, seen) = (u64::from(all), SEEN.take());
        let missing: Vec<_> = SITUATIONS.iter().filter(|it| !seen.contains(**it)).collect();
        assert!(missing.is_empty(), "no log had {missing:?}; the digest is {all:#018x}");
        assert_eq!(all, RECORDED, "the digest is {all:#018x}");
    }
}

#[test]
fn runs_and_restarts_do_not_change_the_results() {
    for seed in 0..SEEDS {
        let (setup, log) = generate(seed);
        assert_same_in_runs(seed, setup, &log);
    }
}

#[test]
fn runs_and_restarts_do_not_change_the_results_across_the_marker_of_the_rules() {
    for seed in 0..SEEDS {
        let (setup, mut log) = generate(seed);
        let third = log.len() / 3;
        let mut later = log[third..].iter_mut().map(|logged| &mut logged.entry);
        let begins_term =
            |entry: &&mut Entry| entry.kind == EntryKind::Noop && entry.payload.is_empty();
        if let Some(entry) = later.find(begins_term) {
            entry.payload = Marker::Rules.encode();
            assert_same_in_runs(seed, setup, &log);
        }
    }
}

fn assert_same_in_runs(seed: u64, setup: Setup, log: &[Logged]) {
    let [in_runs, one_by_one] = [false, true].map(|it| replay(setup, log, it).lines);
    for at in 0..in_runs.len().max(one_by_one.len()) {
        assert_eq!(in_runs.get(at), one_by_one.get(at), "seed {seed}, {setup:?}");
    }
}
