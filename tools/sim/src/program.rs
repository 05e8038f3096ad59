//! Simulates an embedding application whose state machine has a bug that is later fixed.
//!
//! A flawed machine panics at certain entries, or rejects every snapshot that it should restore.
//! All nodes with the flaw panic at the same entries, whenever they apply them, while other nodes
//! apply those entries normally. Operators keep restarting the replicas that have halted, or were
//! suspended at their start. After the fix, all replicas must participate again with their data.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::rc::Rc;

use bytes::BytesMut;
use coracle_base::NodeId;
use coracle_shard::{Apply, ApplyRun, Restore, SnapshotError, StateMachine};
use serde::{Deserialize, Serialize};

use super::forward::forward;

/// The reason that a flawed machine gives for rejecting a snapshot.
pub(super) const REFUSAL: &str = "the program has a flaw";

/// A bug in a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Flaw {
    /// State machines reject a snapshot after reading all of it.
    Refuses,
    /// State machines panic at entries whose index is a multiple of this number.
    Panics(u64),
}

/// The flaw of each node that runs a flawed program. Clones share the same state.
#[derive(Clone, Default)]
pub struct Programs(Rc<RefCell<BTreeMap<NodeId, Flaw>>>);

impl Programs {
    /// Sets a node's flaw, or fixes its program with `None`.
    pub fn set(&self, node: NodeId, flaw: Option<Flaw>) {
        let mut flaws = self.0.borrow_mut();
        match flaw {
            Some(flaw) => drop(flaws.insert(node, flaw)),
            None => drop(flaws.remove(&node)),
        }
    }

    pub(super) fn flaw(&self, node: NodeId) -> Option<Flaw> {
        self.0.borrow().get(&node).copied()
    }

    /// Wraps `inner` so that it has the current flaw of `node`.
    #[must_use]
    pub fn machine(&self, node: NodeId, inner: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
        Box::new(Programmed { programs: self.clone(), node, inner })
    }
}

/// Passes consecutive committed entries to [`StateMachine::apply`], one by one.
pub(super) fn apply_each(
    machine: &mut impl StateMachine,
    run: &mut ApplyRun<'_>,
    scratch: &mut BytesMut,
) {
    let (shard, term) = (run.shard(), run.term());
    while let Some((index, payload)) = run.next() {
        machine.apply(Apply { shard, index, term, payload: &run.share(payload) }, scratch);
        scratch.clear();
    }
}

struct Programmed {
    programs: Programs,
    node: NodeId,
    inner: Box<dyn StateMachine>,
}

impl StateMachine for Programmed {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        if let Some(Flaw::Panics(every)) = self.programs.flaw(self.node)
            && entry.index.0.is_multiple_of(every)
        {
            reply.extend_from_slice(b"half an answer");
            resume_unwind(Box::new("a flaw of the program")); // skips the panic hook
        }
        self.inner.apply(entry, reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        match self.programs.flaw(self.node) {
            Some(Flaw::Panics(_)) => apply_each(self, run, scratch),
            _ => self.inner.apply_run(run, scratch),
        }
    }

    forward!(inner: query, read, frees_space, memory_bytes, memory_growth, snapshot, hook);
    forward!(inner: schema, migrate, serve_upgrade, serve_outcomes, digest);

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let ends = matches!(part, Restore::End);
        self.inner.restore(part)?;
        match self.programs.flaw(self.node) {
            Some(Flaw::Refuses) if ends => Err(SnapshotError::Damaged(REFUSAL.to_owned())),
            _ => Ok(()),
        }
    }
}
