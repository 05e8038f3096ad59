//! The further methods that Coracle's own durable machines offer to the engine.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, delegate};

use crate::machine::contract::Apply;
use crate::machine::durable::{
    Commit, DiskUse, DurableMachine, MachineError, StateView, StoredRows,
};
use crate::machine::feed_sync::FeedSync;
use crate::machine::gauges::Gauges;
use crate::machine::outcome;
use crate::machine::run::ApplyRun;
use crate::machine::stored_files::StoredFiles;
use crate::machine::versions::{Schema, upgrade};

/// A [`DurableMachine`] as the engine runs it. An application's machine runs inside [`Plain`].
pub trait ExtendedMachine: DurableMachine {
    /// Like [`apply`](DurableMachine::apply), for the `payload` that was just taken from `run`.
    fn apply_borrowed(
        &mut self,
        run: &ApplyRun<'_>,
        payload: &[u8],
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let (shard, term, index) = (run.shard(), run.term(), run.next_index().prev());
        self.apply(Apply { shard, index, term, payload: &run.share(payload) }, reply)
    }

    /// Takes part in the rehearsal of a switch, and in the work around it.
    fn serve_upgrade(&mut self, _: upgrade::Request<'_>) -> Result<upgrade::Answer, MachineError> {
        Ok(upgrade::Answer::Done)
    }

    /// Runs commands ahead of the commit, for a typed machine that logs outcomes.
    fn serve_outcomes(&mut self, _: outcome::Request<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    /// Returns true if the next batch would gain from calls of [`prefetch`](Self::prefetch).
    fn wants_prefetch(&self) -> bool {
        false
    }

    /// Starts to read what these commands will need. They may be invalid, or never be applied. It
    /// must not change the state, and its panics are ignored.
    fn prefetch(&self, _commands: &mut dyn Iterator<Item = &[u8]>) {}

    /// Returns true if applying, committing and querying are quick, never block and emit nothing, so
    /// that the core can do them.
    fn runs_on_core(&self) -> bool {
        false
    }

    /// Returns the time from which the leader must have [`expire`](Self::expire) called before it
    /// appends commands. It is `u64::MAX` while nothing has a deadline, and `None` if nothing can.
    fn deadline_ms(&self) -> Option<u64> {
        None
    }

    /// Makes the data expire that is due at the shard's time. It is called like `apply`.
    fn expire(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    /// Returns true if commands emit no events at present, so that a full feed need not refuse them.
    fn is_feed_paused(&self) -> bool {
        false
    }

    /// Starts to make the commit that covers `index` durable, without waiting for that. It is called
    /// again until [`durable_index`](DurableMachine::durable_index) gets there. After `false`, which is the
    /// default, [`flush`](DurableMachine::flush) is called instead.
    fn start_flush(&mut self, _index: LogIndex) -> bool {
        false
    }

    /// Returns the files that the scrub reads. Called when the machine is opened, and after each
    /// [`clear`](DurableMachine::clear).
    fn stored_files(&self) -> Option<Arc<dyn StoredFiles>> {
        None
    }

    /// Returns a reader of the reserved rows, if the machine stores the [rows of a commit](super::durable::rows_of) and has them in its
    /// views. Called when the machine is opened, and after each [`clear`](DurableMachine::clear).
    fn reserved_rows(&self) -> Option<Box<dyn StoredRows>> {
        None
    }

    /// Fails if files that this machine shares with others have become unusable. Called before each
    /// batch, and on all machines of a node after one has found damage or a full disk.
    ///
    /// # Errors
    /// The files must be opened again.
    fn check(&self) -> Result<(), MachineError> {
        Ok(())
    }
}

/// Runs a machine with the defaults of [`ExtendedMachine`].
#[derive(Debug)]
pub struct Plain<M>(pub M);

impl<M: DurableMachine> ExtendedMachine for Plain<M> {}

#[deny(clippy::missing_trait_methods, reason = "a default would replace the machine's own method")]
impl<M: DurableMachine> DurableMachine for Plain<M> {
    delegate! {
        to self.0;
        fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError>;
        fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError>;
        fn commit(&mut self, commit: &Commit) -> Result<(), MachineError>;
        fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError>;
        fn flush(&mut self) -> Result<(), MachineError>;
        fn view(&mut self) -> Result<Box<dyn StateView>, MachineError>;
        fn clear(&mut self) -> Result<(), MachineError>;
        fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError>;
        fn disk_use(&self) -> DiskUse;
        fn schema(&self) -> Schema;
        fn migrate(&mut self, version: u32) -> Result<(), MachineError>;
        fn gauges(&self, gauges: &mut Gauges);
        fn is_batch_full(&self) -> bool;
        fn stores_unflushed_commits(&self) -> bool;
        fn feed_sync(&self) -> Option<FeedSync>;
        fn durable_index(&self) -> LogIndex;
    }
}
