//! [`MachineState`]: what is behind an applier, with one adapter for each of the public traits.

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, delegate};

use super::{Applier, EntryFormat};
use crate::feed::limits::BATCH_BYTES_MAX;
use crate::machine::contract::{Apply, StateMachine};
use crate::machine::durable::MachineError;
use crate::machine::extended::ExtendedMachine;
use crate::machine::hook::LeaderHook;
use crate::machine::outcome;
use crate::machine::replies::RunReplies;
use crate::machine::run::ApplyRun;
use crate::machine::versions::upgrade::{Answer, Request};
use crate::machine::versions::{Schema, scope};
use crate::services::{Services, effects};

type Fallible = Result<(), MachineError>;

/// The application's state. The methods are like those of [`StateMachine`] and [`DurableMachine`].
pub trait MachineState {
    const CAN_EXPIRE: bool = false;
    const IS_LOOKAHEAD: bool = false;

    fn apply(&mut self, entry: Apply<'_>, is_answered: bool, reply: &mut BytesMut) -> Fallible;

    /// Like `apply`, for a command that has had a request id.
    #[inline]
    fn apply_with_id(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Fallible {
        self.apply(entry, true, reply)
    }

    fn apply_borrowed(&mut self, run: &ApplyRun, command: &[u8], reply: &mut BytesMut) -> Fallible;

    /// Takes any number of commands. `scratch` ends empty, unless `replies` has refused the last reply.
    fn apply_run(
        &mut self,
        run: &mut ApplyRun<'_>,
        replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Fallible;

    fn migrate(&mut self, version: u32) -> Fallible;

    fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError>;

    fn serve_outcomes(&mut self, request: outcome::Request<'_>) -> Fallible;

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Fallible;

    fn schema(&self) -> Schema;

    fn expire(&mut self) -> Fallible {
        Ok(())
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        None
    }

    /// Returns true if the state should get no further command in this batch.
    #[inline]
    fn is_full(&self) -> bool {
        false
    }
}

impl<M: StateMachine> MachineState for M {
    #[inline]
    fn apply(&mut self, entry: Apply<'_>, is_answered: bool, reply: &mut BytesMut) -> Fallible {
        match is_answered {
            true => StateMachine::apply(self, entry, reply),
            false => self.apply_unanswered(entry, reply),
        }
        Ok(())
    }

    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun, command: &[u8], reply: &mut BytesMut) -> Fallible {
        StateMachine::apply_borrowed(self, run, command, reply);
        Ok(())
    }

    #[inline]
    fn apply_run(
        &mut self,
        run: &mut ApplyRun<'_>,
        replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Fallible {
        if let Some(replies) = replies {
            self.apply_answered(run, replies, scratch);
        } else {
            StateMachine::apply_run(self, run, scratch);
            scratch.clear();
        }
        Ok(())
    }

    fn migrate(&mut self, version: u32) -> Fallible {
        StateMachine::migrate(self, version);
        Ok(())
    }

    fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError> {
        Ok(StateMachine::serve_upgrade(self, request))
    }

    #[inline]
    fn serve_outcomes(&mut self, request: outcome::Request<'_>) -> Fallible {
        StateMachine::serve_outcomes(self, request);
        Ok(())
    }

    #[inline]
    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Fallible {
        StateMachine::query(self, request, reply);
        Ok(())
    }

    fn schema(&self) -> Schema {
        StateMachine::schema(self)
    }

    #[inline]
    fn hook(&self) -> Option<&dyn LeaderHook> {
        StateMachine::hook(self)
    }
}

impl MachineState for Box<dyn ExtendedMachine> {
    const CAN_EXPIRE: bool = true;

    fn apply(&mut self, entry: Apply<'_>, _: bool, reply: &mut BytesMut) -> Fallible {
        (**self).apply(entry, reply)
    }

    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun, command: &[u8], reply: &mut BytesMut) -> Fallible {
        (**self).apply_borrowed(run, command, reply)
    }

    fn apply_run(
        &mut self,
        run: &mut ApplyRun<'_>,
        mut replies: Option<&mut RunReplies>,
        scratch: &mut BytesMut,
    ) -> Fallible {
        let may_fill = !self.runs_on_core();
        while let Some((_, command)) = run.next() {
            self.apply_borrowed(run, command, scratch)?;
            if !super::commands::pass_on(&mut replies, None, scratch) || may_fill && self.is_full()
            {
                break;
            }
        }
        Ok(())
    }

    delegate! {
        to **self;
        fn migrate(&mut self, version: u32) -> Fallible;
        fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError>;
        fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Fallible;
        fn serve_outcomes(&mut self, request: outcome::Request<'_>) -> Fallible;
        fn schema(&self) -> Schema;
        fn expire(&mut self) -> Fallible;
    }

    #[inline]
    fn is_full(&self) -> bool {
        scope::has_unreadable() || effects::bytes() >= BATCH_BYTES_MAX || self.is_batch_full()
    }
}

/// Records what a restart needs in order to bring the sessions back. A state in memory uses `()`,
/// because it has the sessions in its snapshot.
pub trait Journal {
    /// Whether the state is on disk.
    const IS_ON_DISK: bool = false;

    /// Records `count` entries from `first` on, without their commands, and the reply that a session
    /// keeps for each.
    #[inline]
    fn note(&mut self, _first: LogIndex, _count: usize, _header: &[u8], _reply: &[u8]) {}

    /// Returns true if the batch should end.
    #[inline]
    fn is_full(&self) -> bool {
        false
    }

    /// Appends a command that the state has applied to the feed, if the shard is a log.
    #[inline]
    fn keep(services: &mut Option<Box<Services>>, index: LogIndex, command: &[u8]) -> Fallible {
        services.as_mut().filter(|_| Self::IS_ON_DISK).map_or(Ok(()), |it| it.keep(index, command))
    }
}

impl Journal for () {}

/// Takes the place of a machine on disk where that cannot be called: on the core, and while its
/// journal is replayed.
pub struct StandIn {
    /// Returns true if a command frees space.
    pub frees_space: fn(&[u8]) -> bool,
    /// The reply to every command.
    pub reply: Vec<u8>,
}

impl StandIn {
    /// Creates an applier for entries in `format`, whose commands all get an empty reply.
    pub fn applier(format: EntryFormat) -> Applier<Self> {
        Applier::new(Self { frees_space: |_| false, reply: Vec::new() }, (), format)
    }
}

impl StateMachine for StandIn {
    fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.reply);
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn frees_space(&self, payload: &Bytes) -> bool {
        (self.frees_space)(payload)
    }

    fn memory_growth(&self, _: &Bytes) -> u64 {
        0
    }
}
