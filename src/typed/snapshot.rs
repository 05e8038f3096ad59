//! Snapshots of a typed state that leave the core to its other shards.
//!
//! ```text
//! encoding    on the core, in steps; the shard's entries and queries wait
//! checking    on another thread, which decodes, hashes and drops a copy; the shard serves again
//! writing     on the core, a chunk at a time
//! ```
//!
//! A state that is encoded in one step is also checked at once.
//!
//! No code of the application sees the state between two steps, because its `Serialize` may hold a
//! lock or a borrow of a part of it. A call that cannot wait completes the encoding first.

#[cfg(test)]
mod tests;

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::mem::replace;
use std::ops::{Deref, DerefMut};
use std::rc::{Rc, Weak};
use std::task::Poll;
use std::time::Duration;

use coracle_base::panics::contain_panic;
use coracle_codec::format;
use coracle_codec::format::{Checked, Encoding, NoStack, Stepped, Unchecked};
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::versions;
use coracle_shard::{BufferedSnapshot, SnapshotError, SnapshotStream, memory};
use futures_channel::oneshot;

use super::machine::Machine;
use super::release::{FitFields, field_hasher};
use super::replay::Choices;

/// How often a core looks for the result of a check. It is short compared to storing a snapshot.
const CHECK_POLL_INTERVAL: Duration = Duration::from_millis(2);

type Job = Box<dyn FnOnce() + Send>;

/// A state that a snapshot or a digest may be encoding.
#[derive(Default)]
pub(super) struct Shared<M> {
    /// Only an unfinished encoding has a second reference.
    state: Rc<M>,
    snapshot: Weak<RefCell<Stage>>,
    digest: RefCell<Option<Box<Stepped<Option<u64>>>>>,
    /// The size that the state reported before its last encoding, and whether a part of it is unknown.
    size: (u64, bool),
    /// Set if a check has failed on another thread, where `Deserialize` may lack thread-local data.
    needs_core: Rc<Cell<bool>>,
}

impl<M: Machine> Deref for Shared<M> {
    type Target = M;

    #[inline]
    fn deref(&self) -> &M {
        if self.is_encoding() {
            self.complete_encoding();
        }
        &self.state
    }
}

impl<M: Machine> DerefMut for Shared<M> {
    #[inline]
    fn deref_mut(&mut self) -> &mut M {
        if self.is_encoding() {
            self.complete_encoding();
        }
        Rc::get_mut(&mut self.state).expect("a complete encoding has released the state")
    }
}

impl<M: Machine> Shared<M> {
    /// Abandons the digest in progress, and the snapshot if it still needs the state.
    pub fn cancel_encoding(&self) {
        self.digest.take();
        if let Some(stage) = self.snapshot.upgrade().filter(|_| self.is_encoding()) {
            *stage.borrow_mut() = Stage::Interrupted;
        }
    }

    pub fn memory_bytes(&self, choices: Choices) -> u64 {
        match self.size {
            _ if !self.is_encoding() => choices.memory_bytes(&*self.state),
            (bytes, false) => bytes,
            (bytes, true) => bytes + memory::unknown_size(),
        }
    }

    /// Returns the state for a new encoding, during which it cannot be asked for its size.
    fn lend(&mut self, choices: Choices) -> Rc<M> {
        self.complete_encoding();
        self.size = memory::measure(|| choices.memory_bytes(&*self.state));
        self.state.clone()
    }

    /// Does a step of the state's digest, and returns that after the last.
    pub fn step_digest(&mut self, choices: Choices) -> Poll<Option<u64>> {
        let hash = field_hasher::<M>();
        let current = self.digest.take().or_else(|| {
            let state = choices.snapshots_in_steps().then(|| self.lend(choices))?;
            Stepped::new(move || hash(&state)).map(Box::new)
        });
        let Some(mut digest) = current else { return Poll::Ready(hash(self)) };
        if digest.step() {
            self.digest.replace(Some(digest));
            return Poll::Pending;
        }
        Poll::Ready(digest.finish().flatten())
    }

    /// Encodes and checks a snapshot before it returns.
    pub fn snapshot_at_once(
        &self,
        fit: Option<FitFields>,
    ) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(accept::<M>(fitted(format::encode_state::<M>(self), fit))?))
    }

    /// Does the first step of a snapshot. `spawn` runs a job on another thread.
    pub fn snapshot_in_steps(
        &mut self,
        choices: Choices,
        fit: Option<FitFields>,
        spawn: impl Fn(Job) + 'static,
    ) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        if self.needs_core.get() {
            return self.snapshot_at_once(fit);
        }
        let state = self.lend(choices);
        let version = versions::in_effect();
        let mut encoding = Encoding::new(state).map_err(abandon::<M>)?;
        if let Some(encoded) = encoding.step() {
            let checked = encoded.and_then(|encoded| encoded.check::<M>()?);
            return Ok(Box::new(accept::<M>(fitted(checked, fit))?));
        }
        let stage = Rc::new(RefCell::new(Stage::Encoding(encoding)));
        self.snapshot = Rc::downgrade(&stage);
        let (spawn, needs_core) = (Box::new(spawn), self.needs_core.clone());
        Ok(Box::new(Stream::<M> { stage, spawn, needs_core, version, fit, machine: PhantomData }))
    }

    #[inline]
    pub fn is_encoding(&self) -> bool {
        Rc::strong_count(&self.state) > 1
    }

    #[cold]
    fn complete_encoding(&self) {
        self.digest.borrow_mut().iter_mut().for_each(|digest| digest.complete());
        let Some(stage) = self.snapshot.upgrade() else { return };
        let mut stage = stage.borrow_mut();
        while matches!(*stage, Stage::Encoding(_)) {
            if let Stage::Encoding(encoding) = replace(&mut *stage, Stage::Interrupted) {
                *stage = Stage::after_step(encoding);
            }
        }
    }
}

enum Stage {
    Encoding(Encoding),
    Encoded(Result<Unchecked, String>),
    Checking(oneshot::Receiver<Result<Checked, NoStack>>),
    Writing(BufferedSnapshot),
    /// A restore, an error or a panic has ended the snapshot.
    Interrupted,
}

impl Stage {
    fn after_step(mut encoding: Encoding) -> Self {
        match encoding.step() {
            Some(encoded) => Self::Encoded(encoded),
            None => Self::Encoding(encoding),
        }
    }
}

struct Stream<M> {
    stage: Rc<RefCell<Stage>>,
    spawn: Box<dyn Fn(Job)>,
    needs_core: Rc<Cell<bool>>,
    /// The version in effect at the snapshot's index.
    version: u32,
    fit: Option<FitFields>,
    machine: PhantomData<M>,
}

impl<M: Machine> Stream<M> {
    /// The copy never leaves the thread that decodes it, so `M` need not be `Send`.
    fn start_check(&self, encoded: Unchecked) -> Stage {
        let (version, (sender, result)) = (self.version, oneshot::channel());
        let fit = self.fit.clone();
        let check = move || Ok(fitted(encoded.check::<M>()?, fit));
        (self.spawn)(Box::new(move || {
            let checked = versions::with_version(version, || contain_panic(check))
                .unwrap_or_else(|text| Ok(Err(format!("its decoded copy panicked: {text}"))));
            let _ = sender.send(checked);
        }));
        Stage::Checking(result)
    }
}

impl<M: Machine> SnapshotStream for Stream<M> {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let (mut stage, mut has_more) = (self.stage.borrow_mut(), true);
        *stage = match replace(&mut *stage, Stage::Interrupted) {
            Stage::Encoding(encoding) => Stage::after_step(encoding),
            Stage::Encoded(encoded) => self.start_check(encoded.map_err(abandon::<M>)?),
            Stage::Checking(mut result) => match result.try_recv() {
                Ok(Some(checked)) => {
                    let checked = checked.map_err(|no_stack| abandon::<M>(no_stack.into()))?;
                    self.needs_core.set(checked.is_err());
                    Stage::Writing(accept::<M>(checked)?)
                }
                Ok(None) => {
                    chunk.request_pause(CHECK_POLL_INTERVAL);
                    Stage::Checking(result)
                }
                Err(_) => return Err(abandon::<M>("its check did not run".into())),
            },
            Stage::Writing(mut bytes) => {
                has_more = bytes.fill(chunk)?;
                Stage::Writing(bytes)
            }
            Stage::Interrupted => return Err(abandon::<M>("its encoding was interrupted".into())),
        };
        Ok(has_more)
    }

    fn is_behind(&self) -> bool {
        // A call may complete the encoding between two fills. The core resumes the waiting entries
        // only after a fill that began behind, so this has to stay true until then.
        matches!(*self.stage.borrow(), Stage::Encoding(_) | Stage::Encoded(_))
    }

    fn holds_queries(&self) -> bool {
        self.is_behind()
    }
}

fn fitted(checked: Checked, fit: Option<FitFields>) -> Checked {
    let mut bytes = checked?;
    fit.map_or(Ok(()), |fit| fit(&mut bytes)).map(|()| bytes)
}

/// Returns the stream of an encoding that has passed its check.
fn accept<M>(checked: Checked) -> Result<BufferedSnapshot, SnapshotError> {
    checked.map(BufferedSnapshot::new).map_err(abandon::<M>)
}

fn abandon<M>(reason: String) -> SnapshotError {
    SnapshotError::Abandoned(format!("`{}` cannot be saved: {reason}", type_name::<M>()))
}
