//! [`Prefetch`]: collects the rows that commands are going to read.

use std::borrow::Borrow;

use coracle_codec::key::{Encode, Key};

use super::release::Layout;
use super::scratch::Scratch;
use super::tables::Table;
use crate::limits::ROW_KEY_BYTES_MAX;

/// Takes the keys of the rows that a command will read. See
/// [`Machine::prefetch`](crate::Machine::prefetch).
#[non_exhaustive]
pub struct Prefetch<'a> {
    pub(crate) layout: &'a Layout,
    pub(crate) add: &'a mut dyn FnMut(&[u8]),
}

impl Prefetch<'_> {
    /// Asks for the row of `key`, which need not exist.
    pub fn row<K, Q, V>(&mut self, table: Table<K, V>, key: &Q)
    where
        K: Key + Borrow<Q>,
        Q: Encode + ?Sized,
    {
        let mut scratch = Scratch::take();
        let [row, _] = scratch.buffers();
        table.put_prefix(row);
        self.layout.redirect(row);
        key.encode(row);
        if row.len() <= ROW_KEY_BYTES_MAX {
            (self.add)(row);
        }
    }
}

coracle_base::opaque_debug!(Prefetch<'_>);
