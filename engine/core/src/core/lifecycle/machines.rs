//! Makes the state machines of fixed shards.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_base::{ShardId, join_all};
use coracle_shard::StateMachine;
use coracle_shard::machine::layers::{Layer, stack};
use thiserror::Error;

use crate::core::config::{CoreConfig, OpenError};
use crate::core::lifecycle::blueprint::{Factory, Made};
use crate::core::lifecycle::kind_check::{self, KindCheck};
use crate::durable::{Failure, ReadQueue};

/// A fallible factory for the state machine of a shard.
pub type TryMachine<'a> = dyn Fn(ShardId) -> Result<Box<dyn StateMachine>, String> + 'a;

/// Why [`Core::open_with`](crate::core::Core::open_with) failed. The stored entries and snapshots
/// are unchanged.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum CheckedOpenError {
    /// The settings, the stored data or the peer port are unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The factory returned an error or panicked.
    #[error("the state machine of shard {shard} could not be made: {reason}")]
    Factory {
        /// The shard.
        shard: ShardId,
        /// The text of the error or panic.
        reason: String,
    },
    /// A state machine cannot read its data, which an earlier release of Coracle can still open.
    #[error("shard {shard}: {reason}")]
    #[non_exhaustive]
    Unreadable {
        /// The shard.
        shard: ShardId,
        /// The cause and the remedy.
        reason: String,
    },
    /// A shard of an earlier release has fields that are too large for outcomes, and its kind is not replayed.
    #[error(
        "shard {shard}: the fields of `{machine}` take {bytes} bytes, and each command would encode \
         and log them: register its kind with `Kind::replayed`, or first move that data into a table \
         with the previous release, which can still open this node's data"
    )]
    #[non_exhaustive]
    LargeFields {
        /// The shard.
        shard: ShardId,
        /// The name of the machine's type.
        machine: String,
        /// The size of the encoded fields.
        bytes: u64,
    },
    /// The layers of a state machine do not match those that wrote the shard's data.
    #[error("shard {shard}: {}", kind_check::message(None, &stack::describe(.layers), .evidence))]
    Layers {
        /// The shard.
        shard: ShardId,
        /// The layers of its state machine, outermost first.
        layers: Vec<Layer>,
        /// Describes the layer record, stored data or cluster member that contradicts `layers`.
        evidence: String,
    },
}

/// The state machines of the fixed shards of a core that is starting.
pub(crate) struct Machines<'a> {
    factory: &'a Factory<'a>,
    /// The machines that no replica has taken yet.
    made: BTreeMap<ShardId, Made>,
    /// Why the files of some could not be opened, although the core can start.
    pub(super) unopened: BTreeMap<ShardId, String>,
    reads: Arc<ReadQueue>,
}

impl<'a> Machines<'a> {
    /// Makes and checks the state machines, and then opens the files of those that are durable.
    pub(crate) async fn open(
        config: &CoreConfig,
        factory: &'a Factory<'a>,
        check: &mut KindCheck,
    ) -> Result<Self, CheckedOpenError> {
        let mut all = Self {
            factory,
            made: BTreeMap::new(),
            unopened: BTreeMap::new(),
            reads: Arc::default(),
        };
        for shard in config.hosted_shards() {
            let made = all.make(config, shard, check.stored(shard))?;
            check.machine(shard, None, &made, None).await?;
            all.made.insert(shard, made);
        }
        let workers = all.made.values().filter_map(|made| made.worker.as_ref());
        let opened = join_all(workers.clone().map(|worker| worker.open())).await;
        for (worker, result) in workers.zip(opened) {
            let (shard, Err(reason)) = (worker.shard(), result) else { continue };
            // Shared files stay in place for the sake of an only copy. The node's other shards do not
            // depend on them, and these have replicas on its peers.
            let is_damaged = worker.failure() == Some(Failure::Damage);
            if !(is_damaged && worker.host().shares_files && config.members.len() > 1) {
                return Err(CheckedOpenError::Factory { shard, reason });
            }
            all.unopened.insert(shard, reason);
        }
        Ok(all)
    }

    /// Returns a shard's state machine. A repeated call makes a new one, which is needed in memory
    /// after an unreadable snapshot.
    pub(crate) fn take(
        &mut self,
        config: &CoreConfig,
        shard: ShardId,
        stored: &[Layer],
    ) -> Result<Made, CheckedOpenError> {
        match self.made.remove(&shard) {
            Some(made) => Ok(made),
            None => self.make(config, shard, stored),
        }
    }

    fn make(
        &self,
        config: &CoreConfig,
        shard: ShardId,
        stored: &[Layer],
    ) -> Result<Made, CheckedOpenError> {
        let made = Made::new(config, shard, stored, &self.reads, || (self.factory)(shard));
        made.map_err(|reason| CheckedOpenError::Factory { shard, reason })
    }
}
