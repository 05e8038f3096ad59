//! The balancer, which moves replicas and leaders as the [placement policy](crate::placement)
//! decides. It runs as a task on the first core of every node, and sends nothing while it is off.
//!
//! # Rounds
//! One node, the *coordinator*, runs rounds. It asks all members for the shards that they lead,
//! plans the next steps on another thread, and sends each member its orders. A node runs rounds
//! unless a member with a lower id has recently sent it orders, which a coordinator does only if a
//! majority has reported. The reachable member with the lowest id therefore coordinates.
//!
//! A round depends on no earlier round, except for how long nodes have been unreachable and which
//! shards are new. An unfinished move is a learner in its shard's log, where the next coordinator
//! finds it.
//!
//! # Failures
//! | failure | result |
//! |---|---|
//! | the coordinator stops, or is cut off from the majority | the member with the next id takes over |
//! | two nodes coordinate, or an order is late | an order names the members that it was planned for, and the leader ignores it if they have changed |
//! | an order is lost or refused | the next round plans again |
//! | a node misses a change of the settings, or loses its disk | it gets them with the next round |
//! | no majority responds | nothing moves, and shards with a quorum keep serving |
//!
//! The balancer only proposes ordinary reconfigurations and transfers, so the safety of a shard
//! does not depend on it.

mod calls;
mod exchange;
mod orders;
mod pace;
mod round;
mod survey;
pub(crate) mod wire;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::task::fifo_lock::FifoLock;
use coracle_base::{NodeId, ShardId};
use coracle_raft::membership::Reconfiguration;
use futures_channel::oneshot;
use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select};

use self::pace::Pace;
use self::survey::Outages;
use self::wire::Summary;
use crate::error::AdminError;
use crate::intake::balancer::{BalancerCall, BalancerPort};
use crate::intake::command::Position;
use crate::intake::handle::CoreHandle;
use crate::intake::mailbox::RemoteCore;
use crate::limits::BALANCER_REQUESTS_MAX;
use crate::placement::{Activity, Directives, NodeRole, Settings, Zone};

/// The node services that a balancer requires in addition to an [`Env`].
#[allow(async_fn_in_trait)] // it stays on one core
pub trait Host: 'static {
    /// Returns the node's zone.
    fn zone(&self) -> Option<Zone>;

    /// Replaces the stored directives, durably. Calls do not overlap.
    ///
    /// # Errors
    /// Returns a message for the log.
    async fn store(&self, directives: Directives) -> Result<(), String>;

    /// Runs `job` where it does not hold up the core, or drops it.
    fn offload(&self, job: Box<dyn FnOnce() + Send>);

    /// Proposes a change of a shard's members.
    ///
    /// # Errors
    /// See [`RemoteCore::reconfigure`].
    async fn reconfigure(
        &self,
        core: &RemoteCore,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Result<Position, AdminError> {
        core.reconfigure(shard, change).await
    }
}

/// The balancer of one node.
pub(crate) struct Balancer<E, H> {
    env: E,
    host: H,
    node: NodeId,
    /// The core that the balancer runs on.
    first: CoreHandle,
    cores: Vec<RemoteCore>,
    election_timeout: Duration,
    directives: RefCell<Directives>,
    /// The directives on disk, and the lock for changing them.
    stored: (RefCell<Directives>, FifoLock),
    outages: RefCell<Outages>,
    /// The newest shard at this node's previous round, and the time of that round.
    newest_shard: Cell<Option<(ShardId, Duration)>>,
    /// When this node runs its next round.
    due: Cell<Duration>,
    /// The latest round that this node has heard of, with its coordinator and time.
    latest: Cell<Option<(NodeId, Summary, Duration)>>,
    /// Whether orders are being carried out.
    is_executing: Cell<bool>,
    steps_done: Cell<u64>,
    /// The requests in progress, from operators and from other nodes.
    calls: Cell<usize>,
    answers: Cell<usize>,
}

impl<E: Env, H: Host> Balancer<E, H> {
    /// Starts the balancer on `first`, where it runs until that core stops.
    pub(crate) fn start(
        env: E,
        host: H,
        (first, cores): (CoreHandle, Vec<RemoteCore>),
        election_timeout: Duration,
        stored: Directives,
    ) {
        let node = first.view().node;
        let balancer = Rc::new(Self {
            env: env.clone(),
            host,
            node,
            first,
            cores,
            election_timeout,
            directives: RefCell::new(stored.clone()),
            stored: (RefCell::new(stored), FifoLock::default()),
            outages: RefCell::default(),
            newest_shard: Cell::default(),
            due: Cell::default(),
            latest: Cell::default(),
            is_executing: Cell::default(),
            steps_done: Cell::default(),
            calls: Cell::default(),
            answers: Cell::default(),
        });
        // Hear from a running coordinator first, which knows how long nodes have been down.
        balancer.due.set(env.now() + balancer.pace().takeover(balancer.rank()));
        let port = Rc::downgrade(&balancer) as Weak<dyn BalancerPort>;
        balancer.first.commands().balancer.replace(Some(port));
        env.spawn(async move {
            select(pin!(balancer.first.stopping()), pin!(balancer.run())).await;
        });
    }

    async fn run(&self) {
        loop {
            self.env.sleep(self.pace().tick()).await;
            if self.settings().is_enabled && self.env.now() >= self.due.get() {
                let began = self.directives.borrow().clone();
                let is_busy = self.round().await || began != *self.directives.borrow();
                self.due.set(self.due.get().max(self.env.now() + self.pace().pause(is_busy)));
            }
        }
    }

    fn pace(&self) -> Pace {
        // The other cores have about as many created shards as the first.
        let created = self.first.commands().created_shards.get() * self.cores.len() as u32;
        Pace::new(self.election_timeout, self.first.view().shards + created)
    }

    fn settings(&self) -> Settings {
        self.directives.borrow().settings.1
    }

    /// Returns the members of the cluster, ordered by id.
    fn members(&self) -> Vec<NodeId> {
        let table = self.first.commands().cluster.member_table.borrow();
        table.members().map(|member| member.id).collect()
    }

    /// Returns the number of members with a lower id.
    fn rank(&self) -> usize {
        self.members().partition_point(|member| *member < self.node)
    }

    /// Merges `theirs` into this node's directives. Returns true once the result is on disk.
    ///
    /// They apply even if they cannot be stored, because a node with a full disk needs the balancer
    /// most. The next call tries again.
    async fn learn(&self, theirs: &Directives) -> bool {
        let before = self.directives.borrow().clone();
        self.directives.borrow_mut().merge(theirs);
        if before != *self.directives.borrow() {
            tracing::info!(directives = ?self.directives.borrow(), "the balancer was reconfigured");
            self.due.set(self.env.now() + self.pace().stagger(self.rank()));
        }
        let (stored, lock) = &self.stored;
        let _turn = lock.enter().await;
        let current = self.directives.borrow().clone();
        if current != *stored.borrow() {
            if let Err(error) = self.host.store(current.clone()).await {
                coracle_wal::log_warn!("cannot store the settings of the balancer: {error}");
                return false;
            }
            stored.replace(current);
        }
        true
    }

    /// Runs `job` off the core.
    async fn compute<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AdminError> {
        let (sender, result) = oneshot::channel();
        self.host.offload(Box::new(move || drop(sender.send(job()))));
        result.await.map_err(|_| AdminError::Overloaded("no thread is free to plan"))
    }
}

impl<E: Env, H: Host> BalancerPort for Balancer<E, H> {
    fn call(self: Rc<Self>, call: BalancerCall) {
        if self.calls.get() >= BALANCER_REQUESTS_MAX {
            return call.refuse(AdminError::Overloaded("too many requests to the balancer"));
        }
        self.calls.update(|calls| calls + 1);
        self.env.clone().spawn(async move {
            self.handle_call(call).await;
            self.calls.update(|calls| calls - 1);
        });
    }

    fn answer(self: Rc<Self>, request: Bytes) -> LocalBoxFuture<'static, Option<Bytes>> {
        let (sender, reply) = oneshot::channel();
        if self.answers.get() < BALANCER_REQUESTS_MAX {
            self.answers.update(|answers| answers + 1);
            // Use a task, so that a closed connection does not cancel a write to the disk.
            self.env.clone().spawn(async move {
                drop(sender.send(self.handle_request(request).await));
                self.answers.update(|answers| answers - 1);
            });
        }
        reply.map(|reply| reply.ok().flatten()).boxed_local()
    }

    fn settings_and_role(&self) -> (Settings, NodeRole) {
        (self.settings(), self.directives.borrow().role(self.node))
    }

    fn activity(&self) -> Activity {
        let is_enabled = self.settings().is_enabled;
        let idle =
            Activity { is_enabled, steps_done: self.steps_done.get(), ..Activity::default() };
        match self.latest.get() {
            Some((coordinator, Summary { is_balanced, is_obstructed, moves }, at))
                if is_enabled && self.env.now() < at + self.pace().takeover(0) =>
            {
                let coordinator = Some(coordinator);
                Activity { coordinator, is_balanced, is_obstructed, moves, ..idle }
            }
            _ => idle,
        }
    }
}
