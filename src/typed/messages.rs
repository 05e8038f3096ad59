//! [`Address`], [`Group`] and [`Returned`]: the types of messages between shards.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle_codec::format;
use coracle_shard::services::mail;

use super::machine::Machine;
use crate::client::slots::{shard_of_slot, slot_of};
use crate::shards::{GroupName, Signature};

/// The target of a [message](super::Context::send): the name of a shard that runs the machine `M`.
pub struct Address<M> {
    name: String,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Address<M> {
    /// Refers to the shard with this name. That is the name of a created shard, or one that
    /// [`Context::name`](super::Context::name) has returned.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), machine: PhantomData }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Tells quickly whether two messages are for the same machine.
    pub(super) fn machine_hash() -> u64 {
        xxhash_rust::xxh3::xxh3_64(std::any::type_name::<M>().as_bytes())
    }

    /// Describes the machine, so that a courier can refuse a shard that runs another one.
    pub(super) fn machine() -> Bytes {
        let signature = Signature::typed::<M>(M::IDENTITY);
        format::with_request(&signature, |it| Bytes::copy_from_slice(it)).unwrap_or_default()
    }
}

impl<M> Clone for Address<M> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), machine: PhantomData }
    }
}

coracle_base::opaque_debug!(Address<M>, name);

/// The name and the size of a [group](crate::App::group) or of a [fixed kind](crate::App::fixed) whose
/// shards run the machine `M`. It lets a machine choose the target of a message by key.
///
/// ```
/// # use coracle::{Context, Machine, Tables};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Bank {}
/// # impl Machine for Bank {
/// #   type Command = (); type Query = (); type Reply = (); type Error = ();
/// #   fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> { Ok(()) }
/// #   fn query(&self, _: &Tables, (): ()) -> Result<(), ()> { Ok(()) }
/// # }
/// use coracle::{App, Group, Kind};
///
/// const BANKS: Group<Bank> = Group::new("banks", 16);
///
/// let app = App::new().group(BANKS.name, Kind::of::<Bank>(), BANKS.size);
/// assert_eq!(BANKS.by_key("alice").name(), "banks/0-of-16");
/// ```
#[non_exhaustive]
pub struct Group<M> {
    /// The name of the kind.
    pub name: &'static str,
    /// The number of its shards.
    pub size: u32,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Group<M> {
    /// Describes a group.
    ///
    /// # Panics
    /// The size is 0. For a constant, that is a compile error.
    #[must_use]
    pub const fn new(name: &'static str, size: u32) -> Self {
        assert!(size > 0, "a group has at least one shard");
        Self { name, size, machine: PhantomData }
    }

    /// Returns the shard that [`ShardGroup::by_key`](crate::ShardGroup::by_key) chooses for `key`.
    #[must_use]
    pub fn by_key(&self, key: impl AsRef<[u8]>) -> Address<M> {
        Address::new(name_by_key(self.name, self.size, key.as_ref()))
    }
}

/// Returns the name of the shard that `key` chooses in the group with this `name` and `size`, which is not 0.
#[must_use]
pub fn name_by_key(name: &str, size: u32, key: &[u8]) -> String {
    GroupName { name, size }.member(shard_of_slot(slot_of(key), size).0)
}

impl<M> Clone for Group<M> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<M> Copy for Group<M> {}

coracle_base::opaque_debug!(Group<M>, name, size);

/// A message that has come back to [its sender](Machine::returned).
#[derive(Debug)]
pub struct Returned(pub(super) mail::Returned);

/// Why a message has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReturnCause {
    /// The target's machine has returned an [error](Returned::error).
    Refused,
    /// No shard had the name.
    NoSuchShard,
    /// The shard with that name runs another machine.
    WrongKind,
    /// An operator has withdrawn it before the target applied it.
    Withdrawn,
    /// The target was deleted. It may have applied the message before.
    Deleted,
    /// A restore or a recovery has stopped the link, and an operator has returned the message. The target may
    /// have applied it.
    Stopped,
}

impl Returned {
    /// Returns the name of the target. It tells a machine with several kinds of targets what it has sent.
    #[must_use]
    pub fn target(&self) -> &str {
        &self.0.target
    }

    /// Returns the cause.
    #[must_use]
    pub fn cause(&self) -> ReturnCause {
        match self.0.cause {
            mail::Cause::Refused => ReturnCause::Refused,
            mail::Cause::NoSuchShard => ReturnCause::NoSuchShard,
            mail::Cause::WrongKind => ReturnCause::WrongKind,
            mail::Cause::Withdrawn => ReturnCause::Withdrawn,
            mail::Cause::Deleted => ReturnCause::Deleted,
            _ => ReturnCause::Stopped,
        }
    }

    /// Returns true if the target may have applied the message all the same.
    #[must_use]
    pub fn may_be_applied(&self) -> bool {
        matches!(self.cause(), ReturnCause::Deleted | ReturnCause::Stopped)
    }

    /// Decodes the command, which was sent to a `T`.
    ///
    /// # Errors
    /// It is not a command of `T`.
    pub fn command<T: Machine>(&self) -> Result<T::Command, String> {
        format::decode_event(&self.0.command).map_err(|reason| {
            format!("the message to {:?} is not a command of that machine: {reason}", self.target())
        })
    }

    /// Returns the error with which the target, a `T`, has refused the command, unless it exceeds 16 KiB.
    #[must_use]
    pub fn error<T: Machine>(&self) -> Option<T::Error> {
        format::decode_reply::<T::Reply, T::Error>(&self.0.reply).ok()?.err()
    }
}
