//! [`Pace`] limits the bulk I/O that a core has in flight, so that log writes are not delayed.
//!
//! A disk works through its queue at its own speed, so a small write queued after 16 MiB of reads
//! waits for all of them. Bulk transfers therefore wait here, in arrival order, instead of in the
//! device's queue:
//!
//! | log state | bulk in flight |
//! |---|---|
//! | a durable write is in flight or has just completed | up to [`BULK_BESIDE_LOG_BYTES_MAX`], or a single larger transfer |
//! | the same, on a disk whose last large transfer was [quick](QUICK_TRANSFER) | larger transfers, up to [`LARGE_BESIDE_LOG_BYTES_MAX`] |
//! | idle, as during recovery or without commits | unlimited |
//!
//! A transfer is **bulk** if it is larger than [`FILL_BYTES`], such as a snapshot chunk or an old
//! part of the log. The log's own reads and writes are smaller and start immediately, since the log
//! cannot proceed without space in a prepared segment.
//!
//! No transfer waits forever. A transfer waits only while another is in flight, and each completion
//! starts the next. This must not depend on any future being polled, because a log reader may leave
//! its read-ahead unpolled indefinitely. The ring therefore owns the waiting operations, just as it
//! owns those in flight.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use coracle_wal::limits::{FILL_BYTES, READ_BYTES_MAX};

use super::operation::OperationKind;

/// Usual limit on the bulk I/O in flight per core while the log is writing. Two 1 MiB transfers keep
/// the disk busy while one of them is being processed. More would only lengthen the queue ahead of
/// log writes.
pub(super) const BULK_BESIDE_LOG_BYTES_MAX: usize = 2 * READ_BYTES_MAX;

/// The same for larger transfers on a quick disk, which would otherwise be idle until a busy core
/// starts the next one. It fits two reads of a reader that catches up.
const LARGE_BESIDE_LOG_BYTES_MAX: usize = 8 << 20;

/// Longest time that such a transfer takes on a quick disk, including its wait behind another.
const QUICK_TRANSFER: Duration = Duration::from_millis(30);

/// Time after its last write during which the log still counts as active, since commits come in
/// bursts.
const LOG_AT_REST_AFTER: Duration = Duration::from_millis(20);

/// Pacing state; see the module documentation. Operations are identified by their slots.
#[derive(Debug, Default)]
pub(super) struct Pace {
    log_writes: usize,
    /// When the last durable write ended.
    log_wrote_at: Option<Instant>,
    bulk_bytes: usize,
    /// When each large transfer in flight started. They are assumed to end in this order.
    large_since: VecDeque<Instant>,
    /// Whether the last large transfer was quick.
    is_quick: bool,
    /// The slot and the size in bytes of each waiting bulk transfer, in arrival order.
    line: VecDeque<(u32, usize)>,
}

/// Returns the operation's size if it is a bulk transfer.
fn bulk(kind: OperationKind) -> Option<usize> {
    match kind {
        OperationKind::Transfer(bytes) if bytes > FILL_BYTES => Some(bytes),
        _ => None,
    }
}

fn is_large(bytes: usize) -> bool {
    bytes > BULK_BESIDE_LOG_BYTES_MAX
}

impl Pace {
    /// Requests to start an operation. Returns false if it must wait until [`Pace::next`] returns
    /// its slot.
    pub(super) fn begin(&mut self, slot: u32, kind: OperationKind, now: Instant) -> bool {
        if kind == OperationKind::Log {
            self.log_writes += 1;
        }
        let Some(bytes) = bulk(kind) else { return true };
        if self.line.is_empty() && self.admits(bytes, now) {
            self.start(bytes, now);
            return true;
        }
        self.line.push_back((slot, bytes));
        false
    }

    /// Records that a started operation has completed.
    pub(super) fn end(&mut self, kind: OperationKind, now: Instant) {
        if kind == OperationKind::Log {
            self.log_writes -= 1;
            self.log_wrote_at = Some(now);
        }
        let Some(bytes) = bulk(kind) else { return };
        self.bulk_bytes -= bytes;
        if is_large(bytes)
            && let Some(since) = self.large_since.pop_front()
        {
            self.is_quick = now.saturating_duration_since(since) <= QUICK_TRANSFER;
        }
    }

    /// Returns the next waiting operation, if it may start now.
    pub(super) fn next(&mut self, now: Instant) -> Option<u32> {
        let (slot, bytes) = *self.line.front()?;
        if !self.admits(bytes, now) {
            return None;
        }
        self.line.pop_front();
        self.start(bytes, now);
        Some(slot)
    }

    /// Returns true if any operation is waiting.
    pub(super) fn has_line(&self) -> bool {
        !self.line.is_empty()
    }

    fn start(&mut self, bytes: usize, now: Instant) {
        self.bulk_bytes += bytes;
        self.large_since.extend(is_large(bytes).then_some(now));
    }

    fn admits(&self, bytes: usize, now: Instant) -> bool {
        let just_now = |at: Instant| now.saturating_duration_since(at) < LOG_AT_REST_AFTER;
        let log_writes = self.log_writes > 0 || self.log_wrote_at.is_some_and(just_now);
        let limit = match self.is_quick && is_large(bytes) {
            true => LARGE_BESIDE_LOG_BYTES_MAX,
            false => BULK_BESIDE_LOG_BYTES_MAX,
        };
        !log_writes || self.bulk_bytes == 0 || self.bulk_bytes + bytes <= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: OperationKind = OperationKind::Transfer(READ_BYTES_MAX);

    #[test]
    fn beside_the_log_only_so_much_is_in_flight_in_the_order_of_its_coming() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert!(pace.begin(0, OperationKind::Log, now));
        assert!(pace.begin(1, CHUNK, now) && pace.begin(2, CHUNK, now));
        assert!(!pace.begin(3, CHUNK, now) && !pace.begin(4, CHUNK, now));
        assert_eq!(pace.next(now), None);
        pace.end(CHUNK, now);
        assert!(!pace.begin(5, CHUNK, now), "others came before");
        assert_eq!((pace.next(now), pace.next(now)), (Some(3), None));
        pace.end(CHUNK, now);
        pace.end(CHUNK, now);
        assert_eq!((pace.next(now), pace.next(now), pace.next(now)), (Some(4), Some(5), None));
        assert!(!pace.has_line());
    }

    #[test]
    fn what_is_too_large_goes_alone_and_what_is_small_goes_at_once() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        let large = OperationKind::Transfer(10 * BULK_BESIDE_LOG_BYTES_MAX);
        assert!(pace.begin(0, OperationKind::Log, now));
        assert!(pace.begin(1, large, now) && !pace.begin(2, large, now));
        assert!(
            pace.begin(3, OperationKind::Transfer(FILL_BYTES), now)
                && pace.begin(4, OperationKind::Other, now)
        );
        pace.end(OperationKind::Transfer(FILL_BYTES), now);
        pace.end(OperationKind::Other, now);
        assert_eq!(pace.next(now), None);
        pace.end(large, now);
        assert_eq!(pace.next(now), Some(2));
    }

    #[test]
    fn two_large_transfers_run_together_only_while_the_disk_is_quick() {
        let (mut pace, mut now) = (Pace::default(), Instant::now());
        let large = OperationKind::Transfer(LARGE_BESIDE_LOG_BYTES_MAX / 2);
        assert!(pace.begin(0, OperationKind::Log, now) && pace.begin(1, large, now));
        assert!((2..9).all(|slot| !pace.begin(slot, large, now)));
        let (quick, slow) = (QUICK_TRANSFER / 2, 2 * QUICK_TRANSFER);
        for (took, started) in [(slow, 1), (quick, 2), (quick, 1), (slow, 0), (Duration::ZERO, 1)] {
            now += took;
            pace.end(large, now);
            assert_eq!(std::iter::from_fn(|| pace.next(now)).count(), started);
        }
    }

    #[test]
    fn a_log_at_rest_holds_nothing_back() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert!((0..20).all(|slot| pace.begin(slot, CHUNK, now)));
        assert!(pace.begin(20, OperationKind::Log, now));
        pace.end(OperationKind::Log, now);
        assert!(!pace.begin(21, CHUNK, now), "it wrote just now");
        assert_eq!(pace.next(now), None);
        assert_eq!(pace.next(now + LOG_AT_REST_AFTER), Some(21));
        assert!(pace.begin(22, CHUNK, now + LOG_AT_REST_AFTER));
    }
}
