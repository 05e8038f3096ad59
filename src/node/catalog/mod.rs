//! A node's part in the [catalog](crate::catalog). It runs as a task on the first core of each node
//! that has kinds of shards.
//!
//! The node copies the catalog's changes to its [directory](coracle_shard::directory), stores them,
//! and passes them to its cores. It does so once per election timeout, and whenever a client waits
//! for it. `upkeep` begins the catalog and maintains it.
//!
//! | failure | result |
//! |---|---|
//! | the catalog has no quorum | no shard is created or deleted; the others keep serving |
//! | the directory cannot be stored | deletions take effect, and new shards wait for the next attempt |
//! | the node was away | it deletes the replicas of the shards that were deleted meanwhile |
//! | the node has lost its disk | it copies the catalog, and then the leaders rebuild its replicas |

mod admission;
mod descriptions;
mod host;
mod release;
mod upkeep;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_base::env::Env;
use coracle_base::{CoreId, NodeId, ShardId, join_all};
use coracle_engine::core::{Core, CoreConfig, CoreHandle, Presence, RemoteCore};
use coracle_engine::placement::{NodeRole, Zone};
use coracle_shard::directory::{Definition, Directory, Update};
use coracle_shard::machine::layers::LayerMap;
use futures_channel::oneshot;
use futures_util::future::{LocalBoxFuture, join, select};
use futures_util::lock::Mutex;

pub(super) use self::admission::Admission;
pub(super) use self::host::NodeKinds;
use self::release::Release;
use self::upkeep::Upkeep;
use crate::app::App;
use crate::catalog::messages::{NodeReport, Query, Question, ReplicaReport, decode, encode};
use crate::catalog::page::Recent;
use crate::client::{CatalogClient, ClientEnv, Scoped};
use crate::limits::{
    CATALOG_INSPECTIONS_RESERVED, CATALOG_QUESTIONS_MAX, CLIENT_PAUSE_MIN, FOUNDING_PAUSES,
    FOUNDING_TIMEOUTS,
};

/// The node services that the catalog's task requires.
pub trait CatalogHost: 'static {
    /// Returns the node's zone.
    fn zone(&self) -> Option<Zone>;

    /// Returns the names of the node's kinds.
    fn kinds(&self) -> Vec<String>;

    /// Returns the application that defines those kinds, if there is one.
    fn app(&self) -> Option<&App> {
        None
    }

    /// Returns the host and port of the node's first peer port.
    fn address(&self) -> (String, u16);

    /// Returns the directory that was stored when the node started.
    fn stored(&self) -> Directory;

    /// Applies `update` to the stored directory, durably. Calls do not overlap.
    ///
    /// # Errors
    /// Returns a message for the log.
    fn store(&self, update: Arc<Update>) -> LocalBoxFuture<'_, Result<(), String>>;

    /// Called when the node has learned of deleted shards.
    fn note_deletions(&self) {}

    /// Called some time after many shards were created or deleted, which leaves freed memory behind.
    fn release_memory(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

struct Service<E: ClientEnv> {
    env: E,
    host: Box<dyn CatalogHost>,
    client: CatalogClient<Scoped<E>>,
    first: CoreHandle,
    cores: Vec<RemoteCore>,
    election_timeout: Duration,
    /// The directory that is stored, and that all cores have.
    directory: RefCell<Directory>,
    /// Held while changes are copied. Only tasks of this core wait for it.
    copying: Mutex<Recent<Definition>>,
    /// Whether this node is finding out if it may begin the catalog.
    is_founding: Cell<bool>,
    questions: Cell<usize>,
    /// The number of shards that were created or deleted since the last round of upkeep.
    changes: Cell<usize>,
}

/// Runs a node's part in the catalog on its first `core`, which has this `config`.
pub fn run_catalog<E: ClientEnv>(
    core: &mut Core<impl Env>,
    config: &CoreConfig,
    env: E,
    host: impl CatalogHost,
) {
    let service = Rc::new(Service {
        client: CatalogClient::with_seed(env.clone(), host.address()),
        directory: RefCell::new(host.stored()),
        env: env.clone(),
        host: Box::new(host),
        first: core.handle(),
        cores: config.mailboxes.iter().cloned().map(RemoteCore::new).collect(),
        election_timeout: config.election_timeout,
        copying: Mutex::default(),
        is_founding: Cell::default(),
        questions: Cell::default(),
        changes: Cell::default(),
    });
    let answering = service.clone();
    core.serve_catalog_with(move |question| answering.clone().accept(&question));
    env.spawn(async move {
        select(pin!(service.first.stopping()), pin!(service.run())).await;
    });
}

impl<E: ClientEnv> Service<E> {
    async fn run(&self) {
        // A node without a cluster may not know the other members, and must not begin a catalog.
        while !self.has_cluster().await || self.client.connect(self.deadline(1)).await.is_err() {
            self.env.sleep(self.election_timeout / 10).await;
        }
        join(self.maintain(), descriptions::borrow(self)).await;
    }

    async fn has_cluster(&self) -> bool {
        let report = self.cores[0].status_of(Some(Vec::new())).await;
        report.is_some_and(|report| report.status.identity.is_some())
    }

    async fn maintain(&self) {
        let (mut upkeep, mut release) = (Upkeep::default(), Release::default());
        loop {
            let shards = self.directory.borrow().iter().len();
            if release.is_due(self.changes.take(), shards) {
                self.host.release_memory().await;
            }
            upkeep.run(self).await;
            let is_open = self.directory.borrow().is_open();
            self.copy_unless(|_| false, self.deadline(1)).await;
            // Vary the pause, so that the requests of two nodes cannot collide in every round.
            let pause = self.election_timeout / if is_open { 1 } else { 10 };
            self.env.sleep(pause - pause * (self.env.random() % 256) as u32 / 1024).await;
        }
    }

    /// Returns the time that is some election timeouts away.
    fn deadline(&self, timeouts: u32) -> Instant {
        self.env.instant() + timeouts * self.election_timeout
    }

    fn node(&self) -> NodeId {
        self.first.view().node
    }

    /// Returns the members of the cluster, ordered by id.
    async fn members(&self) -> Option<Vec<NodeId>> {
        let all = self.cores[0].members().await?.into_iter().map(|member| member.record);
        Some(all.filter(|record| !record.removed).map(|record| record.id).collect())
    }

    /// Brings the directory up to date, unless `is_current` accepts it or `start_by` passes first.
    async fn copy_unless(&self, is_current: impl Fn(&Directory) -> bool, start_by: Instant) {
        if is_current(&self.directory.borrow()) {
            return;
        }
        let mut recent = self.copying.lock().await;
        if !is_current(&self.directory.borrow()) && self.env.instant() < start_by {
            while self.copy_page(&mut recent).await == Some(true) {}
        }
    }

    /// Copies the next changes. Returns whether there are more, or `None` after a failure.
    async fn copy_page(&self, recent: &mut Recent<Definition>) -> Option<bool> {
        let (next, count) = {
            let directory = self.directory.borrow();
            (directory.next(), directory.iter().len())
        };
        let query = Query::Changes { next: next.0, count };
        let reply = self.client.query(&query, self.deadline(2)).await.ok()?;
        let (update, has_more) = reply.into_update(&self.directory.borrow(), recent)?;
        if update.next == next && update.deleted.is_empty() {
            return Some(false);
        }
        let update = Arc::new(update);
        if let Err(error) = self.host.store(update.clone()).await {
            coracle_wal::log_warn!("cannot store this node's copy of the catalog: {error}");
            // The disk may be full, and a deletion that is forgotten is learned again.
            let mut deletions = Update::default();
            deletions.deleted.clone_from(&update.deleted);
            self.update_cores(Arc::new(deletions)).await;
            return None;
        }
        self.update_cores(update.clone()).await;
        if !update.deleted.is_empty() {
            self.host.note_deletions();
        }
        let mut directory = self.directory.borrow_mut();
        let before = directory.iter().len();
        directory.apply(&update);
        self.changes.update(|changes| changes + before.abs_diff(directory.iter().len()));
        Some(has_more)
    }

    async fn update_cores(&self, update: Arc<Update>) {
        // A core must miss no update, because it would take the shards in it for deleted.
        let deliver = async |core: &RemoteCore| {
            while core.update_directory(update.clone()).await.is_none() {
                self.env.sleep(CLIENT_PAUSE_MIN).await;
            }
        };
        join_all(self.cores.iter().map(deliver)).await;
    }

    fn accept(self: Rc<Self>, question: &[u8]) -> impl Future<Output = Option<Bytes>> + use<E> {
        let (sender, answer) = oneshot::channel();
        let limit = |question| match question {
            Question::Inspect(_) => CATALOG_QUESTIONS_MAX + CATALOG_INSPECTIONS_RESERVED,
            _ => CATALOG_QUESTIONS_MAX,
        };
        if let Some(question) = decode(question)
            && self.questions.get() < limit(question)
        {
            self.questions.update(|questions| questions + 1);
            // Use a task, so that a closed connection does not interrupt an update.
            self.env.clone().spawn(async move {
                let answer = async { drop(sender.send(self.answer(question).await)) };
                select(pin!(self.first.stopping()), pin!(answer)).await;
                self.questions.update(|questions| questions - 1);
            });
        }
        async { answer.await.ok().flatten() }
    }

    async fn answer(&self, question: Question) -> Option<Bytes> {
        let deadline = self.deadline(FOUNDING_TIMEOUTS / 2);
        let shard = match question {
            Question::Describe => return Some(encode(&self.describe().await?)),
            Question::Types { kind, version } => {
                return descriptions::lend(self, kind.into(), version).await;
            }
            Question::Inspect(id) => ShardId(id),
            Question::AwaitLeader(id) => {
                self.copy_unless(|directory| ShardId(id) < directory.next(), deadline).await;
                self.await_election(ShardId(id), deadline).await?;
                // A `shrink` may have found this node empty since the client chose it. This answer
                // makes the client abandon the shard, and choose again.
                if let Some((_, NodeRole::Leaving)) = self.cores[0].capacity().await?.balancer {
                    return Some(encode(&ReplicaReport::Deleted));
                }
                ShardId(id)
            }
            Question::AwaitDeletion(id) => {
                self.copy_unless(|directory| directory.is_deleted(ShardId(id)), deadline).await;
                ShardId(id)
            }
        };
        Some(encode(&match self.presence(shard).await? {
            Presence::Deleted => ReplicaReport::Deleted,
            Presence::Failed(reason) => ReplicaReport::Failed(reason),
            Presence::Running { layers, is_established, .. } => {
                let layers = LayerMap::new([(shard.0..=shard.0, layers)])?.encode().into();
                let kind = match self.host.app().filter(|_| shard != ShardId::CATALOG) {
                    Some(app) => app.report_on(&*self.definition(shard).await?),
                    None => None,
                };
                ReplicaReport::Running { layers, is_established, kind }
            }
            _ => ReplicaReport::Absent,
        }))
    }

    /// Returns the definition of a shard that a core runs.
    async fn definition(&self, shard: ShardId) -> Option<Arc<Definition>> {
        // The cores get an update just before the directory does.
        self.copy_unless(|directory| shard < directory.next(), self.env.instant()).await;
        self.directory.borrow().get(shard).cloned()
    }

    async fn presence(&self, shard: ShardId) -> Option<Presence> {
        let (shards, cores) = (self.first.view().shards, self.cores.len() as u16);
        let core = (!shard.is_fixed()).then(|| CoreId::hosting(shard, shards, cores))?;
        self.cores[usize::from(core.0)].presence(shard).await
    }

    /// Waits until the replica of `shard` is established or follows a leader, or cannot do either.
    async fn await_election(&self, shard: ShardId, deadline: Instant) -> Option<()> {
        let (mut pause, longest) = FOUNDING_PAUSES;
        loop {
            let is_over = match self.presence(shard).await? {
                Presence::Absent => false,
                Presence::Running { leader, is_established, .. } => {
                    is_established || leader.is_some_and(|leader| leader != self.node())
                }
                _ => true,
            };
            if is_over || self.env.instant() >= deadline {
                return Some(());
            }
            self.env.sleep(pause).await;
            pause = longest.min(pause * 3 / 2);
        }
    }

    async fn describe(&self) -> Option<NodeReport> {
        // A founding that ends during this call must be noticed in one of the two ways.
        let was_founding = self.is_founding.get();
        let first_member = self.members().await?.first().map(|member| member.0);
        let cores = join_all(self.cores.iter().map(RemoteCore::capacity)).await;
        let cores: Vec<_> = cores.into_iter().collect::<Option<_>>()?;
        let (balancer, is_open) = (cores[0].balancer, self.directory.borrow().is_open());
        let may_exist = is_open || was_founding || cores.iter().any(|core| core.has_created);
        let mut versions = BTreeMap::new();
        for (kind, version) in cores.iter().flat_map(|core| core.versions.clone()) {
            let highest = versions.entry(kind).or_default();
            *highest = version.max(*highest);
        }
        Some(NodeReport {
            instance: cores[0].instance,
            zone: self.host.zone().map(|zone| zone.to_string()),
            kinds: self.host.kinds(),
            is_active: balancer.is_none_or(|(_, role)| role == NodeRole::Active),
            has_room: cores.iter().all(|core| core.has_room),
            replicas: balancer.and_then(|(settings, _)| settings.replicas),
            is_open,
            founder: first_member.filter(|_| !may_exist),
            versions: Some(versions),
        })
    }
}
