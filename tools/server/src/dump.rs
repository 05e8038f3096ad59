//! Reads the keys and users from a server snapshot, one chunk at a time, for backups.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotError};
use coracle::{Apply, StateMachine};

use super::acl::Table;

pub use super::kv::Item;
use super::kv::Loading;
use super::machine::{Layered, layered};

/// The reader of one snapshot.
pub struct Dump(Layered<Keys>);

impl Dump {
    /// Creates a reader positioned before the first chunk.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn begin() -> Result<Self, SnapshotError> {
        let mut machine = layered(Keys(Loading::passing_on().into()));
        machine.restore(Restore::Begin).map(|()| Self(machine))
    }

    /// Reads a chunk and returns the keys that it completes, excluding expired ones.
    ///
    /// # Errors
    /// Returns an error if the snapshot is damaged or was not written by the server.
    pub fn chunk(&mut self, chunk: &Bytes) -> Result<Vec<Item>, SnapshotError> {
        self.0.restore(Restore::Chunk(chunk))?;
        Ok(self.0.machine().machine().machine().0.borrow_mut().take_passed())
    }

    /// Checks that the snapshot was complete, and returns its users as ACL file lines.
    ///
    /// # Errors
    /// Same as [`Dump::chunk`].
    pub fn end(mut self) -> Result<Vec<String>, SnapshotError> {
        self.0.restore(Restore::End)?;
        Ok(Table::decode(&self.0.content().value).map_err(SnapshotError::Damaged)?.lines())
    }
}

/// Stand-in for the key-value state machine, so that the surrounding layers consume their parts of
/// the snapshot.
struct Keys(RefCell<Loading>);

impl StateMachine for Keys {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
        unreachable!("a dump only supports restore");
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {
        unreachable!("a dump only supports restore");
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Begin => Ok(()),
            Restore::Chunk(chunk) => self.0.get_mut().chunk(chunk),
            Restore::End => self.0.get_mut().check_end().map(drop),
        }
    }
}
