//! [`MemoryCluster`], a whole cluster in memory for unit tests, and [`rehearse`], which tries a new
//! release on a backup.
//!
//! The cluster runs the real engine and the real [`Client`], but needs no sockets or io_uring.
//! Kinds on disk get a temporary directory. Clusters share nothing, so tests can run in parallel.
//!
//! ```
//! use coracle::testing::MemoryCluster;
//! use coracle::{App, Kind};
//! # #[derive(Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl coracle::Machine for Counter {
//! #     type Command = u64;
//! #     type Query = ();
//! #     type Reply = u64;
//! #     type Error = String;
//! #     fn apply(&mut self, _: &mut coracle::Context<Self>, amount: u64) -> Result<u64, String> { self.0 += amount; Ok(self.0) }
//! #     fn query(&self, _: &coracle::Tables, (): ()) -> Result<u64, String> { Ok(self.0) }
//! # }
//!
//! let cluster = MemoryCluster::for_app(&App::new().kind("counter", Kind::of::<Counter>()))?;
//! let visits = cluster.client().create::<Counter>("visits", "counter").wait()?;
//! assert_eq!(visits.write(&5).wait()?, 5);
//! cluster.stop(cluster.leader(visits.id())?)?;
//! assert_eq!(visits.write(&2).wait()?, 7);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Data
//! One background thread owns all nodes, their disks, the network, the clients' tasks and a clock.
//! The nodes are numbered from 1. Each has one core and a replica of every fixed shard. The methods of
//! [`MemoryCluster`] send their work to that thread and block until it is done, so they can be
//! called from any thread or async runtime.
//!
//! # States
//! A node is *running* or *stopped*. A stopped node keeps only the durable contents of its disk.
//! Independently of that, each pair of nodes is *connected* or *partitioned*. Partitions do not
//! affect clients.
//!
//! # Time
//! The cluster's clock follows real time, with two exceptions:
//!
//! - It almost stands still while the thread is busy or descheduled. A slow state machine or a
//!   loaded host therefore causes no elections.
//! - It skips idle time during a method call. Each call that changes the cluster skips about half
//!   a second, so that elections and reconnections are normally over when the call returns.
//!
//! The intervals of [hooks](crate::hook::LeaderHook) use this clock. Client timeouts use real time.
//! So do timers, but [`MemoryCluster::advance`] moves their time forward.
//! Runs are not reproducible; use the simulator if you need that.
//!
//! # Failures
//! | event | result |
//! |---|---|
//! | a call names an unknown node or shard | [`Error::UnknownNode`], [`Error::UnknownShard`] |
//! | a call needs a node that is stopped | [`Error::Stopped`] |
//! | no majority is running and connected | [`Error::NoLeader`]; client requests time out |
//! | the state machine factory panics | [`Error::Start`] |
//! | `apply` panics, or data is unreadable | the replica halts or is suspended, as in production: [`Error::Halted`] |
//! | a new program fails its rehearsal | [`Error::Upgrade`]; the old version stays in effect |
//! | a state machine blocks | [`Error::Unresponsive`] after a minute |
//! | the cluster is dropped | all nodes stop, and client requests fail at once |

mod error;
mod host;
mod rehearsal;
mod world;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_base::limits::VOTERS_MAX;
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{MachineIssue, ShardStatus};
use coracle_io::runtime::core_thread;
use coracle_shard::machine::digests::Verification;

pub use self::error::{Error, ShardFailure};
pub use self::rehearsal::{RehearsalError, rehearse};
use self::world::{Job, World};
use crate::app::App;
use crate::client::Client;
use crate::limits::{MEMORY_CALL_TIMEOUT, SHARDS_MAX};

/// A builder for a [`MemoryCluster`], created by [`MemoryCluster::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it is started"]
pub struct MemoryClusterBuilder {
    nodes: u16,
}

impl MemoryClusterBuilder {
    /// Sets the number of nodes, from 1 to 9. The default is 3.
    pub fn nodes(mut self, nodes: u16) -> Self {
        self.nodes = nodes;
        self
    }

    /// Starts the cluster, and returns once the fixed shards have leaders and others can be created.
    ///
    /// # Errors
    /// [`Error::OutOfRange`] for an invalid setting, or [`Error::Start`] if a machine cannot be made
    /// or declares its tables wrongly.
    pub fn start_app(self, app: &App) -> Result<MemoryCluster, Error> {
        let (nodes, app) = (self.nodes, app.clone());
        let shards = app.fixed_shards().max((!app.kinds().is_empty()).into());
        for (setting, value, max) in
            [("nodes", nodes.into(), VOTERS_MAX as u32), ("shards", shards, SHARDS_MAX)]
        {
            if !(1..=max).contains(&value) {
                return Err(Error::OutOfRange { setting, value, max });
            }
        }
        coracle_io::stderr::enable();
        let nodes: Vec<NodeId> = (1..=nodes.into()).map(NodeId).collect();
        let ((jobs, queue), ids) = (mpsc::channel(), nodes.clone());
        let rounds = Arc::<AtomicU64>::default();
        let counter = rounds.clone();
        let handle = core_thread("coracle-memory".to_owned())
            .spawn(move || World::new(ids, &app, counter).serve(&queue))
            .map_err(|error| Error::Thread(error.to_string()))?;
        let thread = WorldThread { jobs, rounds, handle: Some(handle) };
        let client = thread.call(World::start)?;
        Ok(MemoryCluster { thread, nodes, client })
    }
}

/// A cluster in memory, whose nodes can be stopped and partitioned. Dropping it stops all nodes.
/// See the [module documentation](self).
///
/// Every fallible method can also return [`Error::Unresponsive`].
#[derive(Debug)]
pub struct MemoryCluster {
    thread: WorldThread,
    nodes: Vec<NodeId>,
    client: Client,
}

impl MemoryCluster {
    /// Starts three nodes that run `app`.
    ///
    /// # Errors
    /// Same as [`MemoryClusterBuilder::start_app`].
    pub fn for_app(app: &App) -> Result<Self, Error> {
        Self::builder().start_app(app)
    }

    /// Returns a builder for a cluster of another size.
    pub fn builder() -> MemoryClusterBuilder {
        MemoryClusterBuilder { nodes: 3 }
    }

    /// Returns the IDs of all nodes, including stopped ones.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    /// Returns a clone of the cluster's client, which reaches every running node. Its timeout is
    /// 10 s, so use [`Client::with_timeout`] for a request that you expect to time out.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Connects a new client that reaches only `node`. Use it to query that node's replicas.
    ///
    /// A [stale](crate::Consistency::Stale) query reads the replica as it is. A
    /// [bounded](crate::Consistency::Bounded) query with zero staleness first waits until the
    /// replica has caught up. Other requests succeed only while `node` leads the shard.
    ///
    /// # Errors
    /// [`Error::UnknownNode`] or [`Error::Stopped`].
    pub fn client_of(&self, node: NodeId) -> Result<Client, Error> {
        self.thread.call(move |world| world.client_of(node))
    }

    /// Waits until `shard` has a leader that a majority confirms, and returns that node.
    ///
    /// # Errors
    /// If no leader is elected, [`Error::Halted`] when a replica of the shard has halted, and
    /// otherwise [`Error::NoLeader`]. Both are returned quickly. [`Error::UnknownShard`] if there
    /// is no such shard.
    pub fn leader(&self, shard: ShardId) -> Result<NodeId, Error> {
        self.thread.call(move |world| world.leader(shard))
    }

    /// Returns the status of the replica of `shard` on `node`, including whether it has
    /// [halted](ShardStatus::halted).
    ///
    /// # Errors
    /// [`Error::UnknownNode`], [`Error::UnknownShard`] or [`Error::Stopped`].
    pub fn status(&self, node: NodeId, shard: ShardId) -> Result<ShardStatus, Error> {
        self.thread.call(move |world| world.status(node, shard))
    }

    /// Crashes `node`, as in a power failure. Does nothing if the node is already stopped.
    ///
    /// # Errors
    /// [`Error::UnknownNode`].
    pub fn stop(&self, node: NodeId) -> Result<(), Error> {
        self.thread.call(move |world| world.stop(node))
    }

    /// Starts `node` with new state machines, which recover from the snapshots and the log on its
    /// disk. Crashes the node first if it is running.
    ///
    /// # Errors
    /// [`Error::Halted`] if a state machine cannot read its data or panics; the node's other
    /// replicas run. [`Error::Start`] if the factory panics; the node stays stopped.
    /// [`Error::UnknownNode`].
    pub fn restart(&self, node: NodeId) -> Result<(), Error> {
        self.thread.call(move |world| world.restart(node))
    }

    /// Restarts `node` with another program, to test an upgrade or a downgrade, and waits for the
    /// node's [rehearsals](crate::versions). The node keeps using `app` at later restarts.
    ///
    /// As in production, the new program meets both stored state and old commands. If the node is
    /// running, its old program first takes snapshots. The second replica of each shard replays its
    /// log instead, unless it goes back before the switch. A shard with one replica replays its log
    /// on a copy. A stopped node starts from the data that it has.
    ///
    /// # Errors
    /// [`Error::Upgrade`] if the rehearsal of a shard fails, or if replicas with the new version
    /// differ, unless the shard is [excluded](Self::exclude_from_upgrade). Also if a machine that
    /// declares its tables has other types at the same version. Otherwise the same as
    /// [`restart`](Self::restart). [`Error::Start`] also reports wrongly declared tables, and a kind
    /// that has changed in a way that its shards cannot follow.
    pub fn upgrade(&self, node: NodeId, app: &App) -> Result<(), Error> {
        let (app, client) = (app.clone(), self.client());
        self.thread.call(move |world| world.upgrade(node, app, &client))
    }

    /// Lets the other shards switch to `version` even if `shard` fails its rehearsal, as an operator
    /// can. Call it before or after [`upgrade`](Self::upgrade).
    ///
    /// # Errors
    /// [`Error::UnknownShard`], [`Error::Admin`], or [`Error::Stopped`] unless all nodes are running.
    pub fn exclude_from_upgrade(&self, shard: ShardId, version: u32) -> Result<(), Error> {
        self.thread.call(move |world| world.exclude_from_upgrade(shard, version))
    }

    /// Stops the wall clocks of all nodes, so that only [`advance`](Self::advance) moves them. A short
    /// timer then cannot fire just because the test is slow.
    ///
    /// # Errors
    /// [`Error::Unresponsive`].
    pub fn pause_time(&self) -> Result<(), Error> {
        self.thread.call(|world| {
            world.pause_time();
            Ok(())
        })
    }

    /// Moves the wall clocks of all nodes forward, without waiting, and fires the timers that are then
    /// due. The clocks jump, so a timer that sets itself again fires only once.
    ///
    /// # Errors
    /// [`Error::Unresponsive`].
    pub fn advance(&self, duration: Duration) -> Result<(), Error> {
        self.thread.call(move |world| world.advance(duration))
    }

    /// Waits until all [messages](crate::Context::send) between shards have been applied or have returned,
    /// including those that they cause. They also travel without this call.
    ///
    /// # Errors
    /// [`Error::Undelivered`] if some are stuck. It is returned quickly.
    pub fn deliver(&self) -> Result<(), Error> {
        self.thread.call(World::deliver)
    }

    /// Returns the [machine version](crate::versions) of `shard`, after any switch that is due. It
    /// waits until all shards have finished their rehearsals and the changes to their tables.
    ///
    /// # Errors
    /// Same as [`leader`](Self::leader).
    pub fn version_in_effect(&self, shard: ShardId) -> Result<u32, Error> {
        self.thread.call(move |world| world.version_in_effect(shard))
    }

    /// [Compares](crate::digests) the whole states of the replicas of `shard`.
    ///
    /// # Errors
    /// Same as [`leader`](Self::leader), or [`Error::Admin`].
    pub fn verify(&self, shard: ShardId) -> Result<Verification, Error> {
        self.thread.call(move |world| world.verify(shard))
    }

    /// Returns the problems that `node` has found with its state machines, such as replicas whose
    /// results differ.
    ///
    /// # Errors
    /// [`Error::UnknownNode`] or [`Error::Stopped`].
    pub fn issues(&self, node: NodeId) -> Result<Vec<MachineIssue>, Error> {
        self.thread.call(move |world| world.issues(node))
    }

    /// Disconnects `nodes` from all other nodes until [`heal`](Self::heal) is called. Earlier
    /// partitions remain.
    ///
    /// # Errors
    /// [`Error::UnknownNode`]. The network is then unchanged.
    pub fn partition(&self, nodes: &[NodeId]) -> Result<(), Error> {
        let nodes = nodes.to_vec();
        self.thread.call(move |world| world.partition(&nodes))
    }

    /// Disconnects `node` from all other nodes until [`heal`](Self::heal) is called.
    ///
    /// # Errors
    /// [`Error::UnknownNode`].
    pub fn isolate(&self, node: NodeId) -> Result<(), Error> {
        self.partition(&[node])
    }

    /// Removes all partitions. Stopped nodes stay stopped.
    ///
    /// # Errors
    /// [`Error::Unresponsive`].
    pub fn heal(&self) -> Result<(), Error> {
        self.thread.call(|world| {
            world.heal();
            Ok(())
        })
    }

    /// Takes a snapshot of `shard` on every running node. A later [`restart`](Self::restart)
    /// restores the snapshot instead of replaying the commands that it covers.
    ///
    /// # Errors
    /// [`Error::Snapshot`] for the first node that fails, or [`Error::Stopped`] if no node is
    /// running. [`Error::UnknownShard`].
    pub fn snapshot(&self, shard: ShardId) -> Result<(), Error> {
        self.thread.call(move |world| world.snapshot(shard))
    }
}

/// The thread that owns the [`World`].
#[derive(Debug)]
struct WorldThread {
    /// Callers wait for their jobs, so this channel holds about one job per calling thread. `None`
    /// ends the thread.
    jobs: mpsc::Sender<Option<Job>>,
    /// Rises unless the thread is blocked.
    rounds: Arc<AtomicU64>,
    /// `None` once the thread has been joined.
    handle: Option<JoinHandle<()>>,
}

impl WorldThread {
    /// Runs `job` on the thread and waits for its result.
    fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut World) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (reply, result) = mpsc::channel();
        self.send(Some(Box::new(move |world| drop(reply.send(job(world))))));
        let rounds = || self.rounds.load(Ordering::Relaxed);
        let (mut seen, mut since) = (rounds(), Instant::now());
        loop {
            match result.recv_timeout(Duration::from_secs(1)) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if rounds() != seen => {
                    (seen, since) = (rounds(), Instant::now());
                }
                Err(RecvTimeoutError::Timeout) if since.elapsed() < MEMORY_CALL_TIMEOUT => {}
                Err(_) => return Err(Error::Unresponsive),
            }
        }
    }

    fn send(&self, job: Option<Job>) {
        // If the thread has exited, the job is dropped, which reports the failure to the caller.
        drop(self.jobs.send(job));
        self.handle.iter().for_each(|handle| handle.thread().unpark());
    }
}

impl Drop for WorldThread {
    fn drop(&mut self) {
        // Joining a thread that is blocked in a state machine would hang the test.
        let responds = self.call(|_| Ok(())).is_ok();
        self.send(None);
        if responds {
            drop(self.handle.take().map(JoinHandle::join));
        }
        coracle_io::stderr::flush();
    }
}
