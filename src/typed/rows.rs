//! [`Rows`]: the ordered bytes under a machine's tables, in memory or in the store.

use coracle_shard::machine::outcome::Recorder;
use coracle_tables::row_map::Order;

/// The rows of one shard. If they cannot be read, they seem absent, and the replica stops before
/// any result is used.
pub(crate) trait Rows {
    /// Appends the value of `key` to `value`. Returns false if there is none.
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool;

    /// Returns the rows at or after `start`, and before `end`.
    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_>;

    /// Sets or removes a row. The caller has checked the limits.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>);

    /// Sets or removes a row of a committed outcome, which nothing undoes. [`Rows::end_command`] follows.
    fn set_committed(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.set(key, value);
    }

    /// Ends a command that may have set rows, and undoes that unless the command `has_succeeded`.
    fn end_command(&mut self, has_succeeded: bool);

    /// Returns the recorder of the command's outcome, if these are the rows of a lookahead.
    fn recorder(&self) -> Option<&Recorder> {
        None
    }
}

/// Lends one key and its value at a time.
pub(crate) trait Scan {
    fn next(&mut self) -> Option<(&[u8], &[u8])>;

    /// Moves past the rows that an overlay has removed in front of the next one, and returns their number.
    fn skip_removed(&mut self) -> usize {
        0
    }
}

/// Returns the first row of a scan.
pub(super) fn first_row(
    rows: &dyn Rows,
    start: &[u8],
    end: &[u8],
    order: Order,
) -> Option<(Vec<u8>, Vec<u8>)> {
    rows.scan(start, end, order).next().map(|(key, value)| (key.to_vec(), value.to_vec()))
}

/// Turns `prefix`, which has a byte below 255, into the first key after all that start with it.
pub(super) fn move_past(prefix: &mut Vec<u8>) {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX).unwrap_or(0);
    prefix.truncate(last + 1);
    prefix[last] += 1;
}

/// Like [`move_past`], with a copy.
pub(super) fn past(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    move_past(&mut end);
    end
}
