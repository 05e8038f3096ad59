//! An upper bound on the length of a core's values, used to reserve reply memory before a read
//! runs.
//!
//! Reserving the maximum reply size would stall pipelines of short values, because only a few such
//! reservations fit in the reply memory. The bound is instead the longest value that the core's
//! shards have held since startup or that its clients have tried to write. It is thread-local
//! because a core's state machines and connections run on the same thread.

use std::cell::Cell;

use crate::limits::LONG_VALUE_BYTES_MAX;

/// Values up to this length are not tracked.
pub(super) const SHORT_BYTES_MAX: usize = 1024;

thread_local! {
    static LONGEST: Cell<usize> = const { Cell::new(SHORT_BYTES_MAX) };
}

/// Records that a value of `bytes` bytes exists or may soon exist.
pub(crate) fn note_value(bytes: usize) {
    if bytes > SHORT_BYTES_MAX {
        LONGEST.set(LONGEST.get().max(bytes).min(LONG_VALUE_BYTES_MAX));
    }
}

/// Records that a value may grow by `bytes`, up to a total of `bytes_max`.
pub(crate) fn note_growth(bytes: usize, bytes_max: usize) {
    note_value(LONGEST.get().saturating_add(bytes).min(bytes_max));
}

/// Returns an upper bound on the length of any value on this core.
pub(crate) fn longest_value() -> usize {
    LONGEST.get()
}
