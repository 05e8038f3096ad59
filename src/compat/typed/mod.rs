//! The typed machines and clients of 0.2, as wrappers of [`crate::Machine`] and [`crate::Shard`].

mod client;
mod error;
mod pending;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::client::{Client, Handle};
pub use self::error::Error;
pub use self::pending::Pending;
use crate::effects::EffectError;
use crate::memory::MemoryLimit;
use crate::typed::InMemory;
use crate::{Context, Sessions, ShardId, StateMachine, Tables};

/// A [`crate::Machine`] without a context. It can be used wherever one of those is expected.
#[allow(missing_docs, reason = "each item is that of `crate::Machine`")]
pub trait Machine: Default + Serialize + DeserializeOwned + 'static {
    const VERSION: u32 = 1;
    const SNAPSHOT_IN_STEPS: bool = true;
    type Command: Serialize + DeserializeOwned;
    type Query: Serialize + DeserializeOwned;
    type Reply: Serialize + DeserializeOwned;
    type Error: Serialize + DeserializeOwned;
    fn apply(&mut self, command: Self::Command) -> Result<Self::Reply, Self::Error>;
    fn query(&self, query: Self::Query) -> Result<Self::Reply, Self::Error>;
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }
    fn migrate(&mut self, version: u32) {
        let _ = version;
    }
    fn memory_bytes(&self) -> u64 {
        MemoryLimit::unknown_size()
    }
    fn frees_space(&self, command: &Self::Command) -> bool {
        let _ = command;
        false
    }
}

#[doc(hidden)]
#[diagnostic::do_not_recommend]
impl<M: Machine> crate::Machine for M {
    const VERSION: u32 = <M as Machine>::VERSION;
    const SNAPSHOT_IN_STEPS: bool = <M as Machine>::SNAPSHOT_IN_STEPS;
    type Command = M::Command;
    type Query = M::Query;
    type Reply = M::Reply;
    type Error = M::Error;

    #[inline]
    fn apply(&mut self, _: &mut Context<'_, M>, command: M::Command) -> Result<M::Reply, M::Error> {
        Machine::apply(self, command)
    }

    fn query(&self, _: &Tables<'_>, query: M::Query) -> Result<M::Reply, M::Error> {
        Machine::query(self, query)
    }

    fn version_of(command: &M::Command) -> u32 {
        <M as Machine>::version_of(command)
    }

    fn migrate(&mut self, _: &mut Context<'_, M>, version: u32) -> Result<(), EffectError> {
        Machine::migrate(self, version);
        Ok(())
    }

    fn memory_bytes(&self) -> u64 {
        Machine::memory_bytes(self)
    }

    fn frees_space_now(&self, command: &M::Command) -> bool {
        Machine::frees_space(self, command)
    }
}

/// Creates the state machine of a shard from `M`. Superseded by [`Kind::of`](crate::Kind::of).
#[must_use]
pub fn machine<M: crate::Machine>(_shard: ShardId) -> Box<dyn StateMachine> {
    Box::new(Sessions::new(InMemory::<M>::default()))
}
