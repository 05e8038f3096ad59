//! [`DiskShare`] divides a core's disk space between its log and its snapshots.
//!
//! The available space is the configured budget or the disk's capacity, whichever is smaller. The
//! capacity is the current size of log and snapshots plus this core's share of the free space that
//! the file system reports, which is at most a second old. A disk without a budget therefore fills
//! up like a budget does. When writes are rejected, the log still has what it needs to free space:
//! room on the disk for the next snapshot, and its preallocated segments. It keeps these segments
//! even if other users take all the free space.
//!
//! Log and snapshots allocate independently and at any time: the log when it creates a segment, a
//! snapshot when its file grows. The log first checks its own budget ([`Wal::set_log_bytes_max`]).
//! A snapshot first asks this type ([`Quota`]), which lowers the log's budget by the amount
//! granted. Together they never exceed the budget, even briefly, except for single segments that a
//! log cannot do without: the first one when it is opened, one for the mark that frees other
//! segments, and one for compaction records after votes have used up the log's reserve. If the
//! budget is exceeded for this reason, or because it was reduced, snapshots continue, because they
//! free the log. They also continue if the log has used the space reserved for them, which can
//! happen when the disk stays full for a long time. Snapshots may then exceed the budget until they
//! have freed the log.
//!
//! The log can only shrink after the next snapshot, so it must not use that snapshot's space. The
//! space stays free for as long as the log can do without it, and the
//! [compactor](crate::log::Compactor)'s levels reject writes before it is used up.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use coracle_wal::limits::{BUDGET_SEGMENTS_MIN, POSITION_MAX};
use coracle_wal::{Disk, Wal, sometimes};

use super::storage::Blocked;
use crate::limits::{
    COMPACTION_RESERVE_SEGMENTS, DISK_LOOK_INTERVAL, SMALL_FILES_BYTES_MIN,
    SMALL_FILES_SEGMENT_PARTS,
};
use crate::snapshot::{Quota, SnapshotStore};

/// The disk space of a core. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct DiskShare<D: Disk> {
    wal: Wal<D>,
    /// The configured limit for log, snapshots and all small files; 0 means unlimited.
    configured: u64,
    segment_bytes: u64,
    shared: Rc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// The last reported size of the existing snapshots plus the next one.
    snapshots_to_be: Cell<u64>,
    /// Space used by or available to log and snapshots at the last disk check. `None` if the disk
    /// does not report free space.
    there: Cell<Option<u64>>,
    /// Free space at the last disk check.
    free: Cell<u64>,
    /// Size of the log at the last disk check.
    log_bytes: Cell<u64>,
    /// Whether writes are being rejected.
    refuses: Cell<bool>,
    /// Whether a snapshot was allowed to exceed the configured budget and usage is still above it.
    exceeds: Cell<bool>,
    /// The records that are waiting, if the log has used up its reserve.
    blocked: Cell<Option<Blocked>>,
    /// Whether a blocked log was allowed to exceed the configured budget, and may still be above it.
    log_exceeds: Cell<bool>,
    /// Time of the next disk check. `None` while a check is running.
    look_at: Cell<Option<Duration>>,
}

impl<D: Disk> DiskShare<D> {
    /// Creates a share. `disk_bytes_max` limits the whole directory; 0 means unlimited.
    pub(crate) fn new(wal: Wal<D>, disk_bytes_max: u64, segment_bytes: u64) -> Self {
        Self { wal, configured: disk_bytes_max, segment_bytes, shared: Rc::default() }
    }

    /// Returns the effective limit for the whole directory; 0 means unlimited.
    pub(crate) fn disk_bytes_max(&self) -> u64 {
        match (self.configured, self.shared.there.get()) {
            (0, there) => there.unwrap_or(0),
            (configured, there) => configured.min(there.unwrap_or(configured)),
        }
    }

    /// Returns whether the disk has less space than the configured budget.
    pub(crate) fn is_short(&self) -> bool {
        let there = self.shared.there.get();
        there.is_some_and(|there| self.configured == 0 || there < self.configured)
    }

    /// Returns whether the disk has almost no free space. The log alone cannot cause this, because
    /// it leaves room for the next snapshot.
    pub(crate) fn is_taken(&self) -> bool {
        self.is_short() && self.shared.free.get() < small_files_bytes(self.segment_bytes)
    }

    /// Returns whether less than half a segment is free. A store may need that to record deletes.
    pub(crate) fn is_nearly_taken(&self) -> bool {
        self.is_short() && self.shared.free.get() < self.segment_bytes / 2
    }

    /// Returns the limit for log and snapshots, or `None` if no limit is known.
    fn bytes_max(&self) -> Option<u64> {
        let configured = bytes_max(self.configured, self.segment_bytes);
        configured.into_iter().chain(self.shared.there.get()).min()
    }

    /// Queries the disk's free space, of which this core gets one of `parts` equal shares. Keeps
    /// the previous values if the disk does not report it.
    pub(crate) async fn look(&self, store: &SnapshotStore<D>, parts: u16) {
        let used = || self.wal.disk_bytes() + store.disk_bytes();
        let before = used();
        match self.wal.disk().free_bytes().await {
            Ok(Some(free)) => {
                let there = before.min(used()).saturating_add(free / u64::from(parts.max(1)));
                self.note_capacity(there, store.writing_bytes());
                self.shared.free.set(free);
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "cannot determine the free disk space"),
        }
    }

    /// Records the `measured` sum of used and free space. A file system may still report new files
    /// as free, so new segments and the `writing_bytes` of snapshots never raise the capacity.
    fn note_capacity(&self, measured: u64, writing_bytes: u64) {
        let Shared { there, log_bytes, .. } = &*self.shared;
        let log = self.wal.disk_bytes();
        let new = log.saturating_sub(log_bytes.replace(log)) + writing_bytes;
        let before = there.get().unwrap_or(measured);
        there.set(Some(before.clamp(measured.saturating_sub(new), measured)));
    }

    /// Returns whether a disk check is due. If so, the caller must call [`DiskShare::looked`] after
    /// the check.
    pub(crate) fn begins_look(&self, now: Duration) -> bool {
        let known = self.shared.there.get().is_some();
        let due = known && self.shared.look_at.get().is_some_and(|at| now >= at);
        if due {
            self.shared.look_at.set(None);
        }
        due
    }

    /// Schedules the next disk check after one has finished, successfully or not.
    pub(crate) fn looked(&self, now: Duration) {
        self.shared.look_at.set(Some(now + DISK_LOOK_INTERVAL));
    }

    /// Records whether writes are being rejected, which stops the log from growing.
    pub(crate) fn note_refusing(&self, refuses: bool) {
        self.shared.refuses.set(refuses);
    }

    /// Records what is waiting for the log, if it has used up its reserve.
    pub(crate) fn note_blocked(&self, blocked: Option<Blocked>) {
        self.shared.blocked.set(blocked);
    }

    /// Returns the current upper bound for log and snapshots; 0 means unlimited. This is normally
    /// the configured budget. It is twice the budget while a snapshot or a blocked log is allowed to
    /// exceed the budget.
    pub(crate) fn most(&self) -> u64 {
        let exceeds = self.shared.exceeds.get() || self.shared.log_exceeds.get();
        if exceeds { self.configured.saturating_mul(2) } else { self.configured }
    }

    /// Returns the size that the log may have although its share of the budget is only `share`, or
    /// 0. A blocked log gets one more segment if the disk has room, because it could otherwise never
    /// shrink. It keeps the segments that it needs until it fits its share again.
    fn log_bytes_beyond_budget(&self, share: u64, snapshot_bytes: u64) -> u64 {
        let Shared { blocked, log_exceeds, there, .. } = &*self.shared;
        // On a short disk the segment takes the next snapshot's room, so votes do not justify it.
        let is_justified = |blocked| blocked == Blocked::Compaction || !self.is_short();
        let is_blocked = blocked.get().is_some_and(is_justified);
        let needed = self.wal.needed_bytes();
        let is_over = log_exceeds.get() && needed.max(self.wal.disk_bytes()) > share;
        log_exceeds.set(is_blocked || is_over);
        if !log_exceeds.get() {
            return 0;
        }
        let wanted = needed.saturating_add(if is_blocked { self.segment_bytes } else { 0 });
        let max = bytes_max(self.most(), self.segment_bytes).into_iter().chain(there.get()).min();
        wanted.min(max.unwrap_or(0).saturating_sub(snapshot_bytes))
    }

    /// Returns whether a snapshot fits on the disk but not in the configured budget, because the
    /// log holds space that only a snapshot can free.
    fn is_taken_by_log(&self, needed: u64, snapshot_bytes: u64, max: u64) -> bool {
        let least = BUDGET_SEGMENTS_MIN * self.segment_bytes;
        self.shared.refuses.get()
            && !self.is_short()
            && needed.saturating_add(snapshot_bytes) > max
            && least.saturating_add(snapshot_bytes) <= max
    }

    /// Sets the log's budget to the space left by `snapshot_bytes` of snapshots. Also holds back
    /// `next_bytes` for the next snapshot, as far as the log does not need that space.
    pub(crate) fn give_log_the_rest(&self, snapshot_bytes: u64, next_bytes: u64) {
        self.shared.snapshots_to_be.set(snapshot_bytes.saturating_add(next_bytes));
        let used = self.wal.disk_bytes().saturating_add(snapshot_bytes);
        if bytes_max(self.configured, self.segment_bytes).is_some_and(|max| used <= max) {
            self.shared.exceeds.set(false);
        }
        let Some(most) = self.bytes_max().map(|max| max.saturating_sub(snapshot_bytes)) else {
            return;
        };
        // If the disk has less space than the configured budget, the log gets no extra reserve. It
        // relies on its preallocated segments and leaves the free space to the next snapshot.
        let reserve = if self.is_short() { 0 } else { COMPACTION_RESERVE_SEGMENTS };
        let needed = self.wal.needed_bytes().saturating_add(reserve * self.segment_bytes);
        let within = most.saturating_sub(next_bytes).max(needed).min(most);
        self.wal.set_log_bytes_max(within.max(self.log_bytes_beyond_budget(most, snapshot_bytes)));
    }

    /// Returns whether snapshots may grow from `before` to `snapshot_bytes` in total. If so, the
    /// log gets the remaining space. If not, the log frees its spare space for the next attempt.
    fn grants(&self, before: u64, snapshot_bytes: u64) -> bool {
        let Some(max) = self.bytes_max() else { return true };
        // On a full disk, the log must manage with its current segments.
        let least = if self.is_short() { 0 } else { BUDGET_SEGMENTS_MIN * self.segment_bytes };
        let needed = self.wal.needed_bytes().max(least);
        let log = self.wal.disk_bytes().max(needed);
        // Manifests are written without a quota check, so usage can be slightly over the limit.
        // Such a small excess must neither lift the limit for snapshots nor block a snapshot that
        // would free log space.
        let small = small_files_bytes(self.segment_bytes);
        let (total, used) = (max.saturating_add(small), needed.saturating_add(before));
        let limit = if used > max { max.saturating_add(small / 2) } else { max };
        let is_over = used > total;
        sometimes!(disk_over_budget, is_over);
        let is_taken = self.is_taken_by_log(needed, snapshot_bytes, max);
        sometimes!(snapshot_beyond_budget, is_taken && !is_over);
        let grants = is_over || is_taken || log.saturating_add(snapshot_bytes) <= limit;
        if is_taken {
            self.shared.exceeds.set(true);
        }
        if grants {
            let next_bytes = self.shared.snapshots_to_be.get().saturating_sub(snapshot_bytes);
            self.give_log_the_rest(snapshot_bytes, next_bytes);
        } else {
            self.wal.set_log_bytes_max(max.saturating_sub(snapshot_bytes).max(needed));
        }
        grants
    }
}

/// Returns the part of a directory's budget that is available to log and snapshots.
fn bytes_max(disk_bytes_max: u64, segment_bytes: u64) -> Option<u64> {
    let small = small_files_bytes(segment_bytes);
    (disk_bytes_max > 0).then(|| disk_bytes_max.saturating_sub(small))
}

/// Returns the space set aside for small files, such as manifests, that are written without a quota
/// check.
fn small_files_bytes(segment_bytes: u64) -> u64 {
    (segment_bytes / SMALL_FILES_SEGMENT_PARTS).max(SMALL_FILES_BYTES_MIN)
}

/// Returns the budget with which to open a log, given `snapshot_bytes` of existing snapshots.
/// Without a configured budget the log gets an effectively unlimited one, which can be lowered
/// later if the disk has less space.
pub(crate) fn log_bytes_at_start(
    disk_bytes_max: u64,
    segment_bytes: u64,
    snapshot_bytes: u64,
) -> u64 {
    let least = BUDGET_SEGMENTS_MIN * segment_bytes;
    let max = bytes_max(disk_bytes_max, segment_bytes);
    max.map_or(POSITION_MAX, |max| max.saturating_sub(snapshot_bytes).max(least))
}

impl<D: Disk + 'static> DiskShare<D> {
    /// Returns the callback through which snapshots request space.
    pub(crate) fn quota(&self) -> Quota {
        let share = self.clone();
        Box::new(move |before, after| share.grants(before, after))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use coracle_wal::limits::SEGMENT_BYTES_MIN;
    use coracle_wal::mem::{MemDisk, run_to_end};
    use coracle_wal::{Options, Record, RecordView};
    use proptest::prelude::*;

    use super::*;

    const SEGMENTS: u64 = 12;

    /// Returns a log with a budget, and a function that appends one record if there is room.
    fn log_of(bytes_max: u64) -> (Wal<MemDisk>, impl FnMut()) {
        let mut options = Options::default();
        options.segment_bytes = SEGMENT_BYTES_MIN;
        options.log_bytes_max = bytes_max;
        let mut nobody = |_: RecordView<'_>| {};
        let (log, driver, _) = run_to_end(Wal::open(MemDisk::new(), options, &mut nobody)).unwrap();
        let mut driver = Box::pin(driver.run());
        (log.clone(), move || {
            log.retry_space();
            let _ = log.append(&[Record { stream: 1, kind: 1, head: &[], body: &[7; 4000] }]);
            let _ = driver.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        })
    }

    #[test]
    fn new_files_that_still_count_as_free_do_not_raise_the_capacity() {
        let (log, mut append) = log_of(POSITION_MAX);
        let (share, free) = (DiskShare::new(log.clone(), 0, SEGMENT_BYTES_MIN), 1 << 30);
        let capacity = log.disk_bytes() + free;
        share.note_capacity(capacity, 0);
        while log.disk_bytes() + free == capacity {
            append();
        }
        share.note_capacity(log.disk_bytes() + 500 + free, 500);
        assert_eq!(share.disk_bytes_max(), capacity);
        for measured in [2 * capacity, capacity / 2] {
            share.note_capacity(measured, 0);
            assert_eq!(share.disk_bytes_max(), measured);
        }
    }

    #[test]
    fn a_budget_that_was_made_smaller_does_not_keep_snapshots_from_freeing_the_log() {
        let share = |segments: u64, log: &Wal<MemDisk>| {
            DiskShare::new(log.clone(), segments * SEGMENT_BYTES_MIN, SEGMENT_BYTES_MIN)
        };
        let mut options = Options::default();
        options.segment_bytes = SEGMENT_BYTES_MIN;
        options.log_bytes_max = 4 * SEGMENT_BYTES_MIN;
        let mut nobody = |_: RecordView<'_>| {};
        let (log, _driver, _) =
            run_to_end(Wal::open(MemDisk::new(), options, &mut nobody)).unwrap();
        let (two, six) = (2 * SEGMENT_BYTES_MIN, 6 * SEGMENT_BYTES_MIN);
        assert!(share(12, &log).grants(two, six));
        assert!(!share(6, &log).grants(two, six), "it would come to be beyond");
        assert!(share(4, &log).grants(two, six), "it is already");
        let needed = log.needed_bytes().max(BUDGET_SEGMENTS_MIN * SEGMENT_BYTES_MIN);
        let full = bytes_max(12 * SEGMENT_BYTES_MIN, SEGMENT_BYTES_MIN).unwrap() - needed;
        let manifest = 4096;
        assert!(share(12, &log).grants(full + manifest, full + 2 * manifest), "there is some room");
        assert!(!share(12, &log).grants(full + manifest, full + two), "only a manifest is beyond");
        assert!(DiskShare::new(log, 0, SEGMENT_BYTES_MIN).grants(two, u64::MAX), "without bounds");
    }

    #[test]
    fn a_log_that_took_the_room_of_a_snapshot_does_not_keep_it_for_good() {
        let mut options = Options::default();
        options.segment_bytes = SEGMENT_BYTES_MIN;
        let mut nobody = |_: RecordView<'_>| {};
        let (log, driver, _) = run_to_end(Wal::open(MemDisk::new(), options, &mut nobody)).unwrap();
        let mut driver = pin!(driver.run());
        let body = vec![7; 10 << 10];
        while log.needed_bytes() < 9 * SEGMENT_BYTES_MIN {
            let _ = log.append(&[Record { stream: 1, kind: 1, head: &[], body: &body }]);
            let _ = driver.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        }
        let share = DiskShare::new(log, SEGMENTS * SEGMENT_BYTES_MIN, SEGMENT_BYTES_MIN);
        let segments = |count: u64| count * SEGMENT_BYTES_MIN;
        assert!(
            !share.grants(segments(1), segments(4)),
            "writes are taken, and give room by themselves"
        );
        share.note_refusing(true);
        assert!(share.grants(segments(1), segments(4)));
        assert!(!share.grants(segments(1), segments(11)), "no log is small enough for that");
    }

    #[test]
    fn a_blocked_log_gets_segments_beyond_the_budget_up_to_twice_its_size() {
        let budget = SEGMENTS * SEGMENT_BYTES_MIN;
        let (log, mut append) = log_of(budget);
        let share = DiskShare::new(log.clone(), budget, SEGMENT_BYTES_MIN);
        let mut fill = |blocked| {
            share.note_blocked(blocked);
            for _ in 0..1000 {
                share.give_log_the_rest(0, 0);
                append();
                assert!(log.disk_bytes() <= share.most());
            }
            log.disk_bytes()
        };
        assert!(fill(None) <= budget);
        let beyond = fill(Some(Blocked::Votes));
        assert!(beyond > budget && beyond <= 2 * budget, "{beyond}");
        assert_eq!(fill(None), beyond, "a log that is not blocked gets no more");
    }

    #[test]
    fn on_a_short_disk_only_compaction_gets_the_room_of_the_next_snapshot() {
        let (capacity, next_snapshot) = (SEGMENTS * SEGMENT_BYTES_MIN, 4 * SEGMENT_BYTES_MIN);
        let (log, mut append) = log_of(capacity);
        let share = DiskShare::new(log.clone(), 0, SEGMENT_BYTES_MIN);
        share.shared.there.set(Some(capacity));
        let mut fill = |blocked| {
            share.note_blocked(blocked);
            for _ in 0..1000 {
                share.give_log_the_rest(0, next_snapshot);
                append();
            }
            log.disk_bytes()
        };
        assert!(fill(Some(Blocked::Votes)) <= capacity - next_snapshot);
        let size = fill(Some(Blocked::Compaction));
        assert!(size > capacity - next_snapshot && size <= capacity, "{size}");
    }

    proptest! {
        /// Runs appends, background work, trims, and snapshot growth and deletion in any order.
        #[test]
        fn log_and_snapshots_are_never_beyond_the_budget(
            steps in prop::collection::vec((0..10u8, 0..40u64), 1..400)
        ) {
            let max = SEGMENTS * SEGMENT_BYTES_MIN;
            let mut options = Options::default();
            options.segment_bytes = SEGMENT_BYTES_MIN;
            options.log_bytes_max = max;
            let disk = MemDisk::new();
            let mut nobody = |_: RecordView<'_>| {};
            let (wal, driver, _) = run_to_end(Wal::open(disk.clone(), options, &mut nobody)).unwrap();
            let mut driver = pin!(driver.run());
            let mut work = || {
                let _ = driver.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            };
            let share = DiskShare::new(wal.clone(), max, SEGMENT_BYTES_MIN);
            let quota = share.quota();
            let mut snapshots = 0;
            for (kind, number) in steps {
                let bytes = number << 10;
                match kind {
                    0..=4 => {
                        let body = vec![7; 10 << 10];
                        let record = Record { stream: 1, kind: 1, head: &[], body: &body };
                        let _ = wal.append(&[record]); // may fail for lack of space
                    }
                    5 if number < 20 => work(),
                    6 if number < 10 => wal.trim(wal.durable()),
                    7 | 8 if quota(snapshots, snapshots + bytes) => snapshots += bytes,
                    9 if number < 4 => snapshots /= 2,
                    _ => share.give_log_the_rest(snapshots, bytes),
                }
                let log = wal.disk_bytes();
                prop_assert!(log + snapshots <= max, "log {log}, snapshots {snapshots}");
            }
            // The log can write everything that it has accepted.
            (0..100).for_each(|_| work());
            prop_assert!(wal.disk_bytes() + snapshots <= max);
            prop_assert_eq!(wal.backlog_bytes(), 0);
        }
    }
}
