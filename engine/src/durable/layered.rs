//! [`Layered`]: sessions and timers around a durable state machine.

use bytes::{Bytes, BytesMut};

use super::parts::Parts;
use crate::machine::durable::{DurableMachine, MachineError};
use crate::machine::layers::Layer;
use crate::machine::layers::session::Sessions;
use crate::machine::layers::timers::Timers;
use crate::machine::versions::Schema;
use crate::{
    Apply, ApplyRun, BufferedSnapshot, Restore, SnapshotError, SnapshotStream, StateMachine,
};

/// The layers of a shard. Unlike a `Box<dyn StateMachine>`, they can move between threads and give
/// access to the machine inside.
pub(super) enum Layered {
    Bare(Inner),
    Sessions(Sessions<Inner>),
    Timers(Timers<Inner>),
    Both(Sessions<Timers<Inner>>),
}

/// Stands in for the durable machine inside the layers. Its snapshots are empty, so a snapshot of
/// the layers holds only their own state.
pub(super) struct Inner {
    /// `None` while the layers are brought up to date from the records.
    pub(super) machine: Option<Parts>,
    frees_space: fn(&[u8]) -> bool,
    /// Without a machine, the reply to give. With one, its last reply if `keeps_reply` is set.
    pub(super) reply: Vec<u8>,
    pub(super) keeps_reply: bool,
    /// The end address and the length of the payload that the machine last received.
    pub(super) received: Option<(usize, usize)>,
    /// The error of the last entry, which the layers cannot pass on.
    pub(super) error: Option<MachineError>,
}

/// Returns the supported layers of `wanted` in their fixed order, followed by [`Layer::Durable`],
/// and by [`Layer::Log`] if the shard `has_history`.
pub(super) fn stack_of(wanted: &[Layer], has_history: bool) -> Vec<Layer> {
    let find = |kind| wanted.iter().copied().find(|layer| layer.kind() == kind);
    let log = has_history.then_some(Layer::Log);
    let layers = [find(Layer::Sessions), find(Layer::Timers), Some(Layer::Durable), log];
    layers.into_iter().flatten().collect()
}

impl Layered {
    /// Creates empty layers without a machine. `stack` comes from [`stack_of`]. Sessions that
    /// were added later start with the machine version `since`.
    pub(super) fn new(stack: &[Layer], since: u32, frees_space: fn(&[u8]) -> bool) -> Self {
        fn sessions<M: StateMachine>(layer: Layer, since: u32, inner: M) -> Sessions<M> {
            if layer.is_strict() { Sessions::new(inner) } else { Sessions::since(since, inner) }
        }
        fn timers(layer: Layer, inner: Inner) -> Timers<Inner> {
            if layer.is_strict() { Timers::new(inner) } else { Timers::over_old_log(inner) }
        }
        let inner = Inner {
            machine: None,
            frees_space,
            reply: Vec::new(),
            keeps_reply: false,
            received: None,
            error: None,
        };
        match *stack.strip_suffix(&[Layer::Log]).unwrap_or(stack) {
            [outer, next, _] => Self::Both(sessions(outer, since, timers(next, inner))),
            [only, _] if only.is_sessions() => Self::Sessions(sessions(only, since, inner)),
            [only, _] => Self::Timers(timers(only, inner)),
            _ => Self::Bare(inner),
        }
    }

    pub(super) fn outer(&mut self) -> &mut dyn StateMachine {
        match self {
            Self::Bare(machine) => machine,
            Self::Sessions(machine) => machine,
            Self::Timers(machine) => machine,
            Self::Both(machine) => machine,
        }
    }

    pub(super) fn into_outer(self) -> Box<dyn StateMachine> {
        match self {
            Self::Bare(machine) => Box::new(machine),
            Self::Sessions(machine) => Box::new(machine),
            Self::Timers(machine) => Box::new(machine),
            Self::Both(machine) => Box::new(machine),
        }
    }

    pub(super) fn inner(&mut self) -> &mut Inner {
        match self {
            Self::Bare(machine) => machine,
            Self::Sessions(machine) => machine.machine_mut(),
            Self::Timers(machine) => machine.machine_mut(),
            Self::Both(machine) => machine.machine_mut().machine_mut(),
        }
    }
}

impl StateMachine for Inner {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let Some(machine) = &mut self.machine else { return reply.extend_from_slice(&self.reply) };
        self.error = machine.apply(entry, reply).err();
        self.received = Some((entry.payload.as_ptr_range().end.addr(), entry.payload.len()));
        if self.keeps_reply {
            self.reply.extend_from_slice(reply);
        }
    }

    /// Takes all entries, but applies none after an error.
    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        if let (Some(machine), None) = (&mut self.machine, &self.error) {
            self.error = machine.apply_run(run, scratch).err();
        }
        run.for_each(drop);
    }

    /// Unused: queries go to the machine directly, because the layers do not change them.
    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn frees_space(&self, payload: &Bytes) -> bool {
        (self.frees_space)(payload)
    }

    fn schema(&self) -> Schema {
        self.machine.as_ref().map(Parts::schema).unwrap_or_default()
    }

    fn memory_growth(&self, _: &Bytes) -> u64 {
        0
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(BufferedSnapshot::new(Vec::new())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Chunk(_) => Err(SnapshotError::Damaged("it has other layers".to_owned())),
            Restore::Begin | Restore::End => Ok(()),
        }
    }
}
