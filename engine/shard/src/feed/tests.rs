//! Tests a feed against a list of its commands, on files that lose what is not synced.

#![allow(clippy::unwrap_used)]
#![allow(clippy::disallowed_types, reason = "the files are shared between threads by contract")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use coracle_base::LogIndex;
use coracle_wal::AlignedBuf;
use futures_util::FutureExt;
use proptest::prelude::*;

use super::format::TABLE_BYTES;
use super::limits::{POSITIONS_MAX, SEGMENT_BYTES_MIN, UNREAD_LIMIT_FACTOR};
use super::*;
use crate::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use crate::machine::durable::{MachineError, StateView};
use crate::machine::feed_sync::{FeedSync, sync_with};
use crate::machine::sink::ChunkSink;
use crate::machine::versions::{Rules, scope};

type Contents = BTreeMap<u64, Vec<u8>>;

#[derive(Default)]
struct Files {
    current: Mutex<Contents>,
    synced: Mutex<Contents>,
    /// The files with writes that are neither synced nor given up.
    open: Mutex<BTreeSet<u64>>,
    refuses_reads: AtomicBool,
    has_bad_sector: AtomicBool,
    read_by_core: AtomicUsize,
}

struct OnCore(Arc<Files>);

impl CoreFiles for OnCore {
    fn read(&self, file: u64, offset: u64, length: usize, mut buffer: Vec<u8>) -> Started<Vec<u8>> {
        self.0.read_by_core.fetch_add(length, Ordering::SeqCst);
        let mut part = vec![0; length];
        let result = self.0.read(file, offset, &mut part);
        buffer.extend(part);
        async { result.map(|()| buffer) }.boxed_local()
    }

    fn write(&self, _: u64, _: Vec<(u64, Bytes)>) -> Started<()> {
        unreachable!("only readers use these files")
    }

    fn sync(&self, _: u64) -> Started<()> {
        unreachable!("only readers use these files")
    }
}

impl HistoryFiles for Files {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        Ok(self.current.lock().unwrap().iter().map(|(file, it)| (*file, it.len() as u64)).collect())
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (mut files, end) = (self.current.lock().unwrap(), offset as usize + bytes.len());
        let content = files.entry(file).or_default();
        content.extend_from_slice(&vec![0; end.saturating_sub(content.len())]);
        content[offset as usize..end].copy_from_slice(bytes);
        self.open.lock().unwrap().insert(file);
        Ok(())
    }

    fn sync(&self, file: u64) -> io::Result<()> {
        self.synced.lock().unwrap().insert(file, self.current.lock().unwrap()[&file].clone());
        self.close(file);
        Ok(())
    }

    fn was_closed_unsynced(&self, _: u64) -> bool {
        true
    }

    fn close(&self, file: u64) {
        self.open.lock().unwrap().remove(&file);
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        const EIO: i32 = 5;
        if self.has_bad_sector.load(Ordering::SeqCst) {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        if self.refuses_reads.load(Ordering::SeqCst) {
            return Err(io::Error::other("too many open files"));
        }
        let files = self.current.lock().unwrap();
        let found = files.get(&file).and_then(|it| it.get(offset as usize..)?.get(..buffer.len()));
        buffer.copy_from_slice(found.ok_or(io::ErrorKind::NotFound)?);
        Ok(())
    }

    fn remove(&self, file: u64) -> io::Result<()> {
        [&self.current, &self.synced].iter().for_each(|it| drop(it.lock().unwrap().remove(&file)));
        Ok(())
    }
}

struct NoState;

impl StateView for NoState {
    fn read(&self, _: &[u8], _: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        Ok(None)
    }
}

/// A feed whose machine makes every commit durable at once.
struct Shard {
    files: Arc<Files>,
    feed: StoredFeed,
    records: Contents,
    commands: Vec<(LogIndex, Vec<u8>)>,
}

impl Shard {
    fn new() -> Self {
        Self::with(Durability::Copied)
    }

    fn with(durability: Durability) -> Self {
        let files = Arc::new(Files::default());
        let feed = StoredFeed::new(files.clone(), Retention::new(), durability);
        Self { files, feed, records: Contents::new(), commands: Vec::new() }
    }

    fn append(&mut self, bytes: usize) -> LogIndex {
        let index = LogIndex(2 * self.commands.len() as u64 + 2);
        self.commands.push((index, vec![index.0 as u8; bytes]));
        self.feed.append(index, &self.commands.last().unwrap().1).unwrap();
        index
    }

    fn change(&mut self, change: &Change) -> bool {
        let mut reply = BytesMut::new();
        self.feed.change(&change.encode(), 0, &mut reply).unwrap();
        reply == Change::DONE
    }

    fn tick(&mut self, now_ms: u64) {
        assert!(self.change(&Change::Tick(now_ms, Retention::new())));
    }

    /// Proposes and applies ticks on the schedule of a leader whose clock passes through `span_ms`.
    /// Returns their number.
    fn lead(&mut self, span_ms: std::ops::Range<u64>) -> usize {
        self.feed.note_clock(span_ms.start);
        let mut ticks = 0;
        for now_ms in span_ms.step_by(100) {
            if self.feed.tick_times().at_unix_ms.is_some_and(|due_ms| due_ms <= now_ms) {
                let tick = self.feed.tick(now_ms).unwrap();
                self.feed.note_clock(now_ms);
                self.feed.change(&tick, 0, &mut BytesMut::new()).unwrap();
                self.commit();
                ticks += 1;
            }
        }
        ticks
    }

    fn commit(&mut self) {
        for (number, record) in self.feed.commit(LogIndex(1)).unwrap() {
            match record {
                Some(record) => self.records.insert(number, record),
                None => Some(self.records.remove(&number).unwrap()),
            };
        }
        self.feed.tidy(LogIndex(1)).unwrap();
    }

    fn cut_power(&mut self) -> Result<(), MachineError> {
        self.files.current.lock().unwrap().clone_from(&self.files.synced.lock().unwrap());
        self.feed = StoredFeed::new(self.files.clone(), Retention::new(), Durability::Copied);
        self.feed.open(&self.records)
    }

    fn receive(&mut self, view: &dyn StateView) {
        self.records.clear();
        self.feed.clear().unwrap();
        let (mut buffer, mut from) = (AlignedBuf::zeroed(SNAPSHOT_CHUNK_BYTES_MAX), Vec::new());
        loop {
            let mut chunk = ChunkSink::with_target(&mut buffer, 100_000);
            from = view.read(&from, &mut chunk).unwrap().unwrap();
            if self.feed.load(chunk.bytes()).unwrap() {
                break;
            }
        }
        self.commit();
    }

    fn ask(&self, question: &Question) -> BytesMut {
        let mut reply = BytesMut::new();
        self.feed.answer(&question.encode(), &super::Lineage::default(), &mut reply).unwrap();
        reply
    }

    fn info(&self) -> Info {
        decode_info(&self.ask(&Question::Info)).unwrap()
    }

    fn locate_ms(&self, ms: u64) -> LogIndex {
        let start = Start::Time(UNIX_EPOCH + Duration::from_millis(ms));
        Located::decode(&self.ask(&Question::Locate(start))).unwrap().from
    }

    /// Reads everything, and compares it with the commands from the first one that is kept.
    fn check(&self, max_bytes: usize) -> Result<(), MachineError> {
        let (Info { first, end, .. }, mut found) = (self.info(), Vec::new());
        let (mut from, cache, files) = (first, ReadCache::default(), OnCore(self.files.clone()));
        while from < end {
            let records = self.feed.retained().read(from, max_bytes)?.unwrap();
            let verify = [Verify::All, Verify::Ends][found.len() % 2];
            let cached = cache.read(&files, self.feed.retained(), from, max_bytes, verify);
            let (cached, next) = cached.now_or_never().flatten().unwrap();
            assert!(records.starts_with(&cached));
            let (bytes, records) = (cached.len(), cached);
            let entries = Entries::decode(records, from).unwrap();
            assert!(entries.len() == 1 || (entries.len() > 1 && bytes <= max_bytes));
            from = entries.next_index();
            assert_eq!(from, next);
            found.extend(entries.into_iter().map(|entry| (entry.index, entry.payload.to_vec())));
        }
        let kept = self.commands.partition_point(|(index, _)| *index < first);
        assert!(found == self.commands[kept..], "the commands from {first} differ");
        Ok(())
    }

    fn file_bytes(&self) -> u64 {
        self.files.list().unwrap().values().map(|bytes| bytes - TABLE_BYTES).sum()
    }
}

#[test]
fn a_check_finds_damage_in_tables_and_records_but_not_in_dropped_segments() {
    use crate::machine::stored_files::{Cursor, StoredFiles};
    let mut shard = Shard::new();
    for bytes in [10, Cursor::STEP_BYTES + 1, 10] {
        shard.append(bytes);
    }
    shard.commit();
    let retained = shard.feed.retained().clone();
    let check = || {
        let mut cursor = Cursor::default();
        while retained.check(&mut cursor)? {}
        Ok::<_, MachineError>(())
    };
    check().unwrap();
    for (file, bytes) in shard.files.list().unwrap() {
        for at in [0, TABLE_BYTES as usize, bytes as usize - 1] {
            let flip = || shard.files.current.lock().unwrap().get_mut(&file).unwrap()[at] ^= 1;
            flip();
            assert!(check().unwrap_err().is_damage());
            flip();
        }
    }
    shard.files.refuses_reads.store(true, Ordering::SeqCst);
    assert!(!check().unwrap_err().is_damage());
    shard.feed.clear().unwrap();
    check().unwrap();
}

#[derive(Clone, Debug)]
enum Step {
    Append(usize, usize),
    Tick(u64),
    Trim(u64),
    Retain(Option<u64>, Option<u64>),
    Commit,
    CutPower,
    Transfer,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let limit = prop::option::of(prop_oneof![0..2000_u64, 100_000..3_000_000_u64]);
    let step = prop_oneof![
        4 => (1..30_usize, 0..3000_usize).prop_map(|(count, bytes)| Step::Append(count, bytes)),
        3 => (1..4_usize, 30_000..200_000_usize).prop_map(|(count, bytes)| Step::Append(count, bytes)),
        3 => (0..2000_u64).prop_map(Step::Tick),
        1 => (0..200_u64).prop_map(Step::Trim),
        1 => (limit, prop::option::of(0..9000_u64)).prop_map(|(bytes, ms)| Step::Retain(bytes, ms)),
        3 => Just(Step::Commit),
        1 => Just(Step::CutPower),
        1 => Just(Step::Transfer),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    /// One replica commits every step and never fails. The other must end up the same.
    #[test]
    fn replicas_keep_the_same_commands_through_batches_crashes_and_transfers(
        steps in steps(),
        max_bytes in prop_oneof![0..5000_usize, 100_000..2_000_000_usize],
    ) {
        let (mut steady, mut other, mut now_ms) = (Shard::new(), Shard::new(), 10_000);
        for step in &steps {
            for shard in [&mut steady, &mut other] {
                match *step {
                    Step::Append(count, bytes) => (0..count).for_each(|_| _ = shard.append(bytes)),
                    Step::Tick(ms) => shard.tick(now_ms + ms),
                    Step::Trim(index) => assert!(shard.change(&Change::Trim(LogIndex(index)))),
                    Step::Retain(max_bytes, ms) => {
                        let max_age = ms.map(Duration::from_millis);
                        let retention = Retention { max_bytes, max_age, ..Retention::new() };
                        assert!(shard.change(&Change::SetRetention(Some(retention))));
                    }
                    Step::Commit | Step::CutPower => shard.commit(),
                    Step::Transfer => {}
                }
            }
            steady.commit();
            match *step {
                Step::Tick(ms) => now_ms += ms / 2,
                Step::CutPower => other.cut_power().unwrap(),
                Step::Transfer => other.receive(&*steady.feed.view(Box::new(NoState))),
                _ => {}
            }
        }
        other.commit();
        prop_assert_eq!(steady.info(), other.info());
        prop_assert_eq!(steady.file_bytes(), other.file_bytes());
        steady.check(max_bytes).unwrap();
        other.check(max_bytes).unwrap();
    }

    /// A job on the core panics if it reads the files.
    #[test]
    fn jobs_on_the_core_leave_the_same_files(
        limit in prop_oneof![0..2000_u64, 100_000..2_500_000_u64],
        jobs in prop::collection::vec((1..4_usize, 0..90_000_usize, 0..1500_u64), 1..40),
    ) {
        let [on_thread, on_core] = [false, true].map(|may_use_core| {
            let mut shard = Shard::with(Durability::AtFlush);
            shard.feed.note_clock(0);
            shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(limit))));
            for (&(count, bytes, ahead_ms), now_ms) in jobs.iter().zip((0..).step_by(500)) {
                let (command, tick) = (vec![0; bytes], Change::Tick(now_ms + ahead_ms, Retention::new()));
                let encoded = tick.encode();
                let entries = std::iter::repeat_n(&command[..], count).chain([&encoded[..]]);
                let is_easy = now_ms == 0 && ahead_ms < 1000 && limit > 300_000;
                assert!(!may_use_core || shard.feed.begin_on_core(entries, &[], now_ms) || !is_easy);
                shard.feed.note_clock(now_ms);
                (0..count).for_each(|_| _ = shard.append(bytes));
                shard.change(&tick);
                shard.commit();
                for (file, parts) in shard.feed.end_on_core() {
                    parts.iter().for_each(|(at, it)| shard.files.write(file, *at, it).unwrap());
                }
                shard.feed.tidy(LogIndex(1)).unwrap();
            }
            (shard.records, shard.files.current.lock().unwrap().clone())
        });
        prop_assert!(on_thread == on_core);
    }

    #[test]
    fn any_request_is_refused_or_understood(bytes: Vec<u8>, tag in 0..8_u8) {
        let prefix = Question::Info.encode();
        let request = [&prefix[..prefix.len() - 1], &[tag], &bytes].concat();
        let mut shard = Shard::new();
        shard.append(10);
        shard.feed.change(&request, 0, &mut BytesMut::new()).unwrap();
        shard.commit();
        shard.feed.answer(&request, &Default::default(), &mut BytesMut::new()).unwrap();
        shard.check(100).unwrap();
    }
}

#[test]
fn the_size_stays_near_the_limit_and_the_newest_command_is_kept() {
    let (mut shard, limit) = (Shard::new(), 8 * SEGMENT_BYTES_MIN);
    shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(limit))));
    for count in 0..2000 {
        shard.append(4000);
        shard.commit();
        assert!(shard.file_bytes() <= limit);
        assert!(count < 600 || shard.info().bytes >= limit * 3 / 4);
    }
    shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(100_000))));
    shard.commit();
    assert!((75_000..=100_000).contains(&shard.info().bytes));
    let large = shard.append(200_000);
    shard.commit();
    assert_eq!(shard.info().first, LogIndex(large.0 - 1));
    shard.check(1).unwrap();
}

#[test]
fn a_segment_that_is_trimmed_to_its_end_is_removed_when_the_next_one_starts() {
    let mut shard = Shard::new();
    shard.append(SEGMENT_BYTES_MIN as usize);
    shard.change(&Change::Trim(LogIndex(u64::MAX)));
    shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(SEGMENT_BYTES_MIN))));
    shard.append(10);
    shard.commit();
    assert_eq!(shard.file_bytes(), shard.info().bytes);
    shard.check(1).unwrap();
}

#[test]
fn times_find_commands_and_expire_them() {
    let mut shard = Shard::new();
    let indexes = [1000, 2000, 3000].map(|now_ms| {
        let index = shard.append(70_000);
        shard.tick(now_ms);
        index
    });
    shard.commit();
    let found = [0, 1000, 1001, 2500, 3001].map(|ms| shard.locate_ms(ms));
    assert_eq!(
        found,
        [LogIndex(1), LogIndex(1), indexes[0].next(), indexes[1].next(), indexes[2].next()]
    );
    assert_eq!(shard.feed.tick(9000), None, "an idle shard without a maximum age");

    shard.change(&Change::SetRetention(Some(Retention::new().max_age(Duration::from_secs(2)))));
    shard.tick(3500);
    shard.commit();
    assert_eq!(shard.info().first, indexes[0].next());
    assert_eq!(shard.locate_ms(1001), indexes[0].next());
    assert!(shard.locate_ms(1000) < shard.info().first, "a dropped command is not skipped");
    let ticks = [3400, 4499, 4500].map(|now_ms| shard.feed.tick(now_ms).is_some());
    assert_eq!(ticks, [true, false, true]);
    shard.tick(5001);
    shard.commit();
    assert_eq!((shard.info().bytes, shard.file_bytes()), (0, 0));
}

/// Returns a shard that keeps commands for 10 s, and has one with a mark at `wrong_ms`.
fn marked_at(wrong_ms: u64) -> Shard {
    let mut shard = Shard::new();
    shard.change(&Change::SetRetention(Some(Retention::new().max_age(Duration::from_secs(10)))));
    shard.append(10);
    shard.tick(wrong_ms);
    shard
}

/// One mark from a clock that was years ahead kept all later commands for those years.
#[test]
fn commands_expire_on_time_after_a_clock_that_was_ahead() {
    // An earlier release follows the wrong tick with one at its own time.
    for last_tick_ms in [1 << 40, 99_000] {
        let mut shard = marked_at(1 << 40);
        shard.tick(last_tick_ms);
        assert_eq!(shard.lead(100_000..105_000), 5);
        let index = shard.append(10);
        shard.lead(105_000..108_000);
        shard.cut_power().unwrap();
        shard.lead(108_000..115_000);
        assert_eq!(shard.info().first, index.prev(), "only the older command has expired");
        shard.lead(115_000..118_000);
        assert_eq!(shard.info().bytes, 0);
        assert_eq!(shard.lead(118_000..200_000), 0);
    }
}

#[test]
fn an_age_limit_that_is_set_after_a_wrong_clock_keeps_young_commands() {
    let mut shard = Shard::new();
    for time_ms in [99_000, 1 << 40] {
        shard.append(10);
        shard.tick(time_ms);
    }
    shard.change(&Change::SetRetention(Some(Retention::new().max_age(Duration::from_secs(10)))));
    shard.commit();
    let bytes = shard.info().bytes;
    shard.lead(100_000..108_000);
    assert_eq!(shard.info().bytes, bytes);
    shard.lead(108_000..125_000);
    assert_eq!(shard.info().bytes, 0);
}

#[test]
fn a_recorded_time_that_is_ahead_returns_to_the_clock() {
    let mut shard = marked_at(105_000);
    for second in 100..=200 {
        shard.append(10);
        shard.lead(second * 1000..(second + 1) * 1000);
    }
    assert_eq!(shard.feed.retained().end.time_ms, 200_000);
}

#[test]
fn a_time_after_the_newest_command_starts_at_the_end() {
    let mut shard = Shard::new();
    shard.feed.note_clock(5000);
    let end = shard.append(10).next();
    let locate = |shard: &mut Shard| {
        shard.commit();
        [5000, 5001, 1 << 40].map(|ms| shard.locate_ms(ms))
    };
    assert_eq!(locate(&mut shard), [LogIndex(1), end, end], "without a mark");
    shard.change(&Change::Trim(end));
    assert_eq!(locate(&mut shard), [end.prev(), end, end], "after the command is dropped");
    shard.lead(6000..6001);
    assert_eq!(locate(&mut shard), [end.prev(), end, end], "with a later mark");
}

#[test]
fn a_replica_whose_clock_is_behind_dates_commands_by_their_marks() {
    let mut shard = Shard::new();
    shard.feed.note_clock(1000);
    let end = shard.append(10).next();
    shard.tick(9000);
    shard.commit();
    assert_eq!([8000, 9001].map(|ms| shard.locate_ms(ms)), [LogIndex(1), end]);
}

#[test]
fn a_view_keeps_its_files_until_it_is_dropped() {
    let (mut sender, mut receiver) = (Shard::new(), Shard::new());
    (0..20).for_each(|_| _ = sender.append(100_000));
    sender.commit();
    let (view, before) = (sender.feed.view(Box::new(NoState)), sender.feed.retained().clone());
    receiver.commands.clone_from(&sender.commands);
    sender.change(&Change::Trim(LogIndex(u64::MAX)));
    sender.commit();
    receiver.receive(&*view);
    assert_eq!(receiver.info().first, LogIndex(1));
    receiver.check(1 << 20).unwrap();
    drop(view);
    sender.commit();
    assert_eq!(sender.file_bytes(), 0);
    assert_eq!(before.read(LogIndex(1), 1).unwrap(), None, "a late reader sees no damage");
}

#[test]
fn changed_unreadable_short_and_missing_files_are_damage() {
    let mut shard = Shard::new();
    (0..20).for_each(|_| _ = shard.append(100_000));
    shard.commit();
    for offset in [3, 40, TABLE_BYTES + 9, TABLE_BYTES + 100_016 + 5, TABLE_BYTES + 1_999_000] {
        let flip =
            || shard.files.current.lock().unwrap().get_mut(&0).unwrap()[offset as usize] ^= 1;
        flip();
        assert!(shard.check(1).unwrap_err().is_damage(), "byte {offset}");
        flip();
    }
    shard.files.has_bad_sector.store(true, Ordering::SeqCst);
    assert!(shard.check(1).unwrap_err().is_damage());
    shard.files.has_bad_sector.store(false, Ordering::SeqCst);
    shard.files.synced.lock().unwrap().get_mut(&0).unwrap().pop();
    assert!(shard.cut_power().unwrap_err().is_damage());
    shard.files.remove(0).unwrap();
    assert!(shard.cut_power().unwrap_err().is_damage());
}

#[test]
fn positions_are_limited_and_survive_a_crash() {
    let mut shard = Shard::new();
    let mut set =
        |number: usize, index| shard.change(&Change::SetPosition(number.to_string(), index));
    assert!((0..POSITIONS_MAX).all(|number| set(number, Some(LogIndex(7)))));
    assert!(!set(POSITIONS_MAX, Some(LogIndex(7))) && set(0, Some(LogIndex(8))) && set(1, None));
    shard.commit();
    shard.cut_power().unwrap();
    let positions = shard.info().positions;
    assert_eq!((positions.len(), positions["0"]), (POSITIONS_MAX - 1, LogIndex(8)));
}

const IMPLICIT_BYTES: u64 = 100_000;

/// Returns a feed whose kind has set no retention, after the first tick of a leader under `rules`.
fn with_implicit_retention(rules: Rules) -> Shard {
    let mut shard = Shard::new();
    let retention = implicit_retention(IMPLICIT_BYTES);
    shard.feed = StoredFeed::new(shard.files.clone(), retention, Durability::Copied);
    scope::with_rules(rules, || {
        let tick = shard.feed.tick(1000).unwrap();
        shard.feed.change(&tick, 0, &mut BytesMut::new()).unwrap();
    });
    shard
}

fn position(name: &str, next: impl Into<Option<LogIndex>>) -> Change {
    Change::SetPosition(name.to_owned(), next.into())
}

#[test]
fn without_a_retention_the_lowest_position_holds_its_events_until_writes_are_refused() {
    let mut shard = with_implicit_retention(Rules::V05);
    let [_, slow, fast] = [(); 3].map(|()| shard.append(10_000));
    assert!(shard.change(&position("slow", slow)) && shard.change(&position("fast", fast)));
    assert_eq!((shard.feed.room(), shard.feed.holding_reader()), (None, None));
    let mut newest = fast;
    for _ in 0..IMPLICIT_BYTES * UNREAD_LIMIT_FACTOR / 10_000 {
        newest = shard.append(10_000);
    }
    shard.commit();
    let mut other = Shard::new();
    other.receive(&*shard.feed.view(Box::new(NoState)));
    shard.cut_power().unwrap();
    for shard in [&mut shard, &mut other] {
        assert_eq!((shard.feed.room(), shard.feed.holding_reader()), (Some(0), Some("slow")));
        assert_eq!(shard.info().first, slow.prev(), "only the event that all have read is gone");
        assert!(shard.change(&position("slow", None)));
        assert_eq!((shard.info().first, shard.feed.holding_reader()), (fast.prev(), Some("fast")));
        assert!(shard.change(&position("fast", newest)));
        assert_eq!((shard.feed.room(), shard.feed.holding_reader()), (None, None));
        assert!(shard.info().bytes <= IMPLICIT_BYTES);
    }
}

#[test]
fn a_position_still_holds_its_events_once_the_reported_retention_is_set_again() {
    let mut shard = with_implicit_retention(Rules::V05);
    assert!(!shard.info().retention.spares_unread(), "Coracle 0.4 could not read that");
    let Info { retention, .. } = decode_info(&shard.ask(&Question::ExactInfo)).unwrap();
    let unread = shard.append(10_000);
    scope::with_rules(Rules::V05, || {
        assert!(shard.change(&position("reader", unread)));
        assert!(shard.change(&Change::SetRetention(Some(retention))));
        for _ in 0..2 * IMPLICIT_BYTES / 10_000 {
            shard.append(10_000);
        }
    });
    shard.commit();
    assert!(shard.info().first <= unread);
}

#[test]
fn a_position_holds_nothing_under_the_old_rules_or_with_a_retention() {
    let (mut old, mut limited) =
        (with_implicit_retention(Rules::V04), with_implicit_retention(Rules::V05));
    assert!(!old.change(&Change::Tick(2000, implicit_retention(1))), "Coracle 0.4 refuses this");
    assert!(
        limited.change(&Change::SetRetention(Some(Retention::new().max_bytes(IMPLICIT_BYTES))))
    );
    for shard in [&mut old, &mut limited] {
        assert!(shard.change(&position("reader", LogIndex(1))));
        for _ in 0..20 {
            shard.append(10_000);
        }
        assert!(shard.info().bytes <= IMPLICIT_BYTES);
    }
    let times = scope::with_rules(Rules::V05, || old.feed.tick_times());
    assert_eq!(times.at_unix_ms, Some(1000), "the new rules need a tick at once");
}

#[test]
fn a_position_beyond_the_end_is_refused_under_the_new_rules() {
    let mut shard = Shard::new();
    let end = shard.append(10).next();
    let mut reply = BytesMut::new();
    scope::with_rules(Rules::V05, || {
        assert!(shard.change(&position("reader", end)));
        shard.feed.change(&position("reader", end.next()).encode(), 0, &mut reply).unwrap();
    });
    assert_eq!((&reply[..], shard.info().positions["reader"]), (Change::BEYOND_END, end));
    assert!(shard.change(&position("reader", end.next())), "old entries replay as before");
    shard.feed.limit_positions();
    assert_eq!(shard.info().positions["reader"], end);
}

#[test]
fn dropped_segments_are_closed_although_nothing_is_synced() {
    let mut shard = Shard::new();
    shard.feed = StoredFeed::new(shard.files.clone(), Retention::new(), Durability::AtFlush);
    shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(SEGMENT_BYTES_MIN))));
    for _ in 0..20 {
        shard.append(SEGMENT_BYTES_MIN as usize);
        shard.feed.commit(LogIndex(1)).unwrap();
    }
    assert_eq!(shard.files.list().unwrap().len(), 20);
    assert!(shard.files.open.lock().unwrap().len() <= 2);
}

#[test]
fn a_question_that_cannot_read_the_files_does_not_stop_the_replica() {
    let mut shard = Shard::new();
    for now_ms in [1000, 2000] {
        shard.append(10);
        shard.tick(now_ms);
    }
    shard.commit();
    shard.files.refuses_reads.store(true, Ordering::SeqCst);
    let start = Start::Time(UNIX_EPOCH + Duration::from_millis(1500));
    assert_eq!(shard.ask(&Question::Locate(start)), Question::UNREADABLE);
}

#[test]
fn a_reader_that_catches_up_reads_each_byte_once() {
    let mut shard = Shard::new();
    shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(8 << 20))));
    (0..100).for_each(|_| _ = shard.append(30_000));
    shard.commit();
    shard.check(50_000).unwrap();
    let excess = shard.files.read_by_core.load(Ordering::SeqCst) as u64 - shard.info().bytes;
    assert!(excess < 150_000, "only the first and the last read take more: {excess}");
}

#[test]
fn several_reads_ahead_cross_segments_and_large_records_with_little_overlap() {
    let mut shard = Shard::new();
    shard.change(&Change::SetRetention(Some(Retention::new().max_bytes(96 << 20))));
    for (count, bytes) in [(1200, 20_000), (100, 100_000), (600, 20_000)] {
        (0..count).for_each(|_| _ = shard.append(bytes));
        shard.tick(shard.commands.len() as u64);
        shard.commit();
    }
    let (cache, files, mut from) = (ReadCache::default(), OnCore(shard.files.clone()), LogIndex(1));
    let mut delivered = 0;
    for _ in 0..2 {
        let read = cache.read(&files, shard.feed.retained(), from, 3 << 20, Verify::Ends);
        let (records, next) = read.now_or_never().flatten().unwrap();
        (from, delivered) = (next, delivered + records.len());
    }
    let ahead = shard.files.read_by_core.swap(0, Ordering::SeqCst) - delivered;
    assert!((6 << 20..13 << 20).contains(&ahead), "{ahead}");
    shard.check(3 << 20).unwrap();
    let excess = shard.files.read_by_core.load(Ordering::SeqCst) as u64 - shard.info().bytes;
    assert!(excess < 14 << 20, "only the first large record wastes reads: {excess}");
}

#[test]
fn damage_in_records_that_are_sent_as_stored_misleads_no_reader() {
    let mut shard = Shard::new();
    for now_ms in [1000, 2000, 3000, 4000] {
        // With this size, a damaged length can skip whole records.
        (0..3).for_each(|_| _ = shard.append(16));
        shard.tick(now_ms);
    }
    shard.commit();
    let (files, retained) = (OnCore(shard.files.clone()), shard.feed.retained());
    let mut truncated = 0;
    for bit in 0..8 * shard.info().bytes as usize {
        let flip = || {
            let mut contents = shard.files.current.lock().unwrap();
            contents.get_mut(&0).unwrap()[TABLE_BYTES as usize + bit / 8] ^= 1 << (bit % 8);
        };
        flip();
        // Later reads use the cursors of earlier ones.
        let cache = ReadCache::default();
        for from in (1..shard.info().end.0).map(LogIndex) {
            let read = cache.read(&files, retained, from, 230, Verify::Ends);
            let Some((sent, _)) = read.now_or_never().unwrap() else { continue };
            // A client keeps only these bytes of the response.
            let received = sent.slice(..super::intact_bytes(&sent));
            assert!(!received.is_empty(), "bit {bit} is not decoded");
            truncated += usize::from(received != sent);
            let entries = Entries::decode(received, from).unwrap();
            let found = Vec::from_iter(entries.iter().map(|it| (it.index, it.payload.to_vec())));
            assert!(entries.slices().eq(found.iter().map(|(index, it)| (*index, &it[..]))));
            let skipped = shard.commands.partition_point(|(index, _)| *index < from);
            assert!(
                !found.is_empty() && shard.commands[skipped..].starts_with(&found),
                "bit {bit}"
            );
        }
        flip();
    }
    assert!(truncated > 0, "some damage is left to the receiver");
}

#[test]
fn a_read_keeps_its_flags_on_the_wire() {
    for skipped_reads in 0..=super::Read::SEQUELS_MAX {
        let plain = super::Read::new(LogIndex(7), 100, Duration::ZERO);
        let read = super::Read { skipped_reads, prefers_leader: skipped_reads == 2, ..plain };
        assert_eq!(super::Read::decode(&read.encode()), Some(read));
    }
}

#[test]
fn a_machine_that_syncs_its_feed_stores_no_copies() {
    let feed_sync = FeedSync::default();
    let mut shard = Shard::with(Durability::ByMachine(feed_sync.clone()));
    for _ in 0..2 {
        for _ in 0..3 {
            shard.append(30_000);
            shard.commit();
        }
        assert!(shard.records.values().all(|record| record.len() < 1000));
        feed_sync.sync().unwrap();
    }
    shard.cut_power().unwrap();
    shard.check(1).unwrap();
}

#[test]
fn threads_that_share_a_sync_cover_all_feeds() {
    let feed_sync = FeedSync::default();
    let mut shards = [(); 5].map(|()| Shard::with(Durability::ByMachine(feed_sync.clone())));
    for shard in &mut shards {
        shard.append(1000);
        shard.commit();
    }
    let synced = sync_with(&feed_sync, &|feeds, work| {
        assert_eq!(feeds, 5);
        std::thread::scope(|scope| (0..2).for_each(|_| drop(scope.spawn(work))));
    });
    synced.unwrap();
    for shard in &mut shards {
        shard.cut_power().unwrap();
        shard.check(1).unwrap();
    }
}

#[test]
fn a_sync_fails_permanently_if_a_closed_file_has_lost_a_write() {
    let feed_sync = FeedSync::default();
    let mut shard = Shard::with(Durability::ByMachine(feed_sync.clone()));
    shard.append(1000);
    shard.commit();
    shard.files.write(0, TABLE_BYTES + 500, &[0; 10]).unwrap();
    assert!(feed_sync.sync().is_err() && feed_sync.sync().is_err());
}

#[test]
fn a_stamped_change_takes_effect_once_across_restarts_and_transfers() {
    use super::Stamp;

    let send = |shard: &mut Shard, stamp: Stamp, change: &Change| {
        let mut reply = BytesMut::new();
        shard.feed.change(&stamp.encode(change), 0, &mut reply).unwrap();
        shard.commit();
        shard.cut_power().unwrap();
        reply
    };
    let at = |next: Option<u64>| Change::SetPosition("reader".into(), next.map(LogIndex));
    let small = Change::SetRetention(Some(Retention::new().max_bytes(9)));
    for (change, undo) in
        [(at(Some(7)), at(Some(2))), (at(Some(7)), at(None)), (small, Change::SetRetention(None))]
    {
        let (mut shard, mut other, first) = (Shard::new(), Shard::new(), Stamp::new(5).after(0));
        // A writer need not wait for its own changes, and a late copy does not undo the next one.
        let second = first.after(0);
        assert_eq!(send(&mut shard, first, &Change::SetRetention(None)), Change::DONE);
        assert_eq!(send(&mut shard, second, &change), Change::DONE);
        let changed = shard.info();
        assert_eq!(send(&mut shard, first, &undo), Change::DONE);
        assert_eq!(shard.info(), changed);

        assert!(shard.change(&undo));
        shard.commit();
        other.receive(&*shard.feed.view(Box::new(NoState)));
        assert_eq!(send(&mut other, second, &change), Stamp::CONFLICT);
        assert_eq!(other.info(), shard.info());
        assert_eq!(other.ask(&Question::Changes), 3_u64.to_le_bytes()[..]);
        assert_eq!(send(&mut other, second.after(3), &change), Change::DONE);
        assert_eq!(other.info(), changed);
    }
}

#[test]
fn a_check_skips_the_trimmed_records_that_no_reader_needs() {
    use crate::machine::stored_files::{Cursor, StoredFiles};
    let mut shard = Shard::new();
    let indexes = [(); 20].map(|()| shard.append(10_000));
    shard.commit();
    let is_intact_with = |shard: &Shard, offset: usize| {
        let flip = || {
            let mut files = shard.files.current.lock().unwrap();
            files.values_mut().next().unwrap()[TABLE_BYTES as usize + offset] ^= 1;
        };
        flip();
        let (retained, mut cursor) = (shard.feed.retained(), Cursor::default());
        let end = std::iter::repeat_with(|| retained.check(&mut cursor))
            .find(|it| !matches!(it, Ok(true)));
        flip();
        end.unwrap().is_ok()
    };
    assert!(!is_intact_with(&shard, 100));
    assert!(shard.change(&Change::Trim(indexes[15])));
    shard.commit();
    assert!(is_intact_with(&shard, 100) && !is_intact_with(&shard, 155_000));
}
