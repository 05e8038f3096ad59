//! Tests of ordered entries, and of applying runs.
#![allow(clippy::unwrap_used)]

use bytes::{BufMut, Bytes, BytesMut};
use coracle_base::{LogIndex, Payloads, ShardId, Term};
use proptest::prelude::*;

use super::SessionReply::{
    Acknowledged, Applied, Duplicate, Malformed, ReplyGone, UnknownSession, WindowFull,
};
use super::{
    Entry, KnownIndexes, OrderedEntry, Owner, RequestId, RoundHeader, SessionId, SessionLimits,
    SessionReply, separate,
};
use crate::limits::{
    SESSION_CALLS_MAX, SESSION_INDEXES_MAX, SESSION_REPLY_COST_BYTES, SESSION_WINDOW_MAX,
    SESSIONS_SWEPT_MAX,
};
use crate::machine::buffered::{SnapshotBuffer, restore_chunks};
use crate::machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::layers::session::{encode_calls, encode_commands};
use crate::machine::layers::testing;
use crate::machine::replies::RunReplies;
use crate::machine::run::ApplyRun;
use crate::machine::versions::{Rules, scope};
use crate::wrappers::Sessions;

/// Records what it applies, and replies with the payload.
#[derive(Default)]
struct Journal {
    applied: Vec<(u64, Vec<u8>)>,
    /// The maximum number of entries that each call of `apply_run` consumes, last call first.
    appetites: Vec<usize>,
    runs: usize,
}

impl StateMachine for Journal {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.applied.push((entry.index.0, entry.payload.to_vec()));
        reply.put_slice(entry.payload);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _: &mut BytesMut) {
        self.runs += 1;
        let taken = run.take(self.appetites.pop().unwrap_or(usize::MAX));
        self.applied.extend(taken.map(|(index, payload)| (index.0, payload.to_vec())));
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn frees_space(&self, payload: &Bytes) -> bool {
        payload == "delete"
    }

    fn memory_growth(&self, payload: &Bytes) -> u64 {
        payload.len() as u64
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        SnapshotBuffer::new(16).stream(Vec::new())
    }

    fn restore(&mut self, _: Restore<'_>) -> Result<(), SnapshotError> {
        Ok(())
    }
}

struct Shard {
    machine: Sessions<Journal>,
    index: u64,
}

const SESSION: SessionId = SessionId(1);

impl Shard {
    fn with_session() -> Self {
        let mut shard = Self { machine: Sessions::new(Journal::default()), index: 0 };
        shard.apply(Entry::Open.encode());
        shard
    }

    fn apply_raw(&mut self, payload: &Bytes) -> Bytes {
        self.index += 1;
        testing::apply(&mut self.machine, self.index, payload)
    }

    fn apply(&mut self, payload: Bytes) -> SessionReply {
        SessionReply::decode(&self.apply_raw(&payload)).unwrap()
    }

    fn apply_run(&mut self, payloads: &Payloads) {
        let mut run = ApplyRun::new(ShardId(0), Term(1), LogIndex(self.index + 1), payloads);
        self.index += payloads.len() as u64;
        while run.next_index().0 <= self.index {
            self.machine.apply_run(&mut run, &mut BytesMut::new());
        }
    }

    /// Applies `payloads` as the leader applies a round, and returns the replies.
    fn answer_run(&mut self, payloads: &Payloads) -> Vec<Bytes> {
        let mut run = ApplyRun::new(ShardId(0), Term(1), LogIndex(self.index + 1), payloads);
        self.index += payloads.len() as u64;
        let mut all = Vec::new();
        while run.next_index().0 <= self.index {
            let (mut replies, mut last) = (RunReplies::default(), BytesMut::new());
            self.machine.apply_answered(&mut run, &mut replies, &mut last);
            all.extend(replies.take().unwrap_or_default().iter_shared());
            all.extend((!last.is_empty()).then(|| last.freeze()));
        }
        all
    }

    fn snapshot(&mut self) -> Vec<Bytes> {
        testing::snapshot(&mut self.machine).into_iter().map(Bytes::from).collect()
    }

    fn restart(&mut self) {
        let chunks = self.snapshot();
        self.machine = Sessions::new(Journal::default());
        restore_chunks(&mut self.machine, chunks).unwrap();
    }
}

fn command(session: SessionId, sequence: u64, payload: &'static str) -> Bytes {
    OrderedEntry::Command { session, sequence, payload: payload.into() }.encode()
}

fn request(session: SessionId, request: u64, first: u64, payload: &'static str) -> Bytes {
    let (request, first) = (RequestId(request), RequestId(first));
    OrderedEntry::Request { session, request, first, payload: payload.into() }.encode()
}

#[test]
fn the_format_is_stable() {
    let session = SessionId(300);
    let golden: [(_, &[u8]); 2] = [
        (command(session, 258, "x"), b"\xe9\xac\x02\x02\x01\0\0\0\0\0\0x"),
        (request(session, 9, 7, "x"), b"\xea\xac\x02\x09\x02x"),
    ];
    for (entry, bytes) in golden {
        assert_eq!(entry, bytes);
        assert_eq!(OrderedEntry::decode(&entry).unwrap().encode(), entry);
        assert!((0..entry.len() - 1).all(|cut| OrderedEntry::decode(&entry.slice(..cut)).is_err()));
    }
    for entry in [command(session, 0, ""), command(session, u64::MAX, "")] {
        assert_eq!(Shard::with_session().apply(entry), Malformed);
    }
    let batch = encode_commands(session, 7, &["a", ""].into_iter().collect());
    let expected = [command(session, 7, "a"), command(session, 8, "")];
    assert!(batch.unwrap().iter_shared().eq(expected));
}

#[test]
fn a_session_can_be_opened_on_a_full_disk() {
    assert!(Shard::with_session().machine.frees_space(&Entry::Open.encode()));
}

#[test]
fn commands_are_applied_once_and_without_gaps() {
    let mut shard = Shard::with_session();
    assert_eq!(shard.apply(command(SESSION, 2, "b")), WindowFull);
    assert_eq!(shard.apply(command(SESSION, 1, "a")), Applied("a".into()));
    shard.restart();
    let growth = |sequence| shard.machine.memory_growth(&command(SESSION, sequence, "abc"));
    assert_eq!([1, 2].map(growth), [0, 3], "a duplicate passes the memory limit");
    assert!(shard.machine.frees_space(&command(SESSION, 2, "delete")));
    assert_eq!(shard.apply(command(SESSION, 1, "a")), ReplyGone);
    assert_eq!(shard.apply(command(SESSION, 2, "b")), Applied("b".into()));
    assert_eq!(shard.apply(command(SessionId(2), 1, "c")), UnknownSession);
    assert_eq!(shard.machine.machine().applied, [(5, b"b".to_vec())]);
}

#[test]
fn a_session_knows_where_its_latest_commands_were_applied() {
    let ask = |shard: &mut Shard| match shard.apply(KnownIndexes::request(SESSION)) {
        Applied(reply) => KnownIndexes::decode(&reply).unwrap(),
        other => panic!("{other:?}"),
    };
    let mut shard = Shard::with_session();
    shard.apply(command(SESSION, 1, "x"));
    assert_eq!(ask(&mut shard), KnownIndexes::default());
    // Each batch repeats a command of the one before it.
    for first in (1..).step_by(2).take(SESSION_INDEXES_MAX + 1) {
        shard.apply_run(&(first..first + 3).map(|it| command(SESSION, it, "x")).collect());
    }
    let applied = shard.machine.machine().applied.clone();
    shard.restart();
    let indexes = ask(&mut shard);
    for ((index, _), sequence) in applied.into_iter().zip(1..) {
        assert_eq!(indexes.locate(sequence).0, (sequence > 3).then_some(LogIndex(index)));
    }
    assert_eq!([1, 4, 5].map(|sequence| indexes.locate(sequence).1), [3, 2, 1]);
    assert_eq!(shard.apply(KnownIndexes::request(SessionId(2))), UnknownSession);

    let mut shard = Shard::with_session();
    for (request, first) in [(1, 1), (3, 1), (5, 4)] {
        ask(&mut shard);
        shard.apply_run(&calls(SESSION, request, first, 2));
    }
    let indexes = ask(&mut shard);
    let found = [2, 4, 5, 6].map(|request| indexes.locate(request).0.map(|it| it.0));
    assert_eq!(found, [None, Some(7), Some(9), Some(10)]);
    shard.apply(command(SESSION, 4, "a number that goes back"));
    shard.restart();
}

#[test]
fn consecutive_commands_reach_the_machine_as_one_run() {
    let mut shard = Shard::with_session();
    let batch = encode_commands(SESSION, 1, &["x"; 100].into_iter().collect());
    shard.apply_run(batch.as_ref().unwrap());
    shard.apply_run(batch.as_ref().unwrap());
    let journal = shard.machine.machine();
    assert_eq!((journal.runs, journal.applied.len()), (1, 100));
}

#[test]
fn an_owned_session_takes_no_ordered_entries() {
    let (mut shard, owned) = (Shard::with_session(), SessionId::owned(1));
    shard.apply(Entry::Open.encode_as(Owner::new(1), owned));
    assert_eq!(shard.apply(command(owned, 1, "x")), UnknownSession);
    assert_eq!(shard.apply(request(owned, 1, 1, "x")), UnknownSession);
    shard.apply_run(&command(owned, 1, "x").into());
    assert_eq!(shard.machine.machine().applied, []);
}

#[test]
fn a_request_waits_until_its_predecessor_is_applied_or_acknowledged() {
    let mut shard = Shard::with_session();
    assert_eq!(shard.apply(request(SESSION, 2, 1, "b")), WindowFull);
    assert_eq!(shard.apply(request(SESSION, 1, 1, "a")), Applied("a".into()));
    assert_eq!(shard.apply(request(SESSION, 3, 1, "c")), WindowFull);
    assert_eq!(shard.apply(request(SESSION, 1, 1, "a")), Duplicate("a".into()));
    assert_eq!(shard.apply(request(SESSION, 3, 3, "c")), Applied("c".into()));
    assert_eq!(shard.apply(request(SESSION, 2, 1, "b")), Acknowledged);
    assert_eq!(shard.apply(request(SESSION, u64::MAX, u64::MAX, "z")), Applied("z".into()));
    assert_eq!(shard.apply(request(SESSION, u64::MAX, 1, "z")), Duplicate("z".into()));
}

#[test]
fn the_large_window_takes_no_memory_beyond_the_limit_of_the_shard() {
    let mut shard = Shard::with_session();
    let shard_bytes = 3 * (SESSION_REPLY_COST_BYTES + 1);
    shard.apply(Entry::Configure(SessionLimits { shard_bytes, ..Default::default() }).encode());
    for id in 1..=SESSION_WINDOW_MAX {
        assert_eq!(shard.apply(request(SESSION, id, 1, "x")), Applied("x".into()));
    }
    shard.restart();
    assert_eq!(shard.machine.memory_bytes(), shard_bytes + SESSION_REPLY_COST_BYTES);
    assert_eq!(shard.apply(request(SESSION, SESSION_WINDOW_MAX + 1, 1, "x")), WindowFull);
    assert_eq!(shard.apply(request(SESSION, 3, 1, "x")), Duplicate("x".into()));
    assert_eq!(shard.machine.memory_growth(&request(SESSION, 4, 1, "x")), 0);
    assert_eq!(shard.apply(request(SESSION, 4, 1, "x")), ReplyGone);
}

fn calls(session: SessionId, request: u64, first: u64, count: usize) -> Payloads {
    let payloads = std::iter::repeat_n("x", count).collect();
    encode_calls(session, RequestId(request), RequestId(first), &payloads).unwrap()
}

#[test]
fn a_full_window_of_calls_keeps_its_replies_across_a_restart() {
    let mut shard = Shard::with_session();
    let call = |request| calls(SESSION, request, 1, 1).iter_shared().next().unwrap();
    assert_eq!(call(3), b"\xeb\x01\x03\0\0\0\0\0\0\0\x02\0x"[..]);
    assert_eq!(OrderedEntry::decode(&call(3)).unwrap().encode(), call(3));
    shard.apply(
        Entry::Configure(SessionLimits { session_bytes: 1 << 20, ..Default::default() }).encode(),
    );
    shard.apply_run(&calls(SESSION, 1, 1, SESSION_CALLS_MAX as usize));
    shard.restart();
    assert_eq!(shard.apply(call(SESSION_CALLS_MAX + 1)), WindowFull);
    for request in [1, SESSION_CALLS_MAX] {
        assert_eq!(shard.apply(call(request)), Duplicate("x".into()));
    }
}

#[test]
fn calls_have_the_small_window_while_the_shard_is_short_of_room() {
    let mut shard = Shard::with_session();
    let shard_bytes = 2 * SESSION_WINDOW_MAX * SESSION_REPLY_COST_BYTES;
    shard.apply(Entry::Configure(SessionLimits { shard_bytes, ..Default::default() }).encode());
    shard.apply_run(&calls(SESSION, 1, 1, 2 * SESSION_WINDOW_MAX as usize));
    assert_eq!(shard.machine.machine().applied.len() as u64, SESSION_WINDOW_MAX);
}

/// Sends full windows of calls and of unordered requests, whose replies have `reply_bytes`. Returns the
/// indexes of those that are applied, and the memory that their replies take.
fn fill_windows(reply_bytes: usize) -> (Vec<u64>, u64) {
    let (mut shard, payload) = (Shard::with_session(), Bytes::from(vec![b'x'; reply_bytes]));
    let limits = SessionLimits { shard_bytes: 2 << 20, ..Default::default() };
    shard.apply(Entry::Configure(limits).encode());
    let first = RequestId(1);
    for count in [SESSION_CALLS_MAX, 2000, 3000, 1500] {
        shard.apply(Entry::Open.encode());
        let payloads = std::iter::repeat_n(payload.clone(), count as usize).collect();
        let calls = encode_calls(SessionId(shard.index), first, first, &payloads);
        shard.apply_run(&calls.unwrap());
    }
    for request in (1..=limits.window).map(RequestId) {
        let payload = payload.repeat(40).into();
        shard.apply(Entry::Request { session: SESSION, request, first, payload }.encode());
    }
    let applied = shard.machine.machine().applied.iter().map(|(index, _)| *index).collect();
    (applied, shard.machine.memory_bytes())
}

#[test]
fn the_size_of_replies_never_decides_which_requests_are_applied() {
    let [(short, _), (long, kept_bytes)] =
        [1, 200].map(|bytes| scope::with_rules(Rules::V05, || fill_windows(bytes)));
    assert_eq!(short, long);
    assert!(short.len() < 10_000, "the shard's room still limits the large windows");
    assert!(kept_bytes <= (2 << 20) + 100 * SESSION_REPLY_COST_BYTES, "{kept_bytes} bytes");
}

#[test]
fn entries_of_earlier_releases_are_still_admitted_by_the_size_of_replies() {
    assert!(fill_windows(1).0.len() > fill_windows(200).0.len());
}

#[test]
fn a_session_with_large_replies_leaves_room_for_those_of_others() {
    scope::with_rules(Rules::V05, || {
        let (mut shard, large) = (Shard::with_session(), Bytes::from(vec![b'x'; 16 << 10]));
        let call = |session, request| {
            let (request, first, payload) = (RequestId(request), RequestId(1), large.clone());
            OrderedEntry::Call { session, request, first, payload }.encode()
        };
        for request in 1..=600 {
            assert_eq!(shard.apply(call(SESSION, request)), Applied(large.clone()));
        }
        assert_eq!(shard.apply(call(SESSION, 200)), Duplicate(large.clone()));
        assert_eq!(shard.apply(call(SESSION, 300)), ReplyGone);
        shard.apply(Entry::Open.encode());
        let other = SessionId(shard.index);
        shard.apply(call(other, 1));
        assert_eq!(shard.apply(call(other, 1)), Duplicate(large.clone()));
    });
}

fn round(tag: u8, session: SessionId, number: u64, first: u64, entries: usize) -> Vec<Bytes> {
    let mut header =
        RoundHeader { entries: entries as u32, session, number, first: RequestId(first) }.encode();
    (0..entries).map(|_| [std::mem::take(&mut header), vec![tag, b'x']].concat().into()).collect()
}

#[test]
fn the_entries_of_a_round_share_a_header() {
    let entries = round(RoundHeader::CALL, SessionId(300), 9, 7, 2);
    assert_eq!(entries, [&b"\xec\x02\0\0\0\xac\x02\x09\x02\xeex"[..], b"\xeex"]);
    assert!(entries.iter().all(|entry| OrderedEntry::payload_of(entry) == Some(b"x")));
    assert!(separate(&entries.iter().collect()).eq(calls(SessionId(300), 9, 7, 2).iter_shared()));

    let mut shard = Shard::with_session();
    assert!(shard.machine.frees_space(&Bytes::from_static(b"\xeddelete")));
    assert!(entries.iter().all(|entry| shard.machine.memory_growth(entry) == 1));
    for (number, first) in [(0, 0), (u64::MAX - 1, u64::MAX - 1), (1 << 16, 1)] {
        assert_eq!(
            shard.apply(round(RoundHeader::CALL, SESSION, number, first, 2).remove(0)),
            Malformed
        );
    }
    shard.apply_run(&round(RoundHeader::COMMAND, SESSION, 1, 1, 100).iter().collect());
    let journal = shard.machine.machine();
    assert_eq!((journal.runs, journal.applied.len()), (1, 100));
}

#[test]
fn a_round_continues_after_a_snapshot_but_not_after_a_gap_or_its_end() {
    for tag in [RoundHeader::COMMAND, RoundHeader::CALL] {
        let (mut shard, entries) = (Shard::with_session(), round(tag, SESSION, 1, 1, 3));
        shard.apply(Entry::Configure(SessionLimits { sessions: 1, ..Default::default() }).encode());
        for entry in &entries {
            assert_eq!(shard.apply(entry.clone()), Applied("x".into()));
            shard.restart();
        }
        assert_eq!(shard.apply(entries[1].clone()), Malformed);
        assert_eq!(shard.apply(round(tag, SESSION, 4, 4, 3).remove(0)), Applied("x".into()));
        shard.index += 1; // the no-op of a new leader
        assert_eq!(shard.apply(entries[1].clone()), Malformed);
    }
}

/// A few consecutive entries of a log that starts with [`many_sessions`].
fn stretch() -> impl Strategy<Value = Vec<Bytes>> {
    let session = || (2..5_u64).prop_map(SessionId);
    let tick = |step: u64| Entry::Tick { now_ms: 1 + step * 25 }.encode();
    let tag = || RoundHeader::COMMAND..=RoundHeader::CALL;
    prop_oneof![
        8 => (tag(), session(), 1..4_u64, 0..3_u64, 1..8_usize, 1..20_usize).prop_map(
            |(tag, session, first, ahead, count, kept)| {
                round(tag, session, first + ahead, first, count).into_iter().take(kept).collect()
            }
        ),
        2 => tag().prop_map(|tag| vec![vec![tag, b's'].into()]),
        6 => (session(), 1..8_u64, 1..8_u64).prop_map(|(session, from, count)| {
            (from..from + count).map(|sequence| command(session, sequence, "c")).collect()
        }),
        2 => (session(), 1..4_u64, 0..3_u64).prop_map(|(session, first, ahead)| {
            vec![request(session, first + ahead, first, "r")]
        }),
        6 => (session(), 1..4_u64, 0..3_u64, 1..8_usize).prop_map(|(session, first, ahead, count)| {
            calls(session, first + ahead, first, count).iter_shared().collect()
        }),
        2 => (0..8_u64).prop_map(move |step| (step..step + 3).map(tick).collect()),
        1 => (1..4_usize).prop_map(|count| vec![Entry::Plain("p".into()).encode(); count]),
        1 => (1..4_usize).prop_map(|count| vec![Bytes::from("bare"); count]),
        1 => Just(vec![Entry::Open.encode(), Bytes::from_static(b"\xe9\x02"), Bytes::new()]),
        4 => session().prop_map(|session| vec![KnownIndexes::request(session)]),
        1 => session().prop_map(|session| vec![Entry::Close { session }.encode()]),
    ]
}

/// Opens enough sessions that freeing them after expiry takes several entries.
fn many_sessions() -> impl Iterator<Item = Bytes> {
    let limits = SessionLimits { idle_timeout_ms: 100, shard_bytes: 200, ..Default::default() };
    let opens = std::iter::repeat_n(Entry::Open, 5 * SESSIONS_SWEPT_MAX);
    [Entry::Configure(limits)].into_iter().chain(opens).map(|entry| entry.encode())
}

proptest! {
    #[test]
    fn a_round_has_the_effect_of_separate_entries(
        stretches in prop::collection::vec(stretch(), 1..20),
    ) {
        let log: Payloads = many_sessions().chain(stretches.concat()).collect();
        let [mut shared, mut separated] =
            [(); 2].map(|()| Shard { machine: Sessions::new(Journal::default()), index: 0 });
        prop_assert_eq!(shared.answer_run(&log), separated.answer_run(&separate(&log).collect()));
        prop_assert_eq!(&shared.machine.machine().applied, &separated.machine.machine().applied);
    }

    #[test]
    fn the_state_does_not_depend_on_how_the_log_is_split(
        stretches in prop::collection::vec(stretch(), 1..20),
        cuts in prop::collection::vec((1..12_usize, any::<bool>()), 1..10),
        appetites in prop::collection::vec(0..6_usize, 0..10),
        takes_bare: bool,
    ) {
        let wrap = if takes_bare { Sessions::over_old_log } else { Sessions::new };
        let [mut single, mut split] = [Vec::new(), appetites].map(|appetites| {
            let machine = wrap(Journal { appetites, ..Journal::default() });
            let mut shard = Shard { machine, index: 0 };
            many_sessions().for_each(|entry| drop(shard.apply(entry)));
            shard
        });
        let log = stretches.concat();
        let (mut rest, mut cuts) = (&log[..], cuts.iter().cycle());
        while !rest.is_empty() {
            let (length, is_answered) = cuts.next().unwrap();
            let run = rest.split_off(..rest.len().min(*length)).unwrap();
            let replies: Vec<_> = run.iter().map(|entry| single.apply_raw(entry)).collect();
            if *is_answered {
                prop_assert_eq!(split.answer_run(&run.iter().collect()), replies);
            } else {
                split.apply_run(&run.iter().collect());
            }
            prop_assert_eq!(single.machine.count(), split.machine.count());
        }
        prop_assert_eq!(single.snapshot(), split.snapshot());
        prop_assert_eq!(&single.machine.machine().applied, &split.machine.machine().applied);
    }
}
