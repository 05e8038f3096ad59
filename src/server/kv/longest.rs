//! How long the values of a core may be: what a read may answer is reserved before it is known.
//!
//! A reply of any length would hold up pipelines whose values are all short, for only few of those fit the memory for
//! replies. So the longest value that a core's shards have had since its start counts, and what its clients have asked
//! to write. The state machines of a core run on its thread, as its connections do.

use std::cell::Cell;

use crate::server::limits::LONG_VALUE_BYTES_MAX;

/// Values up to this length are not worth a look.
pub(super) const SHORT_BYTES_MAX: usize = 1024;

thread_local! {
    static LONGEST: Cell<usize> = const { Cell::new(SHORT_BYTES_MAX) };
}

/// A value of so many bytes is there, or may be soon.
pub(in crate::server) fn note_value(bytes: usize) {
    if bytes > SHORT_BYTES_MAX {
        LONGEST.set(LONGEST.get().max(bytes).min(LONG_VALUE_BYTES_MAX));
    }
}

/// So many bytes may be added to a value, up to `bytes_max` in all.
pub(in crate::server) fn note_growth(bytes: usize, bytes_max: usize) {
    note_value(LONGEST.get().saturating_add(bytes).min(bytes_max));
}

/// No value of this core is longer.
pub(in crate::server) fn longest_value() -> usize {
    LONGEST.get()
}
