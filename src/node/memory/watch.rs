//! Counts the memory that no state machine reports towards a node's default limit.
//!
//! A machine need not report its size, and the process also holds buffers, fragments and the data of its
//! program. A thread therefore compares the resident memory of the process with what it may use. If less
//! is left there than below the node's limit, it raises the node's usage by the difference.
//!
//! Memory that a machine does not report counts three times, because a snapshot makes two copies of it.

use std::sync::Weak;
use std::time::{Duration, Instant};
use std::{io, thread};

use coracle_io::tuning::release_freed_memory;
use coracle_shard::{MemoryLimit, memory};

use super::budgets::Budgets;
use super::kib_field;
use crate::node::data_dir::DataDir;

const COPIES: u64 = memory::SNAPSHOT_COPIES;

/// The process leaves one of this many parts to the kernel, and to writes in flight.
const SPARE_PARTS: u64 = 8;

/// The fastest growth that the thread expects. It measures again before that could use up the room.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;

/// The shortest and the longest pause between two measurements.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The pause while the node is full, and so hardly grows.
const FULL_PAUSE: Duration = Duration::from_millis(100);

/// The shortest time between two attempts to return freed memory, and the same relative to the time that
/// the last one took. Each locks the heaps.
const RELEASE_PAUSE_MIN: Duration = Duration::from_secs(1);
const RELEASE_PAUSE_FACTOR: u32 = 10;

/// A node's part of the memory of its process.
#[derive(Clone, Copy, Debug)]
struct Share {
    /// The nodes in the process, each of which counts an equal part of its memory.
    nodes: u64,
    available_bytes: u64,
    limit_bytes: u64,
    /// The budgets of the log and the store.
    buffer_bytes: u64,
    /// The resident memory of the process before the node started. No machine of the node holds it.
    earlier_bytes: u64,
}

impl Share {
    /// Returns the memory that the node's machines may hold without reporting it.
    fn hidden(self, resident: u64, reported: u64) -> u64 {
        let added = resident.saturating_sub(self.earlier_bytes) / self.nodes;
        // Nothing says how full the buffers are.
        added.saturating_sub(reported).saturating_sub(self.buffer_bytes / 2)
    }

    /// Returns the usage that leaves the node as much room below its limit as the process has.
    fn usage(self, resident: u64, hidden: Hidden) -> u64 {
        let missing_copies = (COPIES * hidden.state).saturating_sub(hidden.copies);
        let needed = resident / self.nodes + missing_copies;
        let ceiling = self.available_bytes - self.available_bytes / SPARE_PARTS;
        (needed + self.limit_bytes).saturating_sub(ceiling)
    }
}

/// The memory that no machine reports.
#[derive(Clone, Copy, Debug, Default)]
struct Hidden {
    state: u64,
    /// The part that a snapshot in progress holds.
    copies: u64,
}

impl Hidden {
    /// Divides `bytes`. During a snapshot, growth is taken for its copies, as far as those explain it.
    fn next(self, bytes: u64, is_taking_snapshot: bool) -> Self {
        let state =
            if is_taking_snapshot { self.state.clamp(bytes / (1 + COPIES), bytes) } else { bytes };
        Self { state, copies: bytes - state }
    }
}

/// Returns the limit in `budgets` for one of the `nodes` in this process, each of which may use
/// `available_bytes`. If the system reports the memory of a process, a thread measures it for as long as the
/// node has its `data_dir` open.
pub(super) fn start(
    budgets: &Budgets,
    available_bytes: u64,
    nodes: u64,
    data_dir: Weak<DataDir>,
) -> io::Result<MemoryLimit> {
    let (limit_bytes, buffer_bytes) = (budgets.state_bytes, budgets.buffer_bytes);
    let Some(earlier_bytes) = resident_bytes() else { return Ok(MemoryLimit::new(limit_bytes)) };
    let share = Share { nodes, available_bytes, limit_bytes, buffer_bytes, earlier_bytes };
    let limit = memory::derived_limit(limit_bytes);
    let watched = limit.clone();
    let thread = thread::Builder::new().name("memory-watch".to_owned());
    thread.spawn(move || run(&watched, share, &data_dir))?;
    Ok(limit)
}

/// Measures until the node has stopped, or the program sets a limit of its own.
fn run(limit: &MemoryLimit, share: Share, data_dir: &Weak<DataDir>) {
    let mut next_release = Instant::now();
    let mut hidden = Hidden::default();
    while data_dir.strong_count() > 0 && memory::is_derived(limit) {
        if let Some(resident) = resident_bytes() {
            if memory::has_unknown_size(limit) {
                let bytes = share.hidden(resident, memory::reported_bytes(limit));
                hidden = hidden.next(bytes, memory::is_taking_snapshot());
            }
            let usage = share.usage(resident, hidden);
            memory::set_measured_bytes(limit, usage);
            // The allocator keeps freed memory, so deletes alone would not end the refusals.
            let now = Instant::now();
            if usage >= share.limit_bytes && now >= next_release {
                release_freed_memory();
                next_release = now + RELEASE_PAUSE_MIN.max(RELEASE_PAUSE_FACTOR * now.elapsed());
                continue;
            }
        }
        let pause = match share.limit_bytes.saturating_sub(limit.used_bytes()) {
            0 => FULL_PAUSE,
            room => Duration::from_millis(room / GROWTH_BYTES_PER_MS).clamp(PAUSE_MIN, PAUSE_MAX),
        };
        thread::sleep(pause);
    }
}

/// Returns the resident memory of the process without the pages of files, which the kernel can drop.
fn resident_bytes() -> Option<u64> {
    kib_field(&std::fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: Share = Share {
        nodes: 1,
        available_bytes: 800,
        limit_bytes: 400,
        buffer_bytes: 40,
        earlier_bytes: 80,
    };

    #[test]
    fn a_node_is_full_when_its_process_nearly_is() {
        let none = Hidden::default();
        assert_eq!([200, 500, 700].map(|resident| ALONE.usage(resident, none)), [0, 200, 400]);
        assert_eq!(Share { nodes: 3, ..ALONE }.usage(2100, none), 400);
    }

    #[test]
    fn memory_that_a_machine_may_hide_needs_room_for_two_copies() {
        let hidden = Hidden::default().next(ALONE.hidden(300, 0), false);
        assert_eq!(ALONE.usage(300, hidden), 400);
        // Neither the reported memory nor that from before the start is hidden.
        assert_eq!(ALONE.hidden(300, 200), 0);
    }

    #[test]
    fn the_copies_of_a_snapshot_do_not_raise_the_usage() {
        let before = Hidden::default().next(ALONE.hidden(250, 0), false);
        let during = before.next(ALONE.hidden(550, 0), true);
        assert_eq!([ALONE.usage(250, before), ALONE.usage(550, during)], [250, 250]);
    }
}
