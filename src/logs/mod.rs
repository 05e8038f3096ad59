//! Shards that keep their committed commands, so that readers can follow them.
//!
//! A [`Log`] is a [kind](crate::Kind) of shard:
//!
//! ```no_run
//! use coracle::{App, LocalCluster, Log, Retention, Start};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let topic = Log::new().retention(Retention::new().max_bytes(1 << 30));
//! let cluster = LocalCluster::for_app("data", &App::new().kind("topic", topic))?;
//!
//! let orders = cluster.client().connect().await?.create::<Log>("orders", "topic").await?;
//! orders.write("order 17 is paid").await?;
//! let mut records = orders.follow(Start::First).await?;
//! while let Some(record) = records.next().await {
//!     println!("{:?}", record?.value);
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

mod budget;
mod error;
mod feed;
mod follower;
mod pure;

pub use coracle_base::HistoryId;
pub use coracle_shard::feed::{FeedPosition, Info, Retention, Start, WhenFull, limits};
use coracle_shard::machine::layers::Layer;

pub(crate) use self::error::Error;
pub(crate) use self::feed::Feed;
pub(crate) use self::follower::Follower;
pub(crate) use self::pure::Pure;
use crate::durable::Durable;

/// The [kind](crate::Kind) of shard whose feed holds all its commands, on disk.
///
/// A shard keeps a log from its first entry on, or never.
#[derive(Clone, Debug)]
#[must_use]
pub struct Log {
    machines: Durable,
    retention: Retention,
    /// Whether it has no state machine.
    pub(crate) is_pure: bool,
}

impl Log {
    /// Describes shards that are only logs, without a state machine. They have
    /// [sessions](crate::sessions), so a [`Producer`](crate::Producer) writes to them exactly once.
    pub fn new() -> Self {
        let machines = Durable::in_memory_with(|_| Pure, true);
        Self {
            is_pure: true,
            ..Self::around(machines.with_layers(vec![Layer::SessionsOverOldLog]))
        }
    }

    /// Describes shards that run `machines`, and keep the commands that those apply. For an ordinary
    /// [`StateMachine`](crate::StateMachine), pass [`Durable::in_memory`].
    pub fn around(machines: impl Into<Durable>) -> Self {
        Self { machines: machines.into(), retention: Retention::new(), is_pure: false }
    }

    /// Sets the retention of the shards that have [none of their own](crate::Shard::set_retention). By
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
