//! Test support: a mock core for protocols built on handles, a standalone peer listener, and log
//! record encoders for fuzzing.
//!
//! [`CoreHandle::detached`] returns a handle without a core. A test uses these functions to act as
//! the core: it takes the requests in order, and answers each one immediately or later.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::task::cancel::Cancel;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::membership::Reconfiguration;
use coracle_raft::{Base, Entry, HardState};
use coracle_wal::{Lsn, RecordView};

use crate::call::answer;
use crate::core::event_queue::EventQueue;
use crate::error::{AdminError, ProposeError, QueryError};
use crate::intake::command::{Command, Committed, Consistency, Position};
use crate::intake::command_queue::Request;
use crate::intake::handle::CoreHandle;
use crate::intake::remote::ClientService;
use crate::intake::status::{CoreCounters, ShardStatus};
use crate::limits::Limits;
use crate::log;
use crate::log::{RecoveredShard, Recovery, ReplayError};
use crate::snapshot::transfer::serve::SnapshotService;
use crate::transport::cluster::Cluster;
use crate::transport::connection::Endpoint;
use crate::transport::manager::ConnectionManager;
use crate::transport::view::{ClusterView, MemberView, Replicas};
use crate::transport::wire::Hello;

/// The reply channel of a request. Dropping it simulates a core that has gone away.
#[derive(Debug)]
pub struct Answer<T, E>(answer::Answer<Result<T, E>>);

impl<T, E> Answer<T, E> {
    /// Completes the request. Returns `false` if the caller has stopped waiting.
    pub fn send(self, outcome: Result<T, E>) -> bool {
        self.0.send(outcome).is_ok()
    }
}

/// A request as the core sees it.
#[derive(Debug)]
pub enum TestRequest {
    /// A proposal, or an in-order read, which may become a proposal.
    Propose {
        /// The shard.
        shard: ShardId,
        /// The proposed command.
        payload: Bytes,
        /// The reply channel.
        answer: Answer<Committed, ProposeError>,
    },
    /// A query.
    Query {
        /// The shard.
        shard: ShardId,
        /// The query.
        payload: Bytes,
        /// The required consistency.
        consistency: Consistency,
        /// The reply channel.
        answer: Answer<Bytes, QueryError>,
    },
    /// A request for a shard's status.
    Status {
        /// The shard.
        shard: ShardId,
        /// The reply channel.
        answer: Answer<ShardStatus, QueryError>,
    },
    /// A change of a shard's membership.
    Reconfigure {
        /// The shard.
        shard: ShardId,
        /// The change.
        change: Reconfiguration,
        /// The reply channel.
        answer: Answer<Position, AdminError>,
    },
    /// A request to take a snapshot.
    Snapshot {
        /// The shard.
        shard: ShardId,
        /// The reply channel.
        answer: Answer<LogIndex, AdminError>,
    },
    /// A leadership transfer.
    Transfer {
        /// The shard.
        shard: ShardId,
        /// The target, or `None` for any eligible node.
        to: Option<NodeId>,
        /// The reply channel.
        answer: Answer<NodeId, AdminError>,
    },
}

/// Takes the oldest request that the handle or one of its clones has submitted.
pub fn take_request(handle: &CoreHandle) -> Option<TestRequest> {
    let command = match handle.commands().pop()? {
        Request::Feed { .. }
        | Request::Gate { .. }
        | Request::LeadingQuery { .. }
        | Request::Round { .. } => {
            unreachable!("only the peer port makes this request")
        }
        Request::Command(command) => command,
        Request::Propose { shard, payload, answer }
        | Request::ReadInOrder { shard, payload, answer } => {
            let answer = Answer(answer::Answer::Pooled(answer));
            return Some(TestRequest::Propose { shard, payload, answer });
        }
        Request::Query { shard, payload, consistency, answer } => {
            let answer = Answer(answer::Answer::Pooled(answer));
            return Some(TestRequest::Query { shard, payload, consistency, answer });
        }
    };
    Some(match command {
        Command::Propose { shard, payload, answer, .. } => {
            TestRequest::Propose { shard, payload, answer: Answer(answer.into()) }
        }
        Command::Query { shard, payload, consistency, answer } => {
            TestRequest::Query { shard, payload, consistency, answer: Answer(answer.into()) }
        }
        Command::Status { shard, answer } => {
            TestRequest::Status { shard, answer: Answer(answer.into()) }
        }
        Command::Reconfigure { shard, change, answer } => {
            TestRequest::Reconfigure { shard, change, answer: Answer(answer.into()) }
        }
        Command::Snapshot { shard, answer } => {
            TestRequest::Snapshot { shard, answer: Answer(answer.into()) }
        }
        Command::Transfer { shard, to, answer } => {
            TestRequest::Transfer { shard, to, answer: Answer(answer.into()) }
        }
        other => unreachable!("no handle asks for it: {other:?}"),
    })
}

/// Changes the cluster view of the handle and its clones.
pub fn change_view(handle: &CoreHandle, change: impl FnOnce(&mut ClusterView)) {
    change(&mut handle.commands().cluster.view.borrow_mut());
}

/// Sets the maximum staleness of follower reads. See [`CoreHandle::replica_reads`].
pub fn set_replica_read_staleness(handle: &CoreHandle, bound: Option<Duration>) {
    handle.commands().replica_read_staleness.set(bound);
}

/// Changes the counters that the handle and its clones see.
pub fn change_counters(handle: &CoreHandle, change: impl FnOnce(&mut CoreCounters)) {
    let mut counters = handle.counters();
    change(&mut counters);
    handle.commands().counters.set(counters);
}

/// Accepts peers like a core that identifies itself with `hello`, and serves them snapshots. No
/// core processes their messages.
pub fn accept_peers<E: Env>(
    env: &E,
    listener: E::Listener,
    hello: Hello,
    members: Vec<MemberView>,
    snapshots: Option<Rc<SnapshotService<E::Disk>>>,
) {
    let view = ClusterView {
        cluster_id: hello.cluster_id.clone(),
        node: hello.node,
        core: hello.core,
        shards: hello.shards,
        replicas: Replicas::on_all(hello.shards, &members),
        members,
        leaders: Vec::new(),
    };
    let silence_max = Duration::from_secs(1);
    let clients =
        ClientService::new(CoreHandle::detached(view.clone()), hello.cores, silence_max, None, &[]);
    let limits = Limits::default();
    let endpoint = Endpoint {
        cluster: Rc::new(Cluster::new(view, hello.identity)),
        inbound: Rc::new(EventQueue::new(limits)),
        limits: Rc::new(limits),
    };
    let (properties, layers) = Default::default();
    ConnectionManager::new(endpoint, Cancel::default(), hello, properties, layers, silence_max)
        .start(env, listener, snapshots, clients);
}

/// Replays a core's log records like a restart without snapshots, and returns every usable shard.
///
/// # Errors
/// Returns [`ReplayError`] for records that this version cannot have written.
pub fn replay<'a>(
    found: impl IntoIterator<Item = RecordView<'a>>,
) -> Result<BTreeMap<ShardId, RecoveredShard>, ReplayError> {
    let mut recovery = Recovery::new(u64::MAX);
    found.into_iter().for_each(|record| recovery.record(&record, Lsn(0)));
    let shards = recovery.finish(&BTreeMap::new())?.shards;
    Ok(shards.into_iter().filter_map(|(id, shard)| Some((id, shard.ok()?))).collect())
}

/// Returns the kind and payload of an entry's record.
pub fn entry_record(shard: ShardId, entry: &Entry) -> (u8, Vec<u8>) {
    run_record(shard, entry, false)
}

/// Returns the kind and payload of a hard state's record.
pub fn hard_state_record(shard: ShardId, state: &HardState) -> (u8, Vec<u8>) {
    let head = log::hard_state_head(state);
    let record = log::hard_state_record(shard, &head);
    (record.kind, [record.head, record.body].concat())
}

/// Returns the kind and payload of a rewritten entry's record.
pub fn kept_record(shard: ShardId, entry: &Entry) -> (u8, Vec<u8>) {
    run_record(shard, entry, true)
}

fn run_record(shard: ShardId, entry: &Entry, is_kept: bool) -> (u8, Vec<u8>) {
    let run = entry.clone().into();
    let head = log::run_head(&run);
    let record = log::run_record(shard, &head, &run, is_kept);
    (record.kind, [record.head, record.body].concat())
}

/// Returns the kind and payload of a log base's record.
pub fn base_record(shard: ShardId, base: &Base) -> (u8, Vec<u8>) {
    let head = log::base_head(base);
    let record = log::base_record(shard, &head);
    (record.kind, [record.head, record.body].concat())
}
