//! Shards that keep their committed commands, so that readers can follow them.
//!
//! Run a [`Log`] on each node. Write to it like to any shard, and read it through a [`LogClient`]:
//!
//! ```no_run
//! use coracle::logs::{Log, Retention, Start};
//! use coracle::{Config, Node, NodeId, ShardId};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let member = "1=127.0.0.1:7001,127.0.0.1:8001".parse()?;
//! let config = Config::new(NodeId(1), "data", vec![member]);
//! let log = Log::new().retention(Retention::new().max_bytes(1 << 30));
//! let node = Node::durable_builder(config, log).start()?;
//!
//! let log = node.handle().client().connect().await?.log();
//! log.append(ShardId(0), "order 17 is paid").await?;
//! let mut follower = log.follow(ShardId(0), Start::First).await?;
//! while let Some(entries) = follower.next().await {
//!     for entry in entries? {
//!         println!("{}: {:?}", entry.index, entry.payload);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A reader sees exactly the commands that the shard's state machine saw, in order. It never sees an
//! uncommitted entry, an entry of Raft or of the sessions, or a repetition of a retried request.
//!
//! Each shard keeps its commands in `DATA_DIR/state/log-N`. They are replicated state, so a new or
//! rebuilt replica gets them too. For a log without Raft, see [`wal`](crate::wal).

mod client;
mod error;
mod follower;
mod pure;

pub use coracle_engine::durable::history::{
    Entries, Entry, Info, IntoIter, Retention, Start, WhenFull, limits,
};

pub use self::client::{LogClient, Pending};
pub use self::error::Error;
pub use self::follower::Follower;
use self::pure::Pure;
use crate::Layer;
use crate::durable::Durable;

/// The logs of one node's shards. Pass it to [`Node::durable_builder`](crate::Node::durable_builder).
///
/// A shard keeps a log from its first entry on, or never.
#[derive(Clone, Debug)]
#[must_use]
pub struct Log {
    machines: Durable,
    retention: Retention,
}

impl Log {
    /// Describes shards that are only logs, without a state machine. They have
    /// [sessions](crate::sessions), so a [`Producer`](crate::Producer) writes to them exactly once.
    pub fn new() -> Self {
        Self::around(Durable::in_memory(|_| Pure).with_layers(vec![Layer::SessionsOverOldLog]))
    }

    /// Describes shards that run `machines`, and keep the commands that those apply. For an ordinary
    /// [`StateMachine`](crate::StateMachine), pass [`Durable::in_memory`].
    pub fn around(machines: impl Into<Durable>) -> Self {
        Self { machines: machines.into(), retention: Retention::new() }
    }

    /// Sets the retention of the shards that have [none of their own](LogClient::set_retention). By
    /// default they keep everything. All replicas of a shard apply the setting of its leader.
    pub fn retention(self, retention: Retention) -> Self {
        Self { retention, ..self }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self::new()
    }
}

impl From<Log> for Durable {
    fn from(log: Log) -> Self {
        log.machines.with_log(log.retention)
    }
}
