//! The [`Machine`] trait, and the adapter that runs a machine as a [`StateMachine`].

use std::any::type_name;
use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::format;
use super::snapshot::Shared;
use crate::digests::{self, Digest};
use crate::io::executor;
use crate::memory::MemoryLimit;
use crate::versions::{self, Schema, scope};
use crate::{
    Apply, ApplyRun, LogIndex, Restore, Sessions, ShardId, SnapshotBuffer, SnapshotError,
    SnapshotStream, StateMachine, Term,
};

/// The state of one shard, and the operations on it.
///
/// A shard starts with the [`Default`] value, and a snapshot is the serialized value. The whole
/// state must survive serialization, so do not skip fields that affect results. Use `BTreeMap`
/// rather than `HashMap`, whose order differs between replicas.
pub trait Machine: Default + Serialize + DeserializeOwned + 'static {
    /// The newest [version](crate::versions) that this program supports. Raise it when a release
    /// adds a command, or changes what a command does or returns.
    const VERSION: u32 = 1;

    /// Whether a large state is saved in steps, between which the core's other shards run. Set it to
    /// false if `Serialize` holds a lock or a thread-local borrow that other shards take, while it
    /// writes a collection, a struct or a string of 256 KiB. That would deadlock the core.
    const SNAPSHOT_IN_STEPS: bool = true;

    /// A request that changes the state.
    type Command: Serialize + DeserializeOwned;
    /// A request that reads the state.
    type Query: Serialize + DeserializeOwned;
    /// The result of a successful command or query.
    type Reply: Serialize + DeserializeOwned;
    /// The result of a failed command or query. Callers receive it as
    /// [`Error::Machine`](super::Error::Machine).
    type Error: Serialize + DeserializeOwned;

    /// Applies a committed command.
    ///
    /// It must be **deterministic**: the same commands in the same order must produce the same
    /// state and results on every replica. Pass time and randomness in the command. It must not
    /// block, and a panic [stops the replica](StateMachine#other-panics-and-rejected-snapshots).
    ///
    /// # Errors
    /// An error goes to the caller and undoes nothing, so validate the command before you change
    /// the state.
    fn apply(&mut self, command: Self::Command) -> Result<Self::Reply, Self::Error>;

    /// Answers a query. It must not change the state. A panic fails only this query.
    ///
    /// # Errors
    /// An error goes to the caller.
    fn query(&self, query: Self::Query) -> Result<Self::Reply, Self::Error>;

    /// Returns the version that introduced `command`. Until that version is
    /// [in effect](crate::versions::in_effect), the command fails with
    /// [`Error::NeedsVersion`](super::Error::NeedsVersion). The default is 1.
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        1
    }

    /// Converts the state from the previous version to `version`. It must be deterministic. Every
    /// replica calls it at the same log index, once for each version from 2 on, even in a new shard.
    fn migrate(&mut self, version: u32) {
        let _ = version;
    }

    /// Returns the approximate memory of the state in bytes, which counts towards the node's
    /// [memory limit](crate::NodeBuilder::memory_limit). It is called often, so keep a running
    /// total. The default is 0, and causes a warning on a node that has a limit.
    fn memory_bytes(&self) -> u64 {
        MemoryLimit::unknown_size()
    }

    /// Returns true if `command` only removes data, so that it is accepted while memory or the disk
    /// is full. The default is false.
    fn frees_space(&self, command: &Self::Command) -> bool {
        let _ = command;
        false
    }
}

/// Creates the state machine of a shard from `M`, with snapshots and [`Sessions`].
///
/// Pass `typed::machine::<M>` to [`Node::builder`](crate::Node::builder) or
/// [`LocalCluster::start`](crate::LocalCluster::start).
#[must_use]
pub fn machine<M: Machine>(_shard: ShardId) -> Box<dyn StateMachine> {
    let buffer = SnapshotBuffer::default();
    Box::new(Sessions::new(Adapter {
        state: Shared::<M>::default(),
        buffer,
        skipped: 0,
        is_hidden: Cell::new(true),
    }))
}

pub(super) const NEEDS_UPGRADE: &str = "its encoding needs Coracle 0.3 on all nodes";

struct Adapter<M> {
    state: Shared<M>,
    buffer: SnapshotBuffer,
    /// Number of undecodable commands since the node started. It is not replicated.
    skipped: u64,
    /// True until the engine has asked for the schema, or a warning was logged.
    is_hidden: Cell<bool>,
}

/// Like [`Apply`], with a borrowed payload.
#[derive(Clone, Copy)]
struct Entry<'a> {
    shard: ShardId,
    term: Term,
    index: LogIndex,
    payload: &'a [u8],
}

impl<'a> Entry<'a> {
    #[inline]
    fn of(Apply { shard, term, index, payload }: Apply<'a>) -> Self {
        Self { shard, term, index, payload }
    }

    /// Returns the entry that `run` has returned last.
    #[inline]
    fn last_of(run: &ApplyRun<'_>, payload: &'a [u8]) -> Self {
        Self {
            shard: run.shard(),
            term: run.term(),
            index: LogIndex(run.next_index().0 - 1),
            payload,
        }
    }
}

impl<M: Machine> Adapter<M> {
    /// Applies the entry's command. Returns `None` if it cannot be decoded.
    #[inline]
    fn run(&mut self, entry: Entry<'_>) -> Option<Result<M::Reply, M::Error>> {
        if scope::has_unreadable() {
            return None;
        }
        let command = if scope::is_checked(entry.term) {
            let decoded = format::decode_request(entry.payload);
            decoded.map_err(|reason| versions::unreadable(entry.index, &Self::explain(&reason)))
        } else {
            self.decode_unchecked(entry)
        };
        let result = self.state.get_mut().apply(command.ok()?);
        digests::sample(entry.index, || format::digest(&result).unwrap_or(0).into());
        Some(result)
    }

    #[cold]
    fn decode_unchecked(&mut self, entry: Entry<'_>) -> Result<M::Command, ()> {
        if self.is_hidden.take() {
            tracing::warn!(shard = %entry.shard, "commands are not checked: forward `schema`, \
                `migrate` and `digest` in the wrapper of `{}`", type_name::<M>());
        }
        // Coracle 0.2 logs any command, and skips those that it cannot decode.
        format::decode_unchecked(entry.payload).map_err(|reason| self.skip(entry, &reason))
    }

    #[cold]
    fn skip(&mut self, entry: Entry<'_>, reason: &str) {
        let (Entry { shard, index, .. }, reason) = (entry, Self::explain(reason));
        self.skipped += 1;
        if self.skipped.is_power_of_two() {
            tracing::warn!(
                %shard, %index, skipped = self.skipped, ?reason,
                "skipped an unreadable command that entered the log without a check"
            );
        }
        scope::skipped(index, reason);
    }

    fn explain(reason: &str) -> String {
        format!("it is not a valid `{}`: {reason}", type_name::<M::Command>())
    }

    /// Returns the version that a proposed command needs.
    fn check(bytes: &[u8]) -> Result<u32, String> {
        let command = format::decode_request(bytes)?;
        if !scope::is_upgraded() && format::decode_unchecked::<M::Command>(bytes).is_err() {
            return Err(NEEDS_UPGRADE.to_owned());
        }
        Ok(M::version_of(&command))
    }

    #[inline]
    fn answer(&mut self, entry: Entry<'_>, reply: &mut BytesMut) {
        match self.run(entry) {
            Some(result) if !scope::is_upgraded() => format::put_plain_result(&result, reply),
            Some(result) => format::put_result(&result, reply),
            // Sessions keep replies as replicated state, so the reply must not contain the reason,
            // whose text depends on the version of the program.
            None => format::put_undecodable("", reply),
        }
    }
}

impl<M: Machine> StateMachine for Adapter<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.answer(Entry::of(entry), reply);
    }

    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun<'_>, payload: &[u8], reply: &mut BytesMut) {
        self.answer(Entry::last_of(run, payload), reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _scratch: &mut BytesMut) {
        while let Some((_, payload)) = run.next() {
            self.run(Entry::last_of(run, payload));
        }
    }

    fn apply_unanswered(&mut self, entry: Apply<'_>, _scratch: &mut BytesMut) {
        self.run(Entry::of(entry));
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        match format::decode_request(request) {
            Ok(query) => format::put_result(&self.state.get().query(query), reply),
            Err(reason) => format::put_undecodable(&reason, reply),
        }
    }

    fn schema(&self) -> Schema {
        self.is_hidden.set(false);
        Schema::new(M::VERSION).check(Self::check).rechecked_by_apply()
    }

    fn migrate(&mut self, version: u32) {
        self.state.get_mut().migrate(version);
    }

    fn digest(&self) -> Option<Digest> {
        format::digest(self.state.get()).map(Digest::from)
    }

    fn memory_bytes(&self) -> u64 {
        self.state.memory_bytes()
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        format::decode_request(payload).is_ok_and(|command| self.state.get().frees_space(&command))
    }

    fn is_self_contained(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        // Any other thread may block, and a cluster in memory must not depend on a second thread.
        if M::SNAPSHOT_IN_STEPS && executor::is_core() {
            self.state.snapshot_in_steps(executor::spawn_blocking)
        } else {
            self.state.snapshot_at_once()
        }
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.state.cancel_encoding();
        if let Some(bytes) = self.buffer.take(part)? {
            *self.state.get_mut() = format::decode_state(&bytes).map_err(|reason| {
                SnapshotError::Damaged(format!(
                    "it cannot be decoded as `{}`: {reason}; run the program that wrote it, or \
                     make the type accept it: keep its old fields, and give new ones a default",
                    type_name::<M>()
                ))
            })?;
        }
        Ok(())
    }
}
