//! [`SessionClient`] retries requests until they are answered, and applies each only once.

use std::future::Future;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use coracle_engine::layers::Layer;
use coracle_engine::session::{
    Answer, BeginError, ClientSession, Malformed, OpenError, RequestError, RequestId, SessionReply,
};
use coracle_engine::{ProposeError, ShardId};
use thiserror::Error;

use crate::node::NodeHandle;

/// The reason that a session request failed.
#[derive(Debug, Error)]
pub enum SessionError {
    /// All attempts failed. A request stays pending: retry it with [`SessionClient::resume`], or
    /// abandon it with [`SessionClient::give_up`].
    #[error("no response after {attempts} attempts; last error: {last}")]
    Unanswered {
        /// The request, or `None` if another session operation failed.
        request: Option<RequestId>,
        /// Number of attempts made.
        attempts: u32,
        /// The error of the last attempt.
        last: ProposeError,
    },
    /// The request was not applied and never will be.
    #[error(transparent)]
    Refused(ProposeError),
    /// The session could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The request could not be started.
    #[error(transparent)]
    Begin(#[from] BeginError),
    /// The shard responded, but without a result from the state machine.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The session to keep alive or close no longer exists.
    #[error("the session has expired; open another one")]
    Expired,
    /// The shard's response is not a valid session reply.
    #[error("not a valid session reply: {0}")]
    Malformed(#[from] Malformed),
}

/// A session with one shard, through nodes that run in this process.
///
/// The shard's state machine must be wrapped in [`Sessions`](crate::Sessions). After any retryable
/// failure, including an unknown outcome, the request is resent to the current leader, and the
/// shard applies it only once. Between attempts, the client awaits `pause` with the number of
/// attempts so far. The caller supplies `pause` because these futures do not depend on a particular
/// runtime. Its delay should grow to about an election timeout.
///
/// Several requests may be in flight at once, up to the session's window. Dropping a future leaves
/// its request pending, as [`SessionError::Unanswered`] does.
///
/// ```no_run
/// use std::time::Duration;
///
/// use bytes::{BufMut, Bytes, BytesMut};
/// use coracle::{Apply, Config, Node, NodeId, SessionClient, Sessions, ShardId, StateMachine};
/// # async fn sleep(_: Duration) {} // that of your runtime
///
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) {
///         self.0 += 1;
///         reply.put_u64(self.0);
///     }
///
///     fn query(&self, _: &Bytes, reply: &mut BytesMut) {
///         reply.put_u64(self.0);
///     }
/// }
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let member = "1=127.0.0.1:7001,127.0.0.1:8001".parse()?;
/// let config = Config::new(NodeId(1), "data", vec![member]);
/// let node = Node::builder(config, |_| Box::new(Sessions::new(Counter(0)))).start()?;
///
/// let pause = |attempts: u32| sleep(Duration::from_millis(10 * u64::from(attempts.min(50))));
/// let client = SessionClient::open(vec![node.handle()], ShardId(0), 100, pause).await?;
/// let answer = client.request(b"increment").await?;
/// println!("{:?}, applied by an earlier attempt: {}", answer.reply, answer.is_duplicate);
/// client.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct SessionClient<P> {
    way: Way<P>,
    /// The lock is held only briefly, and never across an await.
    session: Mutex<ClientSession>,
}

/// Routes entries to the shard's leader.
#[derive(Debug)]
struct Way<P> {
    nodes: Vec<NodeHandle>,
    shard: ShardId,
    attempts_max: u32,
    pause: P,
    /// Index of the node that last succeeded.
    leader: AtomicUsize,
}

impl<P, F> SessionClient<P>
where
    P: Fn(u32) -> F,
    F: Future<Output = ()>,
{
    /// Opens a session with `shard` through `nodes`, which must not be empty. Each request makes up
    /// to `attempts_max` attempts.
    ///
    /// # Errors
    /// [`SessionError`]. If the shard opened a session despite the error, that session eventually
    /// expires.
    pub async fn open(
        nodes: Vec<NodeHandle>,
        shard: ShardId,
        attempts_max: u32,
        pause: P,
    ) -> Result<Self, SessionError> {
        assert!(!nodes.is_empty(), "a session client needs at least one node");
        let lacks_sessions = |layers: &[Layer]| !layers.iter().any(|layer| layer.is_sessions());
        if nodes.iter().filter_map(|node| node.layers(shard)).any(lacks_sessions) {
            let why = Malformed("the shard has no sessions: add them with `Kind::sessions_since`");
            return Err(OpenError::from(why).into());
        }
        let way = Way { nodes, shard, attempts_max, pause, leader: AtomicUsize::new(0) };
        let reply = way.propose(None, &ClientSession::open(), || {}).await?;
        Ok(Self { way, session: Mutex::new(ClientSession::opened(&reply)?) })
    }

    /// Applies `payload` to the state machine once, and resolves to its reply.
    ///
    /// # Errors
    /// [`SessionError`]. After [`SessionError::Begin`] or [`SessionError::Refused`], the request is
    /// definitely not applied. For the other variants, see their documentation.
    pub async fn request(&self, payload: &[u8]) -> Result<Answer, SessionError> {
        let (request, payload) = self.lock().begin(payload)?;
        self.finish(request, payload, false).await
    }

    /// Retries a request that was left unanswered.
    ///
    /// # Errors
    /// Same as [`SessionClient::request`].
    pub async fn resume(&self, request: RequestId) -> Result<Answer, SessionError> {
        let payload = self.lock().again(request).ok_or(RequestError::NotWaiting(request))?;
        self.finish(request, payload, true).await
    }

    /// Abandons a request that was left unanswered. It may already have been applied, and may still
    /// be applied before the session's next request, but not after it.
    pub fn give_up(&self, request: RequestId) {
        self.lock().give_up(request);
    }

    /// Returns the unanswered requests, oldest first.
    pub fn waiting(&self) -> Vec<RequestId> {
        self.lock().waiting().collect()
    }

    /// Keeps an idle session from expiring. Call it well before [`ClientSession::idle_timeout_ms`]
    /// elapses.
    ///
    /// # Errors
    /// [`SessionError`].
    pub async fn keep_alive(&self) -> Result<(), SessionError> {
        let payload = self.lock().keep_alive();
        self.small(payload).await
    }

    /// Closes the session. Otherwise the shard keeps it until its idle timeout.
    ///
    /// # Errors
    /// [`SessionError`]. [`SessionError::Expired`] can also mean that an earlier attempt closed the
    /// session.
    pub async fn close(self) -> Result<(), SessionError> {
        let payload = self.lock().close();
        self.small(payload).await
    }

    async fn small(&self, payload: Bytes) -> Result<(), SessionError> {
        let reply = self.way.propose(None, &payload, || {}).await?;
        match SessionReply::decode(&reply)? {
            SessionReply::Done => Ok(()),
            SessionReply::UnknownSession => Err(SessionError::Expired),
            _ => Err(Malformed("the reply does not match the request").into()),
        }
    }

    async fn finish(
        &self,
        request: RequestId,
        mut payload: Bytes,
        was_sent: bool,
    ) -> Result<Answer, SessionError> {
        // After any unknown outcome, a copy of the request may be in the log.
        let doubts = AtomicU32::new(was_sent.into());
        let unknown = || {
            doubts.fetch_add(1, Ordering::Relaxed);
            self.lock().again(request);
        };
        let mut full = 0;
        loop {
            let answer = match self.way.propose(Some(request), &payload, unknown).await {
                Ok(reply) => self.lock().answered(request, &reply),
                // The earlier attempt may have gone to a leader with another program.
                Err(SessionError::Refused(last)) if doubts.load(Ordering::Relaxed) > 0 => {
                    let attempts = doubts.into_inner() + 1;
                    return Err(SessionError::Unanswered {
                        request: Some(request),
                        attempts,
                        last,
                    });
                }
                Err(SessionError::Refused(error)) => {
                    self.lock().give_up(request);
                    return Err(SessionError::Refused(error));
                }
                Err(error) => return Err(error),
            };
            match answer {
                Err(RequestError::Full) if full < self.way.attempts_max => {
                    full += 1;
                    (self.way.pause)(full).await;
                    if self.way.is_upgraded().await {
                        payload = self.lock().in_turn(request).unwrap_or(payload);
                    }
                }
                other => return Ok(other?),
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, ClientSession> {
        // Ignore poisoning, because no panic can occur midway through a session update.
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<P, F> Way<P>
where
    P: Fn(u32) -> F,
    F: Future<Output = ()>,
{
    /// Returns true if no member still runs the first release of Coracle, which does not support
    /// `RequestInTurn` entries.
    async fn is_upgraded(&self) -> bool {
        let cores = self.nodes[self.leader.load(Ordering::Relaxed)].status().await;
        cores.iter().any(|core| core.identity.is_some_and(|identity| identity.settled))
    }

    /// Proposes an entry to successive nodes until it is applied, and returns the reply. Calls
    /// `unknown` whenever a failed attempt may have reached the log.
    async fn propose(
        &self,
        request: Option<RequestId>,
        payload: &Bytes,
        unknown: impl Fn(),
    ) -> Result<Bytes, SessionError> {
        let mut at = self.leader.load(Ordering::Relaxed);
        let mut attempts = 0;
        loop {
            let error = match self.nodes[at].propose(self.shard, payload.clone()).await {
                Ok(committed) => {
                    self.leader.store(at, Ordering::Relaxed);
                    return Ok(committed.reply);
                }
                Err(error) => error,
            };
            if error.rejection().is_some() {
                return Err(SessionError::Refused(error));
            }
            attempts += 1;
            let mut hint = None;
            match &error {
                ProposeError::TooLarge { .. } | ProposeError::UnknownShard(_) => {
                    return Err(SessionError::Refused(error));
                }
                ProposeError::OutcomeUnknown { .. }
                | ProposeError::StorageFailed(_)
                | ProposeError::Stopped { in_log: true, .. } => unknown(),
                ProposeError::NotLeader { leader, .. } => {
                    hint = self.nodes.iter().position(|node| Some(node.id()) == *leader);
                }
                ProposeError::Overloaded(_) | ProposeError::NoSpace => hint = Some(at),
                ProposeError::ShuttingDown | ProposeError::Stopped { .. } => {}
            }
            if attempts >= self.attempts_max {
                return Err(SessionError::Unanswered { request, attempts, last: error });
            }
            at = hint.unwrap_or((at + 1) % self.nodes.len());
            (self.pause)(attempts).await;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use bytes::{BufMut, BytesMut};
    use futures_util::future::join_all;

    use super::*;
    use crate::node::local_cluster::tests::two_shards;
    use crate::{Apply, Consistency, LocalCluster, Sessions, StateMachine};

    #[derive(Default)]
    struct Counter(u64);

    impl StateMachine for Counter {
        fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) {
            self.0 += 1;
            reply.put_u64(self.0);
        }

        fn query(&self, _: &Bytes, reply: &mut BytesMut) {
            reply.put_u64(self.0);
        }
    }

    const SHARD: ShardId = ShardId(1);

    fn counters(dir: &tempfile::TempDir, nodes: u16) -> LocalCluster {
        let machines = |_| Box::new(Sessions::new(Counter::default())) as Box<dyn StateMachine>;
        LocalCluster::start(&two_shards(dir, nodes), machines).unwrap()
    }

    /// Gives an election time to complete. Blocking is fine, since the test's thread has no other
    /// work.
    async fn pause(_: u32) {
        std::thread::sleep(Duration::from_millis(2));
    }

    async fn requests(nodes: Vec<NodeHandle>) {
        // The client finds the leader regardless of the order of the nodes.
        let client = SessionClient::open(nodes.clone(), SHARD, 10_000, pause).await.unwrap();
        let answers = join_all((0..20).map(|_| client.request(b"+"))).await;
        let mut counts: Vec<u64> = answers
            .into_iter()
            .map(|answer| answer.unwrap().reply.unwrap()[..].try_into().map(u64::from_be_bytes))
            .collect::<Result<_, _>>()
            .unwrap();
        counts.sort_unstable();
        assert_eq!(counts, (1..=20).collect::<Vec<u64>>());
        assert!(client.waiting().is_empty());

        // Simulate a client that lost the reply and retries.
        let (request, payload) = client.lock().begin(b"+").unwrap();
        client.way.propose(None, &payload, || {}).await.unwrap();
        let answer = client.resume(request).await.unwrap();
        assert_eq!(answer.reply.as_deref(), Some(&21_u64.to_be_bytes()[..]));
        assert!(answer.is_duplicate);
        let late = client.resume(request).await.unwrap_err();
        assert!(matches!(late, SessionError::Request(RequestError::NotWaiting(_))), "{late}");

        let large = vec![0; coracle_engine::limits::PAYLOAD_BYTES_MAX];
        let refused = client.request(&large).await.unwrap_err();
        assert!(matches!(refused, SessionError::Refused(_)), "{refused}");
        assert!(client.waiting().is_empty());

        client.keep_alive().await.unwrap();
        let payload = client.lock().close();
        client.small(payload).await.unwrap();
        let gone = client.request(b"+").await.unwrap_err();
        assert!(matches!(gone, SessionError::Request(RequestError::NotApplied)), "{gone}");
        assert!(matches!(client.close().await, Err(SessionError::Expired)));
        let mut count = Bytes::new();
        for node in &nodes {
            if let Ok(found) = node.query(SHARD, "", Consistency::Linearizable).await {
                count = found;
            }
        }
        assert_eq!(count, &21_u64.to_be_bytes()[..]);
    }

    #[test]
    fn requests_find_the_leader_and_are_applied_once() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = counters(&dir, 3);
        let nodes = cluster.handles();
        crate::io::wal::run(|_| requests(nodes)).unwrap();
        cluster.stop();
    }

    #[test]
    fn attempts_have_an_end() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = counters(&dir, 1);
        let nodes = cluster.handles();
        cluster.stop();
        let opened = crate::io::wal::run(|_| SessionClient::open(nodes, SHARD, 3, pause)).unwrap();
        let error = opened.map(drop).unwrap_err();
        assert!(
            matches!(
                error,
                SessionError::Unanswered { attempts: 3, last: ProposeError::ShuttingDown, .. }
            ),
            "{error}"
        );
    }
}
