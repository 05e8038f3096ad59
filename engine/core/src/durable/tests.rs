//! Tests that a machine's records bring its layers back, whichever commit a crash leaves, and
//! that a machine is opened again safely after a failure.

#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft::membership::Configuration;
use coracle_raft::{Entry, EntryKind, EntryRun};
use coracle_shard::Apply;
use coracle_shard::apply::EntryFormat;
use coracle_shard::limits::JOB_PREFETCH_COMMANDS;
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::layers::session::{
    OrderedEntry, RequestId, RoundHeader, SessionId, SessionReply,
};
use coracle_shard::machine::layers::timers::TimerId;
use coracle_shard::machine::layers::{Layer, session, timers};
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::on_disk::{DiskApplier, Job, MachineFiles, Progress, Records};
use futures_util::FutureExt;

use super::{DurableShards, Failure, Worker, Workers};

/// Replies with the number of entries that it has applied.
#[derive(Clone, Default)]
struct Counter {
    count: u64,
    records: BTreeMap<u64, Vec<u8>>,
    /// If set, a flush finds the disk full, and leaves the commits visible in these files.
    full_disk: Option<Cached>,
    /// If set, it gets each prefetched command with the count at that time. An empty command panics.
    hints: Option<std::sync::mpsc::Sender<(Vec<u8>, u64)>>,
    /// The index of each call of `start_flush`. The third one finds the flush complete.
    started: Vec<LogIndex>,
}

impl DurableMachine for Counter {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.count += 1;
        reply.extend_from_slice(&self.count.to_le_bytes());
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        for (number, value) in commit.records.clone() {
            match value {
                Some(value) => self.records.insert(number, value),
                None => Some(self.records.remove(&number).unwrap()),
            };
        }
        Ok(())
    }

    /// Returns the files.
    fn query(&self, _: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        reply.extend_from_slice(&self.count.to_le_bytes());
        for (number, value) in &self.records {
            reply.extend([*number, value.len() as u64].map(u64::to_le_bytes).concat());
            reply.extend_from_slice(value);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        let Some(files) = self.full_disk.take() else { return Ok(()) };
        *files.0.lock().unwrap() = self.clone();
        Err(io::Error::from(io::ErrorKind::StorageFull).into())
    }

    fn durable_index(&self) -> LogIndex {
        self.started.get(2).copied().unwrap_or_default()
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(self.clone()))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        (self.count, self.records) = Default::default();
        Ok(())
    }

    fn load(&mut self, _: &[u8]) -> Result<(), MachineError> {
        Err(MachineError::failed("these tests load nothing"))
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }
}

impl ExtendedMachine for Counter {
    fn wants_prefetch(&self) -> bool {
        self.hints.is_some()
    }

    fn prefetch(&self, commands: &mut dyn Iterator<Item = &[u8]>) {
        for command in commands.inspect(|command| assert!(!command.is_empty())) {
            self.hints.as_ref().unwrap().send((command.to_vec(), self.count)).unwrap();
        }
    }

    fn runs_on_core(&self) -> bool {
        true
    }

    fn start_flush(&mut self, index: LogIndex) -> bool {
        self.started.push(index);
        true
    }
}

impl StateView for Counter {
    fn read(&self, _: &[u8], _: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        Ok(None)
    }
}

fn open(files: Counter) -> DiskApplier {
    open_with(Some(Layer::TimersOverOldLog), files)
}

fn open_with(client_timers: Option<Layer>, files: Counter) -> DiskApplier {
    let format = EntryFormat { client_timers, ..EntryFormat::sessions(None) };
    let mut applier = DiskApplier::new(Box::new(files), Default::default(), format);
    applier.open().unwrap();
    applier
}

fn files(applier: &mut DiskApplier) -> Counter {
    let job = Job { queries: vec![Bytes::new()], ..Job::default() };
    let mut bytes = applier.run(job).unwrap().answers.remove(0).unwrap();
    let mut files = Counter { count: bytes.get_u64_le(), ..Counter::default() };
    while !bytes.is_empty() {
        let (number, len) = (bytes.get_u64_le(), bytes.get_u64_le());
        files.records.insert(number, bytes.split_to(len as usize).to_vec());
    }
    files
}

fn apply(applier: &mut DiskApplier, payloads: &[Bytes]) -> Vec<Bytes> {
    let entry = |(index, payload): (u64, &Bytes)| {
        let (index, payload) = (LogIndex(index), payload.clone());
        Entry { term: Term(1), index, kind: EntryKind::Normal, payload }.into()
    };
    let runs = (applier.progress().index.0 + 1..).zip(payloads).map(entry).collect();
    let outcome = applier.run(Job { runs, wants_replies: true, ..Job::default() }).unwrap();
    outcome.replies.into_iter().map(|(_, reply)| reply).collect()
}

/// Returns an arbitrary number below `bound`, which depends only on the arguments.
fn below(bound: u64, seed: u64) -> u64 {
    u64::from(crc32fast::hash(format!("{bound} {}", seed * seed).as_bytes())) % bound
}

/// Returns an entry of any kind for `index`. Session 1 is open.
fn draw(index: u64, requests: &mut u64) -> Bytes {
    let (session, payload) = (SessionId(1), Bytes::from(vec![b'x'; below(300, index) as usize]));
    let plain = |entry: timers::Entry| session::Entry::Plain(entry.encode()).encode();
    match below(8, index) {
        0 => plain(timers::Entry::Set { at_ms: 1, payload }),
        1 => plain(timers::Entry::Fire {
            timer: TimerId(index - below(index.min(9), index)),
            now_ms: 1,
        }),
        2 | 3 => session::Entry::Plain(payload).encode(),
        4 => session::Entry::Tick { now_ms: index }.encode(),
        kind => {
            *requests += u64::from(kind > 5); // otherwise it is a retry
            let (request, first) =
                (RequestId(*requests), RequestId(requests.saturating_sub(3).max(1)));
            OrderedEntry::Request { session, request, first, payload }.encode()
        }
    }
}

#[test]
fn a_machine_that_is_reopened_after_any_batch_continues_like_one_that_kept_running() {
    let mut requests = 1;
    let (mut running, mut reopened) = (open(Counter::default()), open(Counter::default()));
    let (mut duplicates, mut most_records, mut has_shrunk) = (0, 0, false);
    let (session, first) = (SessionId(1), RequestId(1));
    let request = OrderedEntry::Request { session, request: first, first, payload: Bytes::new() };
    let mut batch = vec![session::Entry::Open.encode(), request.encode()];
    for _ in 0..150 {
        let replies = apply(&mut running, &batch);
        assert_eq!(apply(&mut reopened, &batch), replies);
        let is_duplicate =
            |it: &&Bytes| matches!(SessionReply::decode(it), Ok(SessionReply::Duplicate(_)));
        duplicates += replies.iter().filter(is_duplicate).count();

        let left = files(&mut reopened);
        has_shrunk |= left.records.len() < most_records;
        most_records = most_records.max(left.records.len());
        reopened = open(left);
        assert_eq!(reopened.progress(), running.progress());
        let next = running.progress().index.0 + 1;
        batch = (next..next + 1 + below(39, next)).map(|at| draw(at, &mut requests)).collect();
    }
    let layers = |applier: &mut DiskApplier| applier.session_chunks().unwrap();
    assert!(layers(&mut reopened) == layers(&mut running));
    assert!(duplicates > 100 && has_shrunk, "{duplicates} duplicates, {most_records} records");
}

#[test]
fn a_machine_that_is_reopened_inside_a_round_applies_the_rest_and_keeps_the_replies() {
    let (mut applier, session, first) = (open(Counter::default()), SessionId(1), RequestId(1));
    let mut round = vec![Bytes::from_static(&[RoundHeader::CALL, b'x']); 5];
    round[0] = [&RoundHeader { entries: 5, session, number: 1, first }.encode()[..], &round[0]]
        .concat()
        .into();
    apply(&mut applier, &[session::Entry::Open.encode()]);
    let mut replies = apply(&mut applier, &round[..3]);
    applier = open(files(&mut applier));
    replies.extend(apply(&mut applier, &round[3..]));
    for (reply, again) in replies.iter().zip(apply(&mut applier, &round)) {
        let Ok(SessionReply::Applied(reply)) = SessionReply::decode(reply) else {
            panic!("{reply:?}")
        };
        assert_eq!(SessionReply::decode(&again), Ok(SessionReply::Duplicate(reply)));
    }
}

#[test]
fn commands_that_are_applied_together_have_the_effect_of_single_ones() {
    let (session, first) = (SessionId(1), RequestId(1));
    let round = |entries| {
        let mut round = vec![Bytes::from_static(&[RoundHeader::COMMAND, b'x']); entries as usize];
        round[0] =
            [&RoundHeader::new(entries, session, 1, first).encode()[..], &round[0]].concat().into();
        round
    };
    // The second round repeats the first, and a stray member follows it.
    let entries =
        [&[session::Entry::Open.encode()], &round(5)[..], &round(9), &round(2)[1..]].concat();
    let open = |files| open_with(None, files);
    let (mut single, mut together) = (open(Counter::default()), open(Counter::default()));
    let replies = apply(&mut single, &entries);
    let runs = vec![EntryRun::new(Term(1), LogIndex(1), entries.iter().collect())];
    let unanswered = [2..6, 7..15, 16..17].map(|it| LogIndex(it.start)..LogIndex(it.end)).into();
    let job = Job { runs, wants_replies: true, unanswered, ..Job::default() };
    let expected = [1, 6, 15].map(|at| (LogIndex(at), replies[at as usize - 1].clone()));
    assert_eq!(together.run(job).unwrap().replies, expected);
    let layers = |applier: &mut DiskApplier| applier.session_chunks().unwrap();
    assert_eq!(layers(&mut together), layers(&mut single));
    let left = files(&mut together);
    assert_eq!(left.count, 9);
    assert_eq!(layers(&mut open(left)), layers(&mut single));
}

#[test]
fn commands_are_prefetched_shortly_before_they_are_applied_even_after_a_panic() {
    let ((hints, hinted), window) = (std::sync::mpsc::channel(), JOB_PREFETCH_COMMANDS as u64);
    let mut applier = open_with(None, Counter { hints: Some(hints), ..Counter::default() });
    let plain = |length| session::Entry::Plain(vec![0; length].into()).encode();
    let runs = vec![EntryRun::new(Term(1), LogIndex(1), (0..500).map(plain).collect())];
    assert_eq!(applier.run(Job { runs, ..Job::default() }).unwrap().applied, LogIndex(500));
    for number in window..500 {
        let (command, applied) = hinted.try_recv().unwrap();
        assert_eq!(command.len() as u64, number);
        assert!((window..2 * window).contains(&(number - applied)), "{number} at {applied}");
    }
}

#[test]
fn entries_outside_of_sessions_add_no_records() {
    let mut applier = open(Counter::default());
    let batch = vec![session::Entry::Plain(vec![b'x'; 100].into()).encode(); 10];
    (0..100).for_each(|_| drop(apply(&mut applier, &batch)));
    let files = files(&mut applier);
    assert_eq!((files.count, files.records.len()), (1000, 1));
    assert!(files.records[&0].len() < 64);
}

#[test]
fn a_machine_with_a_damaged_or_missing_record_counts_as_empty() {
    let mut applier = open(Counter::default());
    let set = timers::Entry::Set { at_ms: 1, payload: vec![0; 500].into() };
    apply(&mut applier, &[session::Entry::Plain(set.encode()).encode()]);
    let whole = files(&mut applier);
    assert_eq!((whole.records.len(), open(whole.clone()).progress().index), (2, LogIndex(1)));
    for number in 0..2 {
        let (mut flipped, mut missing) = (whole.clone(), whole.clone());
        flipped.records.get_mut(&number).unwrap()[20] ^= 1;
        missing.records.remove(&number);
        for mut applier in [flipped, missing].map(open) {
            assert_eq!(applier.progress().index, LogIndex(0));
            assert!(files(&mut applier).records.is_empty(), "the first job clears the files");
        }
    }
}

#[test]
fn the_head_record_keeps_its_format() {
    let mut records = Records::default();
    let configuration = Configuration::of_voters([NodeId(3)]).unwrap();
    records.progress = Progress {
        index: LogIndex(300),
        term: Term(2),
        configuration,
        log_id: [9; 16],
        ..Progress::default()
    };
    records.note(299..300, b"h", b"r");
    records.note(300..301, b"h", b"r");
    let parts: [&[u8]; 5] = [
        &[1],
        &[9; 16],
        &[0xac, 2, 2, 1, 1, 1],
        &[14, 1, 1, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0],
        &[0xab, 2, 2, 1, b'h', 1, b'r'],
    ];
    let mut head = parts.concat();
    head.extend(crc32fast::hash(&head).to_le_bytes());
    assert_eq!(records.commit(None).records, [(0, Some(head.clone()))]);
    assert_eq!(Records::decode(vec![(0, head)]).unwrap().0.progress, records.progress);

    records.progress.in_effect = coracle_shard::machine::versions::InEffect {
        version: 3,
        checked_term: Term(2),
        ..Default::default()
    };
    let mut head = [&[2, 3, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0], &parts[1..].concat()[..]].concat();
    head.extend(crc32fast::hash(&head).to_le_bytes());
    assert_eq!(records.commit(None).records, [(0, Some(head.clone()))]);
    assert_eq!(Records::decode(vec![(0, head)]).unwrap().0.progress, records.progress);
}

/// Files on a full disk, as the page cache shows them.
#[derive(Clone, Default)]
#[allow(clippy::disallowed_types)] // no core runs it
struct Cached(Arc<std::sync::Mutex<Counter>>);

impl MachineFiles for Cached {
    fn open(&self, _: ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError> {
        Ok(Box::new(Counter { full_disk: Some(self.clone()), ..self.0.lock().unwrap().clone() }))
    }

    fn mark_damaged(&self, _: ShardId) {}
}

/// Jobs that run only when the test says so.
#[derive(Default)]
pub(crate) struct Jobs(RefCell<Vec<Box<dyn FnOnce() + Send>>>);

impl Workers for Jobs {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.0.borrow_mut().push(job);
    }
}

impl Jobs {
    fn run_all(&self) {
        self.0.take().into_iter().for_each(|job| job());
    }

    pub(crate) fn finish<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        assert!(future.as_mut().now_or_never().is_none());
        self.run_all();
        future.now_or_never().unwrap()
    }
}

pub(crate) fn open_worker() -> (Rc<Worker>, Rc<Jobs>) {
    let jobs = Rc::<Jobs>::default();
    let host = Rc::new(DurableShards::new(Arc::new(Cached::default()), jobs.clone()));
    let worker = Worker::new(&host, ShardId(0), [7; 16]);
    jobs.finish(worker.open()).unwrap();
    (worker, jobs)
}

#[test]
fn commits_whose_flush_failed_are_not_trusted() {
    let (worker, jobs) = open_worker();
    let entry =
        Entry { term: Term(1), index: LogIndex(1), kind: EntryKind::Normal, payload: "x".into() };
    let job = Job { runs: vec![entry.into()], flushes: true, ..Job::default() };
    assert!(jobs.finish(worker.start(job)).is_err());
    assert_eq!(worker.failure(), Some(Failure::Shortage));

    let next = worker.successor([7; 16]);
    let cause = jobs.finish(next.open()).unwrap_err();
    assert!(cause.contains("a flush failed") && next.failure().is_none(), "{cause}");
}

#[test]
fn a_machine_is_opened_again_after_a_lack_of_descriptors_but_not_after_a_failed_write() {
    for (code, failure) in [(24, Some(Failure::Shortage)), (5, None)] {
        let (worker, _jobs) = open_worker();
        worker.stop(&io::Error::from_raw_os_error(code).into());
        assert_eq!(worker.failure(), failure);
    }
}

#[test]
fn a_failed_machine_is_closed_only_when_nothing_uses_its_files() {
    let (worker, jobs) = open_worker();
    worker.stop(&MachineError::damaged("a reader found a wrong checksum"));
    worker.release();
    assert!(!worker.is_closed());
    let read = worker.run(|| Ok(()));
    jobs.run_all();
    assert!(!worker.is_closed());
    drop(read);
    assert!(worker.is_closed());
}

#[test]
fn a_job_leaves_entries_and_queries_once_its_time_is_up() {
    thread_local!(static NOW: std::cell::Cell<Duration> = Default::default());
    let clock = || NOW.replace(NOW.get() + Duration::from_secs(1));
    let (payload, kind) = (session::Entry::Plain(Bytes::new()).encode(), EntryKind::Normal);
    let entry = |at| Entry { term: Term(at), index: LogIndex(at), kind, payload: payload.clone() };
    let runs = (1..=3).map(|at| entry(at).into()).collect();
    let job = Job { runs, queries: vec![Bytes::new(); 3], clock: Some(clock), ..Job::default() };
    let mut applier = open_with(None, Counter::default());
    assert_eq!(applier.run(job).unwrap().answers.len(), 1);
    assert_eq!((applier.progress().index, applier.progress().term), (LogIndex(1), Term(1)));
}
