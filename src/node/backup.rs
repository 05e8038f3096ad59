//! A node's side of [backups](crate::backup): sends the states of the shards that it leads, and takes
//! in a shard that is restored.
//!
//! A connection is served by a thread of the admin port, or by a task of the core whose peer port it
//! has reached. Nothing here blocks.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::{HistoryId, ShardId, join_all};
use coracle_engine::QueryError;
use coracle_engine::core::{Consistency, Presence, RemoteCore};
use coracle_engine::intake::backup::{BackupPort, Channel, Import, Part, Seed};
use coracle_io::credentials::Secret;
use coracle_shard::services::mail::{Question, Summary, Wire};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::{LocalBoxFuture, poll_fn};
use futures_util::stream::{self, LocalBoxStream};

use super::NodeHandle;
use super::courier::{Pause, Switchboard};
use super::data_dir::catalog_copy;
use crate::app::{App, Commitments};
use crate::backup::format::{Cluster, Fingerprint, Head};
use crate::backup::limits::{
    BATCH_SHARDS_MAX, CONNECTIONS_MAX, FRAME_BYTES_MAX, HELLO_BYTES_MAX, SKIPPED_BYTES_MAX,
};
use crate::backup::protocol::{
    Description, HEADER_BYTES, Header, KNOWN_BYTES, Known, Reply, Request, Wanted, frame, malformed,
};
use crate::backup::unix_ms;
use crate::catalog::messages::Command;
use crate::client::ClientError;

/// The state that all backup connections of a node share.
#[derive(Debug)]
pub(super) struct BackupService {
    kinds: Commitments,
    has_catalog: bool,
    pub(super) is_redis_server: bool,
    /// Each connection on a peer port holds a clone.
    connections: Arc<()>,
    app: App,
    switchboard: Arc<Switchboard>,
}

impl BackupService {
    /// Blocking.
    pub(super) fn new(
        app: &App,
        dir: &Path,
        is_redis_server: bool,
        switchboard: Arc<Switchboard>,
    ) -> Self {
        // A program that has dropped its kinds must not hide the created shards.
        let has_catalog = !app.kinds().is_empty() || catalog_copy::exists(dir);
        let kinds = Commitments::of(app);
        Self {
            kinds,
            has_catalog,
            is_redis_server,
            connections: Arc::default(),
            app: app.clone(),
            switchboard,
        }
    }
}

/// The service on the peer ports.
#[derive(Debug)]
pub(super) struct PeerPort(pub(super) NodeHandle);

impl BackupPort for PeerPort {
    fn serve<'a>(&'a self, channel: &'a mut dyn Channel) -> LocalBoxFuture<'a, io::Result<()>> {
        Box::pin(serve(&self.0, channel, |token| {
            self.0
                .vitals()
                .security
                .admit_operator(token)
                .map_err(|it| Reply::Denied(it.into()))?;
            let permit = self.0.0.backups.connections.clone();
            let is_free = Arc::strong_count(&permit) <= CONNECTIONS_MAX + 1;
            is_free.then_some(permit).ok_or_else(|| not_yet("it serves too many backups"))
        }))
    }
}

/// Serves a connection until it ends. `admit` checks its token, and returns a value to hold meanwhile.
pub(super) async fn serve<T>(
    node: &NodeHandle,
    channel: &mut dyn Channel,
    admit: impl FnOnce(Option<&Secret>) -> Result<T, Reply>,
) -> io::Result<()> {
    let (received, skipped, pause, held) = Default::default();
    let mut session = Session { node, channel, received, skipped, pause, held };
    let (hello, _) = session.receive(HELLO_BYTES_MAX).await?;
    let Request::Hello { node, cluster_uuid, token } = hello else { return Err(malformed()) };
    let admitted =
        async { Ok((admit(token.as_ref())?, session.describe(node, cluster_uuid).await?)) };
    let (_permit, description) = match admitted.await {
        Ok(admitted) => admitted,
        Err(refusal) => return session.send(&refusal).await,
    };
    session.send(&Reply::Hello(description.into())).await?;
    loop {
        let reply = match session.receive(FRAME_BYTES_MAX).await? {
            (Request::Copy(shards), known) if shards.len() <= BATCH_SHARDS_MAX => {
                session.copy(&shards, &known).await?;
                continue;
            }
            (Request::Pause, _) => session.pause(),
            (Request::Resume, _) => {
                session.pause = None;
                Reply::Done
            }
            (Request::Hold(shards), _) if shards.len() <= BATCH_SHARDS_MAX => {
                session.hold(&shards).await?;
                continue;
            }
            (Request::Count(shards), _) if shards.len() <= BATCH_SHARDS_MAX => {
                let counts = join_all(shards.iter().map(|it| session.traffic(ShardId(*it)))).await;
                for count in counts {
                    session.send(&count.map_or_else(|reply| reply, Reply::Traffic)).await?;
                }
                continue;
            }
            (Request::Import { head, ticket, history, origin }, _) if head.is_valid() => {
                session.import(&head, ticket, (HistoryId(history), ShardId(origin))).await?
            }
            (Request::Inspect(shard), _) => session.inspect(ShardId(shard)).await,
            (request, _) => match session.change_catalog(request).await {
                Ok(reply) => reply,
                Err(error @ ClientError::OutcomeUnknown(_)) => not_yet(error),
                Err(error) if error.is_retryable() => not_yet(error),
                Err(ClientError::NameInUse { name, .. }) => Reply::Refused(format!(
                    "the shard {name:?} exists: choose another name, or delete it first"
                )),
                Err(error) => Reply::Refused(error.to_string()),
            },
        };
        session.send(&reply).await?;
    }
}

struct Session<'a> {
    node: &'a NodeHandle,
    channel: &'a mut dyn Channel,
    received: BytesMut,
    /// The bytes that were read but not sent, and that the client has not counted yet.
    skipped: usize,
    pause: Option<Pause>,
    /// The copies that have begun, but have not been asked for yet.
    held: BTreeMap<u32, Result<Parts, Reply>>,
}

/// The parts of a state.
type Parts = LocalBoxStream<'static, Part>;

impl Session<'_> {
    async fn take(&mut self, bytes: usize) -> io::Result<Bytes> {
        while self.received.len() < bytes {
            self.received.reserve(bytes - self.received.len());
            if self.channel.read(&mut self.received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(self.received.split_to(bytes).freeze())
    }

    async fn receive(&mut self, bytes_max: usize) -> io::Result<(Request, Bytes)> {
        let header = Header::decode(&self.take(HEADER_BYTES).await?, bytes_max)?;
        let rest = self.take(header.bytes).await?;
        header.open(&rest).map(|(request, data)| (request, rest.slice_ref(data)))
    }

    async fn send(&mut self, reply: &Reply) -> io::Result<()> {
        self.channel.write(vec![frame(reply, 0, 0)]).await
    }

    async fn describe(&self, id: u64, cluster: Option<String>) -> Result<Description, Reply> {
        let (node, service) = (self.node, &self.node.0.backups);
        let uuid = node.cluster_uuid().await.ok_or_else(|| not_yet("it has no cluster yet"))?;
        let uuid = uuid.to_string();
        if id != node.id().0 || cluster.is_some_and(|meant| meant != uuid) {
            return Err(not_yet(format!("node {} of cluster {uuid} has its address", node.id())));
        }
        let members = node.members().await.into_iter().map(|it| it.record).filter(|it| !it.removed);
        let members =
            members.map(|it| (it.id.0, format!("{}:{}", it.peer_host, it.peer_port), it.admin));
        let (name, kinds) = (node.cluster_id().to_owned(), service.kinds.clone());
        let core = node.0.cores[0].capacity().await.ok_or_else(|| not_yet("it is busy"))?;
        let protocol = core.protocol;
        let answers = join_all(node.0.cores.iter().map(RemoteCore::has_used_mail)).await;
        // A core that does not answer may have any replicas.
        let has_used_mail =
            answers.iter().any(|answer| *answer != Some(false)) || service.switchboard.has_moved();
        let has_senders = has_used_mail || service.app.sends();
        Ok(Description {
            cluster: Cluster { name, uuid, fixed_shards: node.shards(), kinds, protocol },
            has_catalog: service.has_catalog,
            is_redis_server: service.is_redis_server,
            has_senders,
            is_mail_unused: has_senders && !has_used_mail,
            members: members.collect(),
        })
    }

    /// Begins all copies at once, so that their snapshots share flushes, and sends them in order.
    async fn copy(&mut self, shards: &[Wanted], mut known: &[u8]) -> io::Result<()> {
        let held = Vec::from_iter(shards.iter().map(|wanted| self.held.remove(&wanted.shard)));
        let begin = async |(wanted, held)| match held {
            Some(held) => held,
            None => self.begin_copy(wanted).await,
        };
        let copies = join_all(shards.iter().zip(held).map(begin)).await;
        for (wanted, copy) in shards.iter().zip(copies) {
            let own = known.split_off(..wanted.known.saturating_mul(KNOWN_BYTES));
            let own = own.ok_or_else(malformed)?;
            let last = match copy {
                Ok(parts) => self.send_state(wanted.shard, parts, &Known::decode(own)).await?,
                Err(reply) => reply,
            };
            self.send(&last).await?;
        }
        Ok(())
    }

    fn pause(&mut self) -> Reply {
        let switchboard = &self.node.0.backups.switchboard;
        self.pause = Some(switchboard.pause(unix_ms()));
        if switchboard.is_moving() { Reply::Waiting } else { Reply::Done }
    }

    fn renew_pause(&mut self) {
        if self.pause.is_some() {
            self.pause();
        }
    }

    /// Counts the traffic of `shards`, and then takes their states.
    async fn hold(&mut self, shards: &[Wanted]) -> io::Result<()> {
        let begin = async |wanted: &Wanted| {
            let traffic = self.traffic(ShardId(wanted.shard)).await?;
            match self.begin_copy(wanted).await {
                copy @ (Ok(_) | Err(Reply::Unchanged)) => Ok((traffic, copy)),
                Err(reply) => Err(reply),
            }
        };
        let copies = join_all(shards.iter().map(begin)).await;
        self.renew_pause();
        for (wanted, copy) in shards.iter().zip(copies) {
            let held = match copy {
                Ok((traffic, Ok(parts))) => {
                    self.await_state(wanted.shard, parts).await?.map(|parts| (traffic, Ok(parts)))
                }
                other => other,
            };
            let keep = |(traffic, copy)| {
                self.held.insert(wanted.shard, copy);
                Reply::Traffic(traffic)
            };
            let reply = held.map_or_else(|reply| reply, keep);
            self.send(&reply).await?;
        }
        Ok(())
    }

    /// Waits until a copy has its state, and returns all its parts.
    async fn await_state(
        &mut self,
        shard: u32,
        mut parts: Parts,
    ) -> io::Result<Result<Parts, Reply>> {
        loop {
            match parts.next().await {
                Some(Part::Waiting) => {
                    self.renew_pause();
                    self.send(&Reply::Waiting).await?;
                }
                Some(begin @ Part::Begin(..)) => {
                    return Ok(Ok(stream::iter([begin]).chain(parts).boxed_local()));
                }
                last => return Ok(Err(end_of(shard, last))),
            }
        }
    }

    async fn traffic(&self, shard: ShardId) -> Result<u64, Reply> {
        let core = self.node.core_of(shard).ok_or(Reply::Elsewhere)?;
        match core.query(shard, Question::Summary.to_payload(), Consistency::Linearizable).await {
            Ok(reply) => Ok(Summary::decode(&reply).ok_or_else(|| not_yet(malformed()))?.traffic),
            Err(error) => Err(explain(core, shard, error).await),
        }
    }

    /// Begins to copy a state with every acknowledged write, or returns why there is none to send.
    async fn begin_copy(&self, wanted: &Wanted) -> Result<Parts, Reply> {
        let shard = ShardId(wanted.shard);
        let core = self.node.core_of(shard).ok_or(Reply::Elsewhere)?;
        // A leader that a quorum has confirmed has applied an entry of its own term.
        match core.shard_status(shard).await {
            Ok(now) if wanted.unless == Some((now.applied.0, now.term.0)) => Err(Reply::Unchanged),
            Ok(_) => Ok(core.copy(shard).boxed_local()),
            Err(error) => Err(explain(core, shard, error).await),
        }
    }

    /// Sends the parts of a state, and returns the reply that ends it.
    async fn send_state(
        &mut self,
        shard: u32,
        mut parts: Parts,
        known: &Known,
    ) -> io::Result<Reply> {
        while let Some(part) = parts.next().await {
            match part {
                Part::Waiting => self.send(&Reply::Waiting).await?,
                Part::Begin(id, layers) => self.send(&Reply::Begin(Head::new(id, &layers))).await?,
                Part::Chunk(chunk, crc) => {
                    let print = Fingerprint::of(&chunk);
                    let (start, skipped) = known.find(&chunk, print).unzip();
                    let data = chunk.slice(skipped.unwrap_or(0)..);
                    let crc = if start.is_some() { crc32fast::hash(&data) } else { crc };
                    let mut parts = vec![frame(&Reply::Chunk(print, start), data.len(), crc)];
                    parts.extend(Some(data).filter(|data| !data.is_empty()));
                    self.channel.write(parts).await?;
                    self.pace(skipped.unwrap_or(0)).await?;
                }
                last => return Ok(end_of(shard, Some(last))),
            }
        }
        Ok(end_of(shard, None))
    }

    /// Applies the client's rate limit to bytes that do not pass through the connection.
    async fn pace(&mut self, skipped: usize) -> io::Result<()> {
        self.skipped += skipped;
        if self.skipped < SKIPPED_BYTES_MAX {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.skipped) as u32;
        self.send(&Reply::Skipped(bytes)).await?;
        match self.receive(HELLO_BYTES_MAX).await? {
            (Request::Continue, _) => Ok(()),
            _ => Err(malformed()),
        }
    }

    async fn import(
        &mut self,
        head: &Head,
        ticket: u64,
        history: (HistoryId, ShardId),
    ) -> io::Result<Reply> {
        let seed = Seed { id: head.id(), history: Some(history) };
        let core = self.node.core_of(seed.id.shard).ok_or_else(malformed)?;
        let (mut sender, chunks) = mpsc::channel(0);
        match core.import(Import { seed, ticket, layers: head.layers(), chunks }).await {
            Ok(true) => self.send(&Reply::Done).await?,
            Ok(false) => return Ok(not_yet("it has not learned of the new shard")),
            Err(reason) => return Ok(Reply::Refused(reason)),
        }
        loop {
            let (Request::Chunk, chunk) = self.receive(FRAME_BYTES_MAX).await? else {
                return Err(malformed());
            };
            let is_last = chunk.is_empty();
            // If the replica has failed, `inspect` reports why.
            let _ =
                poll_fn(|cx| sender.poll_ready(cx)).await.and_then(|()| sender.start_send(chunk));
            if is_last {
                return Ok(Reply::Done);
            }
        }
    }

    async fn inspect(&self, shard: ShardId) -> Reply {
        let Some(core) = self.node.core_of(shard) else { return Reply::Elsewhere };
        match core.presence(shard).await {
            Some(Presence::Running { is_established: true, .. }) => Reply::Done,
            Some(Presence::Absent) => Reply::Waiting,
            Some(Presence::Deleted) => superseded(),
            Some(Presence::Failed(reason)) => Reply::Refused(format!(
                "the shard cannot be restored on node {}: {reason}",
                self.node.id()
            )),
            _ => not_yet("the shard has no leader"),
        }
    }

    async fn change_catalog(&self, request: Request) -> Result<Reply, ClientError> {
        let client = self.node.client().connect().await?;
        Ok(match request {
            Request::Reserve { shard, ticket } => {
                shard.check().map_err(ClientError::InvalidShard)?;
                let record = client.reserve_shard(shard.name.clone(), shard.spec(), ticket).await?;
                let up = record.plan.founders.iter().filter(|(_, ticket)| ticket.is_some());
                Reply::Reserved { shard: record.id, nodes: up.map(|(node, _)| *node).collect() }
            }
            Request::Activate(id) => {
                let activated = client.change_catalog(Command::Activate(id)).await?;
                activated.map_or_else(superseded, |_| Reply::Done)
            }
            Request::Abandon(id) => {
                client.change_catalog(Command::Abandon(id)).await?;
                Reply::Done
            }
            _ => Reply::Refused(malformed().to_string()),
        })
    }
}

/// Returns the reply for the part that ends a copy.
fn end_of(shard: u32, last: Option<Part>) -> Reply {
    match last {
        Some(Part::End) => Reply::Done,
        Some(Part::Failed(reason)) => Reply::NotYet(reason),
        Some(Part::Unsupported) => Reply::Refused(format!(
            "shard {shard} cannot be copied: its state machine must implement `snapshot` and `restore`"
        )),
        _ => not_yet(format!("its replica of shard {shard} has stopped, or is busy")),
    }
}

/// Returns the reply for a shard whose leader could not be asked.
async fn explain(core: &RemoteCore, shard: ShardId, error: QueryError) -> Reply {
    match error {
        _ if core.presence(shard).await == Some(Presence::Deleted) => Reply::Deleted,
        QueryError::NotLeader { .. } | QueryError::UnknownShard(_) => Reply::Elsewhere,
        error => not_yet(error),
    }
}

fn not_yet(reason: impl ToString) -> Reply {
    Reply::NotYet(reason.to_string())
}

fn superseded() -> Reply {
    Reply::Refused("the new shard was deleted, or another restore has taken its name".to_owned())
}
