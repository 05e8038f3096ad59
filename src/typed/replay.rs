//! [`ReplayHints`], and the other choices that a [`Kind`](crate::Kind) makes for its typed machine.

use std::any::{Any, TypeId};

use coracle_codec::format;
use coracle_shard::memory;

use super::machine::Machine;

/// Facts about a machine that the engine cannot learn from outcomes, because its kind is
/// [replayed](crate::Kind::replayed_with_hints).
pub trait ReplayHints: Machine {
    /// Whether large fields in memory are saved, restored and verified in steps, between which the core's other
    /// shards run. Set it to false if `Serialize` or `Deserialize` holds a lock or thread-local data that
    /// other shards use, while it handles a collection, a struct or a string of 256 KiB.
    const SNAPSHOT_IN_STEPS: bool = true;

    /// Returns the approximate memory of the fields in bytes, which counts towards the node's
    /// [memory limit](crate::NodeBuilder::memory_limit). It is called often, so keep a running
    /// total. Tables, timers and events in memory are counted without it. Without it, a node with the
    /// default limit measures its process instead, and a node with another limit warns if the fields own
    /// any memory. New timers of such a machine also wait while the disk is full.
    fn memory_bytes(&self) -> u64 {
        default_memory_bytes::<Self>()
    }

    /// Returns true if `command` only removes data, so that it is accepted while memory or the disk
    /// is full. Its messages must take less room than it frees. The default is false.
    fn frees_space(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Like [`frees_space`](Self::frees_space), which it calls by default, but with access to the
    /// fields. Only a kind in memory uses it.
    fn frees_space_now(&self, command: &Self::Command) -> bool {
        Self::frees_space(command)
    }
}

fn default_memory_bytes<M>() -> u64 {
    if std::mem::needs_drop::<M>() { memory::unknown_size() } else { 0 }
}

/// The [`ReplayHints`] of one machine, without its type. The functions take its fields, or an encoded command.
pub(crate) struct Hints {
    pub(crate) machine: TypeId,
    snapshots_in_steps: bool,
    memory_bytes: fn(&dyn Any) -> u64,
    #[cfg(feature = "store")]
    pub(crate) frees_space: fn(&[u8]) -> bool,
    frees_space_now: fn(&dyn Any, &[u8]) -> bool,
}

impl Hints {
    pub(crate) fn of<M: ReplayHints>() -> &'static Self {
        const {
            &Self {
                machine: TypeId::of::<M>(),
                snapshots_in_steps: M::SNAPSHOT_IN_STEPS,
                memory_bytes: |fields| fields.downcast_ref().map_or(0, M::memory_bytes),
                #[cfg(feature = "store")]
                frees_space: |bytes| {
                    format::decode_request(bytes).is_ok_and(|command| M::frees_space(&command))
                },
                frees_space_now: |fields, bytes| {
                    let Some(fields) = fields.downcast_ref::<M>() else { return false };
                    format::decode_request(bytes)
                        .is_ok_and(|command| fields.frees_space_now(&command))
                },
            }
        }
    }
}

/// The choices of a kind for its typed machine.
#[derive(Clone, Copy, Default)]
pub(crate) struct Choices {
    /// Whether the log holds its commands, and not their outcomes.
    pub(crate) is_replayed: bool,
    pub(crate) hints: Option<&'static Hints>,
    /// Whether its commands must not send messages.
    pub(crate) forbids_messages: bool,
}

impl Choices {
    /// Combines the choices of a kind with those of the one that has chosen it.
    pub(crate) fn within(self, outer: Self) -> Self {
        Self {
            is_replayed: self.is_replayed || outer.is_replayed,
            hints: self.hints.or(outer.hints),
            forbids_messages: self.forbids_messages || outer.forbids_messages,
        }
    }

    /// Fields that are logged with outcomes are small, and need no steps.
    pub(super) fn snapshots_in_steps(self) -> bool {
        self.hints.map_or(self.is_replayed, |hints| hints.snapshots_in_steps)
    }

    /// Returns the size that a replayed machine reports for its `fields`.
    pub(super) fn memory_bytes<M: Machine>(self, fields: &M) -> u64 {
        match self.hints {
            Some(hints) => (hints.memory_bytes)(fields),
            None if self.is_replayed => default_memory_bytes::<M>(),
            None => 0,
        }
    }

    pub(super) fn frees_space<M: Machine>(self, fields: &M, command: &[u8]) -> bool {
        self.hints.is_some_and(|hints| (hints.frees_space_now)(fields, command))
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::typed::{Context, Tables};

    #[derive(Default, Serialize, Deserialize)]
    struct Items(i64);

    impl Machine for Items {
        type Command = i64;
        type Query = ();
        type Reply = ();
        type Error = ();

        fn apply(&mut self, _: &mut Context<Self>, change: i64) -> Result<(), ()> {
            self.0 += change;
            Ok(())
        }

        fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
            Ok(())
        }
    }

    impl ReplayHints for Items {
        fn frees_space_now(&self, change: &i64) -> bool {
            *change < 0 && self.0 > 0
        }
    }

    #[test]
    fn whether_a_command_frees_space_may_depend_on_the_fields() {
        let choices = Choices { hints: Some(Hints::of::<Items>()), ..Choices::default() };
        let take_one = b"\x01\x20";
        assert!(!choices.frees_space(&Items(0), take_one));
        assert!(choices.frees_space(&Items(3), take_one));
    }
}
