//! [`Client`] routes proposals and queries from any process to the core that leads the shard.
//!
//! Callers `gather` their calls into a `round` per shard, within the client's `room`. The rest runs on
//! one thread of a shared pool, in tasks that a `scope` ends together:
//!
//! ```text
//! dispatch -> backlog -> writer, link, session  exactly once, in order  -> route -> connection
//!                     -> unordered              queries, proposals, batches
//! ```
//!
//! `route` chooses nodes, and `router` finds their cores. `abandoned` keeps reads from overtaking writes
//! that have timed out. `catalog` creates and deletes shards.

mod abandoned;
mod backlog;
mod batch;
mod builder;
mod carrier;
mod catalog;
mod connection;
mod deletions;
mod dispatch;
mod env;
mod error;
mod gates;
mod gather;
mod kinds;
mod link;
mod local;
mod log;
mod losses;
mod piece;
mod producer;
#[cfg(feature = "store")]
mod range_removals;
mod refusals;
mod requests;
mod room;
mod round;
mod route;
mod router;
mod scope;
mod session;
mod shards;
pub(crate) mod slots;
mod strangers;
mod unordered;
mod writer;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_base::task::origin::Origin;
use coracle_engine::call::pending;
use coracle_engine::core::{Committed, Consistency, Pending};
use coracle_engine::{Batch, BatchError, CommittedBatch};
use coracle_shard::machine::digests::Verification;
use coracle_shard::machine::layers::Layer;
use futures_channel::{mpsc, oneshot};

pub use self::builder::ClientBuilder;
pub(crate) use self::carrier::Carrier;
pub(crate) use self::catalog::{CatalogClient, Fate, NewShards};
pub use self::env::ClientEnv;
pub use self::error::ClientError;
use self::gather::Call;
use self::kinds::{FoundApp, HasName, KnownKinds};
pub use self::local::LocalClient;
pub(crate) use self::log::LogRequest;
pub(crate) use self::producer::TypedShard;
pub use self::producer::{Producer, ProducerError};
#[cfg(feature = "store")]
pub(crate) use self::range_removals::RangeRemoval;
use self::room::Permit;
#[cfg(feature = "store")]
pub(crate) use self::round::Grouping;
use self::round::Round;
pub(crate) use self::router::Contacts;
use self::router::Router;
pub(crate) use self::scope::Scoped;
use crate::catalog::messages::{Command, Record};
use crate::limits::{CLIENT_LOG_CALL_BYTES, CLIENT_TIMEOUT_MAX};
use crate::shards::reference::ShardRef;
use crate::shards::{KindReport, ShardInfo, ShardSpec};

/// A cluster client that works from any process, thread or async runtime. Clones share their
/// connections.
///
/// The client discovers members and leaders from the nodes, tracks changes, and retries a request
/// as long as that is safe and the [timeout](ClientBuilder::timeout) allows. Each call starts
/// immediately: await its result, or call `wait` on a plain thread.
///
/// Get a [`Shard`](crate::Shard) from [`create`](Self::create) or [`shard`](Self::shard), and write
/// and read through that. The `propose` methods are the lower level: they send bytes at most once,
/// in any order, to a kind [without sessions](crate::Kind::without_sessions).
///
/// ```no_run
/// use coracle::{Client, Log};
///
/// # fn main() -> Result<(), coracle::Error> {
/// let client = Client::connect(["db1:8001", "db2:8001", "db3:8001"]).wait()?;
/// let orders = client.shard::<Log>("orders").wait()?;
/// orders.write("order 17 is paid").wait()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    origin: Origin,
    /// The channel is unbounded, but each job holds a permit.
    jobs: mpsc::UnboundedSender<(ShardId, Job)>,
    gathered: Arc<gather::Shards>,
    shards: u32,
    pub(crate) kinds: Arc<KnownKinds>,
    pub(crate) timeout: Duration,
    /// The clock of the deadlines, which only the simulator replaces.
    clock: fn() -> Instant,
}

/// Connects, sends the new `Client` to `answer`, and serves its requests until all its clones are
/// dropped.
pub(crate) async fn run(
    env: impl ClientEnv,
    seeds: Vec<(String, u16)>,
    timeout: Duration,
    answer: Reply<Client>,
) {
    scope::run(env, move |env| async move {
        let deadline = env.instant() + timeout;
        let router = Router::new(env, seeds);
        let kinds = match KnownKinds::fetch(&router, deadline).await {
            Ok(kinds) => Arc::new(kinds),
            Err(error) => return drop(answer.send(Err(error))),
        };
        let (jobs, queue) = mpsc::unbounded();
        let (origin, gathered) = (Origin::current(), Arc::default());
        drop(answer.send(Ok(Client {
            origin,
            jobs,
            gathered,
            shards: router.shards.get(),
            kinds,
            timeout,
            clock: Instant::now,
        })));
        dispatch::run(router, queue).await;
    })
    .await;
}

const THREAD_ENDED: &str = "the client thread has exited, or belongs to the parent process";

impl Client {
    /// Connects with the default settings; see [`Client::builder`].
    ///
    /// # Errors
    /// Same as [`ClientBuilder::connect`].
    pub fn connect(
        addresses: impl IntoIterator<Item = impl ToString>,
    ) -> Pending<Self, ClientError> {
        Self::builder(addresses).connect()
    }

    /// Returns a builder for the cluster with nodes at these **peer** addresses, each `HOST:PORT`.
    /// One reachable address is enough.
    pub fn builder(addresses: impl IntoIterator<Item = impl ToString>) -> ClientBuilder {
        let addresses = addresses.into_iter().map(|address| address.to_string()).collect();
        ClientBuilder::new(addresses)
    }

    /// Returns a clone whose requests have another [timeout](ClientBuilder::timeout).
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(CLIENT_TIMEOUT_MAX), ..self.clone() }
    }

    /// Returns the number of fixed shards in the cluster.
    #[must_use]
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns the shard that owns `key`, like
    /// [`NodeHandle::shard_of`](crate::NodeHandle::shard_of). With several fixed kinds, use
    /// [`group`](Self::group) instead.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        slots::shard_of_slot(slots::slot_of(key), self.shards)
    }

    /// Proposes `payload` to `shard`, where it is applied **at most once**. Resolves when it is
    /// durable on a majority and applied on the leader.
    ///
    /// # Errors
    /// [`ClientError`]; [`ClientError::OutcomeUnknown`] as soon as a leader or a connection is lost
    /// with the proposal in flight. This client's next linearizable query then either shows the
    /// proposal, or ensures that it is never applied.
    pub fn propose(
        &self,
        shard: ShardId,
        payload: impl Into<Bytes>,
    ) -> Pending<Committed, ClientError> {
        self.call_plain(self.call(shard, &payload.into()))
    }

    /// Proposes a [`Batch`] to `shard` as one request. Its commands get consecutive log indexes,
    /// and each is applied **at most once**. Resolves when all are durable on a majority and
    /// applied on the leader.
    ///
    /// The batch is retried only if none of it can be in the log. If the leader fails partway
    /// through, the remaining commands are not resent. Use a [`Producer`] if you
    /// need that.
    ///
    /// # Errors
    /// [`BatchError`], caused by the errors of [`Client::propose`].
    pub fn propose_batch(
        &self,
        shard: ShardId,
        batch: Batch,
    ) -> Pending<CommittedBatch, BatchError<ClientError>> {
        self.propose_batch_at(self.now(), shard, batch)
    }

    pub(crate) fn open_producer<K>(&self, shard: ShardId) -> Producer<K> {
        let ((rounds, receiver), sessions) = (mpsc::unbounded(), producer::Sessions::default());
        let admitted = self.admit(shard, 0).map(|permit| {
            let kind = RequestKind::Produce(receiver, self.timeout, sessions.clone());
            self.enqueue(self.now(), shard, kind, permit);
        });
        Producer::new(rounds, sessions, admitted.err())
    }

    /// Queries the state machine of `shard`. Linearizable queries go to the leader. Other queries
    /// go to the node that responded first when the client connected, as long as that node can
    /// serve them.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn query(
        &self,
        shard: ShardId,
        request: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Pending<Bytes, ClientError> {
        self.call_query(self.call(shard, &request.into()), consistency)
    }

    /// Compares [digests](crate::digests) of the whole states of the replicas of `shard`, at one log
    /// index. Replicas that do not reply within the [timeout](ClientBuilder::timeout) are reported
    /// as missing.
    ///
    /// # Errors
    /// [`ClientError::Rejected`] if the state machine provides no digest, and
    /// [`ClientError::Unavailable`] without a leader. Replicas that differ are a result, and not an
    /// error.
    pub fn verify(&self, shard: ShardId) -> Pending<Verification, ClientError> {
        self.submit(shard, |answer| RequestKind::Unordered(Request::Verify(answer)))
    }

    /// Returns the kind of `shard`, unless the node that was asked does not report it.
    pub(crate) fn kind_of(&self, shard: ShardId) -> Pending<Option<KindReport>, ClientError> {
        match shard.is_fixed() && self.kinds.app.fixed_kind(shard).is_none() {
            true => Pending::ready(Ok(None)),
            false => self.submit(shard, |answer| RequestKind::Unordered(Request::Kind(answer))),
        }
    }

    /// Returns the way to reach the nodes without this client, unless their network is simulated.
    pub(crate) fn contacts(&self) -> Pending<Option<Contacts>, ClientError> {
        let shard = ShardId::CATALOG;
        self.submit_admitted(shard, self.reserve(shard, 0), RequestKind::Contacts)
    }

    /// Sends a request to the log of `shard`, and resolves to the encoded reply.
    pub(crate) fn call_log(
        &self,
        shard: ShardId,
        request: LogRequest,
    ) -> Pending<Bytes, ClientError> {
        // The request makes calls of its own. Requests must leave room for those, or they could all
        // wait for each other.
        let _room_for_call = match self.admit(shard, CLIENT_LOG_CALL_BYTES) {
            Ok(permit) => permit,
            Err(error) => return Pending::ready(Err(error)),
        };
        self.submit(shard, |answer| RequestKind::Log(Box::new((request, self.clone())), answer))
    }

    /// Resolves after a short time on the client's clock.
    pub(crate) fn pause(&self) -> Pending<(), ClientError> {
        let shard = ShardId::CATALOG;
        self.submit_admitted(shard, self.reserve(shard, 0), RequestKind::Pause)
    }

    /// Returns the count of the bytes that this client's streams read ahead.
    pub(crate) fn stream_bytes(&self) -> &Arc<AtomicUsize> {
        &self.gathered.stream_bytes
    }

    #[inline]
    pub(crate) fn now(&self) -> Instant {
        (self.clock)()
    }

    fn submit<T>(
        &self,
        shard: ShardId,
        kind: impl FnOnce(Reply<T>) -> RequestKind,
    ) -> Pending<T, ClientError> {
        self.submit_admitted(shard, self.admit(shard, 0), kind)
    }

    fn submit_admitted<T>(
        &self,
        shard: ShardId,
        admitted: Result<Permit, ClientError>,
        kind: impl FnOnce(Reply<T>) -> RequestKind,
    ) -> Pending<T, ClientError> {
        let permit = match admitted {
            Ok(permit) => permit,
            Err(error) => return Pending::ready(Err(error)),
        };
        let (answer, pending) = pending::channel(ClientError::OutcomeUnknown(THREAD_ENDED.into()));
        self.enqueue(self.now(), shard, kind(answer), permit);
        pending
    }

    fn enqueue(&self, now: Instant, shard: ShardId, kind: RequestKind, permit: Permit) {
        self.send(shard, Job::Single { deadline: now + self.timeout, kind, permit });
    }

    fn send(&self, shard: ShardId, job: Job) {
        // If the thread has exited, the job is dropped, which reports the failure to the caller.
        drop(self.jobs.unbounded_send((shard, job)));
    }
}

/// Returns the layers of the state machine of `shard`, outermost first, or `None` if the
/// responding node does not know them.
///
/// # Errors
/// [`ClientError`].
pub fn layers_of(client: &Client, shard: ShardId) -> Pending<Option<Vec<Layer>>, ClientError> {
    client.submit(shard, |answer| RequestKind::Unordered(Request::Layers(answer)))
}

type Reply<T> = oneshot::Sender<Result<T, ClientError>>;

/// Work for the client's thread.
#[derive(Debug)]
enum Job {
    /// It needs no permit, because it waits only for calls that have one.
    #[cfg(feature = "store")]
    Rest(Rest),
    Round(Round),
    Single {
        deadline: Instant,
        kind: RequestKind,
        permit: Permit,
    },
}

/// The remaining steps of a call that its caller has dropped.
#[cfg(feature = "store")]
struct Rest(futures_util::future::BoxFuture<'static, ()>);

#[cfg(feature = "store")]
coracle_base::opaque_debug!(Rest);

#[derive(Debug)]
enum RequestKind {
    Unordered(Request),
    /// Starts a producer with this timeout.
    Produce(mpsc::UnboundedReceiver<Round>, Duration, producer::Sessions),
    /// Waits for half an election timeout.
    Pause(Reply<()>),
    /// A request with the client that makes its calls. The timeout does not count the time that a
    /// read waits for commands.
    Log(Box<(LogRequest, Client)>, Reply<Bytes>),
    Catalog(Box<CatalogCall>),
    Contacts(Reply<Option<Contacts>>),
}

/// A call that concerns a shard's name.
#[derive(Debug)]
enum CatalogCall {
    Create(String, ShardSpec, Reply<ShardId>),
    Find(String, Reply<Option<ShardInfo>>),
    /// Lists the shards after a name, until it has at least a number of them.
    List(String, usize, Reply<Vec<ShardInfo>>),
    Identify(Vec<u32>, Reply<Vec<ShardInfo>>),
    Application(String, HasName, Reply<FoundApp>),
    /// Lists the shards from an id on.
    ListSince(u32, Reply<Option<NewShards>>),
    DeletedOfKind(Range<u32>, String, Reply<Vec<ShardId>>),
    /// Finds out whether the catalog has been restored or recovered since it gave out an id.
    IsRestoredSince(ShardId, Reply<bool>),
    /// Deletes a shard, and perhaps its messages.
    Delete(ShardRef, bool, Reply<bool>),
    Reserve(String, ShardSpec, u64, Reply<Record>),
    Change(Command, Reply<Option<Record>>),
}

/// A request that needs no ordering relative to other requests.
#[derive(Debug)]
enum Request {
    Layers(Reply<Option<Vec<Layer>>>),
    Kind(Reply<Option<KindReport>>),
    Verify(Reply<Verification>),
}
