//! [`Carrier`]: the client through which the couriers of a core reach other shards and the catalog.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use coracle_base::{Payloads, ShardId};
use coracle_engine::core::Consistency;

use super::catalog::CatalogClient;
use super::env::ClientEnv;
use super::kinds::KnownKinds;
use super::route::Route;
use super::router::Router;
use super::scope::Scoped;
use super::{ClientError, Fate};
use crate::catalog::messages::Command;
use crate::limits::{CARRIER_KINDS_MAX, CARRIER_ROUTES_MAX, CARRIER_TIMEOUT_MIN, CARRIER_TIMEOUTS};
use crate::shards::{AppReport, KindReport};

/// It runs on the core, and needs no lock. Each call has a timeout of its own.
pub(crate) struct Carrier<E: ClientEnv> {
    router: Rc<Router<Scoped<E>>>,
    catalog: CatalogClient<Scoped<E>>,
    routes: RefCell<BTreeMap<ShardId, Rc<Route<Scoped<E>>>>>,
    kinds: RefCell<BTreeMap<ShardId, Rc<KindReport>>>,
    app: RefCell<Option<Rc<AppReport>>>,
}

impl<E: ClientEnv> Carrier<E> {
    /// Creates a client of the cluster of the node at `seed`. It connects when it is first used.
    pub(crate) fn new(env: E, seed: (String, u16)) -> Self {
        let router = Router::new(Scoped::unbounded(env), vec![seed]);
        let (routes, kinds, app) = Default::default();
        Self { catalog: CatalogClient::new(router.clone()), router, routes, kinds, app }
    }

    fn deadline(&self) -> Instant {
        let timeout = CARRIER_TIMEOUTS * self.router.election_timeout();
        self.router.env().instant() + timeout.max(CARRIER_TIMEOUT_MIN)
    }

    /// Connects if necessary, and returns the description of the application.
    async fn app(&self) -> Result<Rc<AppReport>, ClientError> {
        if let Some(app) = self.app.borrow().clone() {
            return Ok(app);
        }
        let app = Rc::new(KnownKinds::fetch(&self.router, self.deadline()).await?.app);
        Ok(self.app.borrow_mut().insert(app).clone())
    }

    async fn route(&self, shard: ShardId) -> Result<Rc<Route<Scoped<E>>>, ClientError> {
        self.app().await?;
        let mut routes = self.routes.borrow_mut();
        self.router.deleted.take().iter().for_each(|deleted| drop(routes.remove(deleted)));
        if routes.len() > CARRIER_ROUTES_MAX {
            routes.clear();
        }
        let new = || Rc::new(Route::new(self.router.clone(), shard));
        Ok(routes.entry(shard).or_insert_with(new).clone())
    }

    /// Sends a linearizable query.
    pub(crate) async fn query(&self, shard: ShardId, query: Bytes) -> Result<Bytes, ClientError> {
        self.route(shard).await?.query(query, Consistency::Linearizable, self.deadline()).await
    }

    /// Proposes `entries`, and returns the reply to the last one.
    pub(crate) async fn propose(
        &self,
        shard: ShardId,
        entries: Payloads,
    ) -> Result<Bytes, ClientError> {
        self.route(shard).await?.propose_batch(entries, self.deadline()).await
    }

    /// Proposes one entry. Unlike a batch, a full shard accepts that if it adds no data.
    pub(crate) async fn propose_one(
        &self,
        shard: ShardId,
        entry: Bytes,
    ) -> Result<Bytes, ClientError> {
        Ok(self.route(shard).await?.propose(None, entry, self.deadline()).await?.reply)
    }

    /// Returns the fixed or created shard with this name, and its kind.
    pub(crate) async fn find(
        &self,
        name: &str,
    ) -> Result<Option<(ShardId, KindReport)>, ClientError> {
        let app = self.app().await?;
        if let Some(shard) = app.find_fixed(name) {
            return Ok(app.fixed_kind(shard).map(|kind| (shard, kind.clone())));
        } else if app.kinds.is_empty() && self.catalog.lacks_kinds(self.deadline()).await {
            return Ok(None);
        }
        let Some(record) = self.catalog.record(name, self.deadline()).await? else {
            return Ok(None);
        };
        let shard = ShardId(record.id);
        let kind = match app.kinds.get(&record.plan.kind).filter(|it| it.sends.is_some()) {
            _ if !record.is_ready => None,
            Some(kind) => Some(kind.clone()),
            None => self.route(shard).await?.kind(self.deadline()).await?,
        };
        let unfinished = || ClientError::Unavailable("it is being created or restored".to_owned());
        kind.map(|kind| Some((shard, kind))).ok_or_else(unfinished)
    }

    /// Returns the kind of a shard, if its nodes tell.
    pub(crate) async fn kind_of(
        &self,
        shard: ShardId,
    ) -> Result<Option<Rc<KindReport>>, ClientError> {
        if let Some(known) = self.kinds.borrow().get(&shard) {
            return Ok(Some(known.clone()));
        }
        let kind = self.route(shard).await?.kind(self.deadline()).await?.map(Rc::new);
        let mut kinds = self.kinds.borrow_mut();
        if kinds.len() > CARRIER_KINDS_MAX {
            kinds.clear();
        }
        kinds.extend(kind.clone().map(|it| (shard, it)));
        Ok(kind)
    }

    /// Returns the name of a shard, unless it is deleted. A fixed shard without a kind has its number.
    pub(crate) async fn name_of(&self, shard: ShardId) -> Result<Option<String>, ClientError> {
        let app = self.app().await?;
        if shard.is_fixed() {
            return Ok(Some(app.fixed_name(shard).unwrap_or_else(|| shard.to_string())));
        }
        let fate = self.catalog.fate_of(shard, self.deadline()).await?;
        Ok(if let Fate::Named(name, _) = fate { Some(name) } else { None })
    }

    /// Voids the deletions that are on their way to the catalog. Returns false if `shard` is already deleted.
    pub(crate) async fn cancel_deletion(&self, shard: ShardId) -> Result<bool, ClientError> {
        if shard.is_fixed() {
            return Ok(true);
        }
        self.app().await?;
        Ok(self.catalog.change(&Command::Cancel(shard.0), self.deadline()).await?.is_some())
    }

    /// Returns those of a page of `shards` whose deletion the catalog confirms.
    pub(crate) async fn deleted_among(
        &self,
        shards: &[ShardId],
    ) -> Result<Vec<ShardId>, ClientError> {
        let created = Vec::from_iter(shards.iter().copied().filter(|it| !it.is_fixed()));
        if created.is_empty() {
            return Ok(created);
        }
        self.app().await?;
        self.catalog.deleted_among(&created, self.deadline()).await
    }
}
