//! State shared by the tasks of one core's server: settings, counters and clients.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::error::{ProposeError, QueryError};
use coracle::service::{CoreHandle, Env};
use coracle::{Consistency, ShardId};

use super::acl::{self, Directory, Users};
use super::client::Client;
use super::clock::Clocks;
use super::cluster::Topology;
use super::command_stats::CommandStats;
use super::expiry::ExpiryPlan;
use super::kv::TIME_MUST_ADVANCE;
use super::kv::op::{Encoder, Head};
use super::leadership::Leaderships;
use super::limits::{FIND_LEADERS_MAX, READ_REFUSED_PAUSE, SLOTS, TIME_ADVANCES_MAX};
use super::metrics::CoreMetrics;
use super::refusal;
use super::resp::Protocol;
use super::settings::Settings;
use super::waiter::Waiter;
use super::watch::Watches;

/// Counters for `INFO`, since the server was started or `CONFIG RESETSTAT`.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) connections: Cell<u64>,
    pub(super) rejected: Cell<u64>,
    pub(super) commands: Cell<u64>,
    pub(super) input_bytes: Cell<u64>,
    pub(super) output_bytes: Cell<u64>,
    pub(super) errors: Cell<u64>,
    pub(super) denied_logins: Cell<u64>,
    pub(super) denied_commands: Cell<u64>,
    pub(super) denied_keys: Cell<u64>,
}

pub(super) fn add(counter: &Cell<u64>, number: u64) {
    counter.set(counter.get().wrapping_add(number));
}

impl Stats {
    pub(super) fn reset(&self) {
        let Self {
            connections,
            rejected,
            commands,
            input_bytes,
            output_bytes,
            errors,
            denied_logins,
            denied_commands,
            denied_keys,
        } = self;
        let traffic = [connections, rejected, commands, input_bytes, output_bytes, errors];
        for counter in traffic.into_iter().chain([denied_logins, denied_commands, denied_keys]) {
            counter.set(0);
        }
    }
}

/// The state that a core's server shares with the other threads of its node.
#[derive(Clone, Default)]
pub(super) struct NodeHandles {
    pub(super) directory: Directory,
    pub(super) acl_log: Arc<acl::Log>,
    pub(super) metrics: Arc<CoreMetrics>,
}

/// The shared state of one core's server.
pub(super) struct Shared<E: Env> {
    pub(super) env: E,
    pub(super) core: CoreHandle,
    /// The client address of this core.
    pub(super) address: String,
    pub(super) stats: Stats,
    pub(super) command_stats: CommandStats,
    pub(super) settings: Settings,
    pub(super) metrics: Arc<CoreMetrics>,
    pub(super) acl_log: Arc<acl::Log>,
    pub(super) directory: Directory,
    /// The users currently in effect for this core's connections.
    pub(super) users: RefCell<Users>,
    /// Random ID that changes with every start.
    pub(super) run_id: String,
    pub(super) clocks: Clocks,
    pub(super) clients: RefCell<BTreeMap<u64, Rc<Client>>>,
    /// Notified when a client leaves.
    pub(super) client_left: Waiter,
    pub(super) next_client: Cell<u64>,
    pub(super) expiry: ExpiryPlan,
    /// Receive buffer memory beyond the buffers' initial size.
    pub(super) read_bytes: Cell<usize>,
    /// An empty receive buffer. Idle connections on io_uring without TLS hold none of their own.
    pub(super) spare_input: Cell<BytesMut>,
    /// Payload bytes of unanswered proposals and queries.
    pub(super) payload_bytes: Cell<usize>,
    /// Memory used or reserved for the unsent replies of all clients.
    pub(super) reply_bytes: Rc<Cell<usize>>,
    /// Memory of the commands that all clients have queued since `MULTI`.
    pub(super) queued_bytes: Rc<Cell<usize>>,
    /// When the log last rejected a read.
    pub(super) read_refused: Cell<Option<Duration>>,
    /// Number of payloads that were proposed in parts.
    pub(super) long_entries: Cell<u64>,
    pub(super) watches: Watches,
    pub(super) leaderships: Leaderships,
    pub(super) started: Duration,
    /// Whether all leaders have been known at some point since startup, or the wait for them has
    /// timed out.
    knew_leaders: Cell<bool>,
    /// Set to stop housekeeping.
    pub(super) stopping: Cell<bool>,
    encoder: RefCell<Encoder>,
}

impl<E: Env> Shared<E> {
    pub(super) fn new(
        env: E,
        core: CoreHandle,
        clients_max: usize,
        address: String,
        NodeHandles { directory, acl_log, metrics }: NodeHandles,
    ) -> Self {
        let started = env.now();
        let settings = Settings::new(clients_max, core.memory_limit());
        let run_id = [0; 3].map(|_| format!("{:016x}", env.random())).concat()[..40].to_owned();
        Self {
            env,
            core,
            address,
            stats: Stats::default(),
            command_stats: CommandStats::default(),
            settings,
            metrics,
            acl_log,
            users: directory.users().into(),
            directory,
            run_id,
            clocks: Clocks::default(),
            clients: RefCell::default(),
            client_left: Waiter::default(),
            next_client: Cell::new(1),
            expiry: ExpiryPlan::default(),
            read_bytes: Cell::new(0),
            spare_input: Cell::default(),
            payload_bytes: Cell::new(0),
            reply_bytes: Rc::default(),
            queued_bytes: Rc::default(),
            read_refused: Cell::new(None),
            long_entries: Cell::default(),
            watches: Watches::default(),
            leaderships: Leaderships::default(),
            started,
            knew_leaders: Cell::new(false),
            stopping: Cell::new(false),
            encoder: RefCell::default(),
        }
    }

    /// Applies the current permissions to all connections, and closes those whose user was deleted.
    pub(super) fn refresh_users(&self) {
        let users = self.directory.users();
        if self.users.replace(users.clone()).is_same(&users) {
            return;
        }
        for client in self.clients.borrow().values() {
            if !client.login.refresh(&users) {
                client.drain();
            }
        }
    }

    /// Updates the number of clients and its limit in the metrics.
    pub(super) fn publish_clients(&self) {
        self.metrics.clients.set(self.clients.borrow().len() as u64);
        self.metrics.clients_max.set(self.settings.clients_max.get());
    }

    /// Counts an error reply and returns it.
    pub(super) fn count_error(&self, reply: Bytes) -> Bytes {
        add(&self.stats.errors, 1);
        reply
    }

    /// Counts a failed proposal and returns its error reply.
    pub(super) fn proposal_failed(&self, slot: u16, why: &ProposeError) -> Bytes {
        self.count_error(refusal::of_proposal(&self.core.view(), slot, why))
    }

    /// Queries a shard. Returns the answer or the error reply.
    pub(super) async fn ask(
        &self,
        (shard, slot): (ShardId, u16),
        payload: &Bytes,
        stale: bool,
    ) -> Result<Bytes, Bytes> {
        let first = self.core.query(shard, payload.clone(), self.consistency(stale)).await;
        self.settle((shard, slot), payload, stale, first).await
    }

    /// Like [`Self::ask`], but takes the result of the first attempt. Advances the log time and
    /// repeats the query if the answer requires it.
    pub(super) async fn settle(
        &self,
        (shard, slot): (ShardId, u16),
        payload: &Bytes,
        stale: bool,
        first: Result<Bytes, QueryError>,
    ) -> Result<Bytes, Bytes> {
        let (mut result, consistency) = (first, self.consistency(stale));
        for _ in 0..TIME_ADVANCES_MAX {
            match result {
                Ok(answer) if answer == TIME_MUST_ADVANCE => {}
                Ok(answer) => return Ok(answer),
                Err(why) => {
                    return Err(self.count_error(refusal::of_query(&self.core.view(), slot, &why)));
                }
            }
            let tick = self.tick(shard);
            if let Err(why) = self.core.propose(shard, tick).await {
                return Err(self.proposal_failed(slot, &why));
            }
            result = self.core.query(shard, payload.clone(), consistency).await;
        }
        Err(refusal::overloaded("keys expire faster than this shard can tell"))
    }

    /// Returns whether this core is still discovering the leaders after startup.
    pub(super) fn is_finding_leaders(&self) -> bool {
        if !self.knew_leaders.get() {
            let is_late = self.env.now().saturating_sub(self.started) > FIND_LEADERS_MAX;
            let served = Topology::of(&self.core.view()).slots_served;
            self.knew_leaders.set(is_late || served == SLOTS);
        }
        !self.knew_leaders.get()
    }

    /// Returns the cluster's time. While that is unknown it returns 0, which leaves the time of a shard
    /// where it is.
    pub(super) fn unix_ms(&self) -> u64 {
        self.core.unix_ms(&self.env).unwrap_or(0)
    }

    /// Returns the timestamp for entries of a shard that this core leads.
    pub(super) fn now_ms(&self, shard: ShardId) -> u64 {
        self.clocks.now_ms(shard, self.unix_ms(), self.env.now())
    }

    /// Returns whether reads that could be queries may go through the log. This is disabled for a
    /// while after the log rejects a read, for example on a full disk.
    pub(super) fn log_takes_reads(&self) -> bool {
        let refused = self.read_refused.get();
        refused.is_none_or(|at| self.env.now().saturating_sub(at) > READ_REFUSED_PAUSE)
    }

    /// Encodes the entry that advances a shard's log time to now.
    pub(super) fn tick(&self, shard: ShardId) -> Bytes {
        let mut encoder = self.encoder.borrow_mut();
        let now_ms = self.now_ms(shard);
        encoder.set_head(Head { protocol: Protocol::Resp2, stale: false, now_ms });
        encoder.tick()
    }

    /// Builds a payload with the cluster's time.
    pub(super) fn encode(
        &self,
        protocol: Protocol,
        stale: bool,
        build: impl FnOnce(&mut Encoder) -> Bytes,
    ) -> Bytes {
        let mut encoder = self.encoder.borrow_mut();
        encoder.set_head(Head { protocol, stale, now_ms: self.unix_ms() });
        build(&mut encoder)
    }

    /// Returns the consistency level of a read. Stale reads, which followers may answer, use the
    /// level that the operator configured.
    pub(super) fn consistency(&self, stale: bool) -> Consistency {
        if stale { self.core.replica_reads() } else { Consistency::Linearizable }
    }

    /// Returns the shards that this core leads or, if `replicas` is set, all shards that it hosts a
    /// replica of.
    pub(super) fn shards(&self, replicas: bool) -> Vec<ShardId> {
        let view = self.core.view();
        (0..view.shards)
            .map(ShardId)
            .filter(|shard| {
                replicas && view.may_hold(view.node, *shard)
                    || view.leader(*shard) == Some(view.node)
            })
            .filter(|shard| view.is_local(*shard))
            .collect()
    }
}
