//! [`Rows`]: the ordered bytes under a machine's tables, in memory or in the store.

use super::format;
use crate::digests::Digest;
pub(super) use crate::row_map::Order;

/// The rows of one shard. If they cannot be read, they seem absent, and the replica stops before
/// any result is used.
pub(crate) trait Rows {
    /// Appends the value of `key` to `value`. Returns false if there is none.
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool;

    /// Returns the rows at or after `start`, and before `end`.
    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_>;

    /// Sets or removes a row. The caller has checked the limits.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>);

    /// Ends a command that may have set rows, and undoes that unless the command `has_succeeded`.
    fn end_command(&mut self, has_succeeded: bool);
}

/// Lends one key and its value at a time.
pub(crate) trait Scan {
    fn next(&mut self) -> Option<(&[u8], &[u8])>;
}

/// Adds a row to the digest of a state. Equal values may have different encodings.
pub(crate) fn add_row(digest: Digest, key: &[u8], value: &[u8]) -> Digest {
    digest.and(key).and(u64::from(format::digest_stored(value)).to_le_bytes())
}
