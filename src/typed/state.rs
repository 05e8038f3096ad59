//! The [`Machine`] trait, and the adapter that runs a machine as a [`StateMachine`].

use std::any::type_name;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::format;
use crate::{
    Apply, Restore, Sessions, ShardId, SnapshotBuffer, SnapshotError, SnapshotStream, StateMachine,
};

/// The state of one shard, and the operations on it.
///
/// A shard starts with the [`Default`] value, and a snapshot is the serialized value. The whole
/// state must survive serialization, so do not skip fields that affect results. Use `BTreeMap`
/// rather than `HashMap`, whose order differs between replicas.
///
/// In the state and in all four associated types, avoid `Option<Option<T>>` and `Option<()>`:
/// `Some(None)` and `Some(())` are decoded as `None`. Use an enum instead.
pub trait Machine: Default + Serialize + DeserializeOwned + 'static {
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
}

/// Creates the state machine of a shard from `M`, with snapshots and [`Sessions`].
///
/// Pass `typed::machine::<M>` to [`Node::builder`](crate::Node::builder) or
/// [`LocalCluster::start`](crate::LocalCluster::start).
#[must_use]
pub fn machine<M: Machine>(_shard: ShardId) -> Box<dyn StateMachine> {
    let buffer = SnapshotBuffer::default();
    Box::new(Sessions::new(Adapter { state: M::default(), buffer, skipped: 0 }))
}

struct Adapter<M> {
    state: M,
    buffer: SnapshotBuffer,
    /// Number of undecodable commands since the node started. It is not replicated.
    skipped: u64,
}

impl<M: Machine> Adapter<M> {
    /// Applies the entry's command. Returns `None` if it cannot be decoded.
    fn run(&mut self, entry: Apply<'_>) -> Option<Result<M::Reply, M::Error>> {
        match format::decode_request(entry.payload) {
            Ok(command) => Some(self.state.apply(command)),
            Err(reason) => {
                self.skipped += 1;
                if self.skipped.is_power_of_two() {
                    tracing::warn!(
                        shard = %entry.shard,
                        index = %entry.index,
                        skipped = self.skipped,
                        command = type_name::<M::Command>(),
                        ?reason,
                        "skipped a command that cannot be decoded; if other nodes run a version \
                         that can decode it, this replica now differs from theirs"
                    );
                }
                None
            }
        }
    }
}

impl<M: Machine> StateMachine for Adapter<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        match self.run(entry) {
            Some(result) => format::put_result(&result, reply),
            // Sessions keep replies as replicated state, so the reply must not contain the reason,
            // whose text depends on the version of the program.
            None => format::put_undecodable("", reply),
        }
    }

    fn apply_unanswered(&mut self, entry: Apply<'_>, _scratch: &mut BytesMut) {
        self.run(entry);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        match format::decode_request(request) {
            Ok(query) => format::put_result(&self.state.query(query), reply),
            Err(reason) => format::put_undecodable(&reason, reply),
        }
    }

    fn is_self_contained(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let abandon = |problem, reason| {
            SnapshotError::Abandoned(format!("`{}` {problem}: {reason}", type_name::<M>()))
        };
        let bytes = format::encode(&self.state).map_err(|it| abandon("cannot be encoded", it))?;
        // The snapshot replaces the log, so one that cannot be restored would lose the state.
        format::decode_state::<M>(&bytes)
            .map_err(|it| abandon("cannot be decoded from its own encoding", it))?;
        self.buffer.stream(bytes)
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(bytes) = self.buffer.take(part)? {
            self.state = format::decode_state(&bytes).map_err(|reason| {
                SnapshotError::Damaged(format!(
                    "it cannot be decoded as `{}`: {reason}; run the program that wrote it, or \
                     make the type accept it, for example with `#[serde(default)]` on new fields",
                    type_name::<M>()
                ))
            })?;
        }
        Ok(())
    }
}
