//! Creates, looks up and deletes shards by name. The [catalog](crate::catalog) records each step, so
//! any client can finish what another has begun.
//!
//! | step of a creation | if it fails |
//! |---|---|
//! | ask all members for their kinds, zones and processes | those that respond must make a majority of the replicas |
//! | add an unfinished shard to the catalog | it is repeated, and finds the name if it was applied |
//! | ask the founders to wait for a leader | the shard is abandoned, and the next attempt has a new id |
//! | activate the shard | it is repeated; if the client disappears, the catalog abandons the shard |

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use coracle_base::{NodeId, ShardId, join_all};
use coracle_engine::core::Consistency;
use coracle_shard::directory::{Founder, SKIPPED_IDS};
use coracle_shard::services::mail;
use coracle_shard::services::mail::Wire;
use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::lock::Mutex;
use futures_util::stream::FuturesUnordered;

use super::ClientError;
use super::deletions::Deletions;
use super::env::ClientEnv;
use super::kinds::{FoundApp, HasName};
use super::route::{Backoff, MISMATCH, Route};
use super::router::Router;
use super::scope::Scoped;
use crate::catalog::founders::{self, Shortage, Survey};
use crate::catalog::messages::{
    Command, NodeReport, Plan, Query, Question, Record, ReplicaReport, Reply, decode, encode,
};
use crate::limits::{
    CATALOG_PAGE_SHARDS, FOUNDING_TIMEOUTS, OUTBOX_CHECK_TIMEOUTS, SILENT_MEMBER_TIMEOUTS,
};
use crate::shards::reference::ShardRef;
use crate::shards::{Calls, GroupName, KindReport, ShardInfo, ShardSpec};

const TOO_FEW: &str = "too few of the nodes that could hold the shard respond";

/// A client's access to the catalog.
pub(crate) struct CatalogClient<E: ClientEnv> {
    router: Rc<Router<E>>,
    route: Route<E>,
    /// The last survey, and the time until which it is reused. Only tasks of one thread wait here.
    survey: Mutex<Option<(Rc<Survey>, Duration)>>,
    /// Whether the catalog is known to accept shards.
    is_open: Cell<bool>,
    /// Counts the shards that were placed, from a random start.
    placed: Cell<Option<usize>>,
    /// The members that deletions do not wait for, and until when.
    silent: RefCell<BTreeMap<NodeId, Instant>>,
    deletions: RefCell<Deletions>,
}

/// The state of a shard's id in the catalog.
pub(crate) enum Fate {
    Unassigned,
    Named(String, ShardSpec),
    Deleted,
}

/// Some shards of the catalog, in the order of their ids.
#[derive(Debug)]
pub(crate) struct NewShards {
    pub(crate) shards: Vec<ShardInfo>,
    /// The id from which further ones may appear.
    pub(crate) next: u32,
}

/// How the first election of a shard has ended.
enum Founding {
    Established,
    Failed(String),
    Unfinished,
}

impl<E: ClientEnv> CatalogClient<Scoped<E>> {
    /// Creates a client of the cluster of the node at `seed`. Call [`Self::connect`] next.
    pub(crate) fn with_seed(env: E, seed: (String, u16)) -> Self {
        Self::new(Router::new(Scoped::unbounded(env), vec![seed]))
    }
}

impl<E: ClientEnv> CatalogClient<E> {
    pub(super) fn new(router: Rc<Router<E>>) -> Self {
        let route = Route::new(router.clone(), ShardId::CATALOG);
        let (survey, is_open, placed, silent, deletions) = Default::default();
        Self { router, route, survey, is_open, placed, silent, deletions }
    }

    pub(crate) async fn connect(&self, deadline: Instant) -> Result<(), ClientError> {
        self.router.bootstrap(deadline).await.map(drop)
    }

    pub(super) async fn application(
        &self,
        wanted: (&str, HasName),
        deadline: Instant,
    ) -> Result<FoundApp, ClientError> {
        FoundApp::search(&self.router, wanted, deadline).await
    }

    fn now(&self) -> Instant {
        self.router.env().instant()
    }

    /// Returns the deadline that is some election timeouts away, but no later than `deadline`.
    fn soon(&self, timeouts: u32, deadline: Instant) -> Instant {
        deadline.min(self.now() + timeouts * self.router.election_timeout())
    }

    fn halfway(&self, deadline: Instant) -> Instant {
        self.now() + deadline.saturating_duration_since(self.now()) / 2
    }

    /// Asks `members` for their reports. A node without kinds counts as an inactive one.
    pub(crate) async fn ask_all(&self, members: Vec<NodeId>, deadline: Instant) -> Survey {
        let deadline = self.soon(1, deadline);
        let ask = async |node| (node, self.describe(node, deadline).await);
        join_all(members.into_iter().map(ask)).await.into_iter().collect()
    }

    /// Asks `members`, and passes their answers to `is_enough` until it returns true. Returns whether all
    /// have answered without that.
    pub(crate) async fn ask_until(
        &self,
        members: Vec<NodeId>,
        (question, deadline): (Question, Instant),
        mut is_enough: impl FnMut(&[u8]) -> bool,
    ) -> bool {
        let ask = |node| self.router.ask(node, question, deadline);
        let mut answers: FuturesUnordered<_> = members.into_iter().map(ask).collect();
        let mut have_all_answered = true;
        while let Some(answer) = answers.next().await {
            have_all_answered &= answer.is_some();
            if answer.is_some_and(|it| is_enough(&it)) {
                return false;
            }
        }
        have_all_answered
    }

    async fn describe(&self, node: NodeId, deadline: Instant) -> Option<NodeReport> {
        let answer = self.router.ask(node, Question::Describe, deadline).await?;
        if answer.is_empty() { Some(NodeReport::default()) } else { decode(&answer) }
    }

    /// Returns whether any shard has had this id, or `None` if that cannot be determined now.
    ///
    /// The members are asked first, so that a shard with a replica never waits for the catalog.
    pub(super) async fn was_created(&self, shard: ShardId, deadline: Instant) -> Option<bool> {
        let soon = self.soon(1, deadline);
        let ask = |node: NodeId| async move {
            let (replica, report) =
                join(self.inspect(node, shard, soon), self.describe(node, soon)).await;
            Some((node, replica, report?.is_open))
        };
        let mut answers: FuturesUnordered<_> = self.members().into_iter().map(ask).collect();
        let (mut informed, mut is_complete) = (None, true);
        while let Some(answer) = answers.next().await {
            match answer {
                Some((_, Some(replica), _)) if replica != ReplicaReport::Absent => {
                    return Some(true);
                }
                Some((node, _, true)) => informed = Some(node),
                Some(_) => {}
                None => is_complete = false,
            }
        }
        // The founders of a shard know that the catalog is open before any caller gets its id.
        let Some(node) = informed else { return is_complete.then_some(false) };
        self.route.leader.node.set(node);
        // The catalog refuses a directory that claims to know an id that has not been assigned.
        let query = Query::Changes { next: shard.0.saturating_add(1), count: 0 };
        match self.query(&query, self.soon(1, deadline)).await.ok()? {
            Reply::Closed => Some(false),
            Reply::Changes { .. } => Some(true),
            _ => None,
        }
    }

    /// Returns the members of the cluster, ordered by id.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        self.router.members()
    }

    /// Asks `node` about its replica of `shard`.
    pub(crate) async fn inspect(
        &self,
        node: NodeId,
        shard: ShardId,
        deadline: Instant,
    ) -> Option<ReplicaReport> {
        self.router.inspect(node, shard, deadline).await
    }

    /// Returns a recent survey of all members, other than the `rejected` one.
    async fn survey(&self, rejected: Option<Rc<Survey>>, deadline: Instant) -> Rc<Survey> {
        let mut last = self.survey.lock().await;
        if let Some((survey, until)) = &*last
            && self.router.env().now() < *until
            && rejected.is_none_or(|rejected| !Rc::ptr_eq(&rejected, survey))
        {
            return survey.clone();
        }
        let survey = Rc::new(self.ask_all(self.router.members(), deadline).await);
        *last = Some((survey.clone(), self.router.env().now() + self.router.election_timeout()));
        survey
    }

    /// Waits until the cluster has a catalog that accepts shards.
    async fn wait_until_open(&self, deadline: Instant) -> Result<(), ClientError> {
        self.opens(true, deadline).await?.then_some(()).ok_or(ClientError::NoKinds)
    }

    /// Waits for the catalog to open. Returns false if a majority answers and no answer has kinds. A minority
    /// may have gone back to an old program. Unless it `awaits_rollout`, it also returns false if all members
    /// answer and some have no kinds yet.
    async fn opens(&self, awaits_rollout: bool, deadline: Instant) -> Result<bool, ClientError> {
        if self.is_open.get() {
            return Ok(true);
        }
        let (mut rejected, mut backoff) = (None, Backoff::default());
        while self.now() < deadline {
            let survey = self.survey(rejected, deadline).await;
            let reports = || survey.values().flatten();
            let (answers, without_kinds) =
                (reports().count(), reports().filter(|it| it.kinds.is_empty()).count());
            let is_rolling_out = without_kinds > 0 && answers == survey.len();
            if reports().any(|report| report.is_open) {
                self.is_open.set(true);
                return Ok(true);
            } else if (without_kinds == answers && 2 * answers > survey.len())
                || (is_rolling_out && !awaits_rollout)
            {
                return Ok(false);
            }
            rejected = Some(survey);
            backoff.pause(self.router.env(), deadline).await;
        }
        Err(self.router.unavailable(
            "the catalog of shards has not started, as far as the responding nodes know: it needs all \
             members to be up at once, each with its kinds registered (`App::kind`)"
                .to_owned(),
        ))
    }

    pub(crate) async fn query(
        &self,
        query: &Query,
        deadline: Instant,
    ) -> Result<Reply, ClientError> {
        let reply = self.route.query(encode(query), Consistency::Linearizable, deadline).await?;
        decode(&reply).ok_or_else(mismatch)
    }

    /// Applies a command, and returns the shard that it names.
    pub(crate) async fn change(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Option<Record>, ClientError> {
        let (reply, doubt) = self.route.propose_repeatedly(encode(command), deadline).await?;
        match decode(&reply) {
            // The shard may have been activated and then deleted. Another attempt would bring it back.
            Some(Reply::Shard(None)) if matches!(command, Command::Activate(_)) => {
                doubt.map_or(Ok(None), Err)
            }
            Some(Reply::Shard(record)) => Ok(record.inspect(|it| self.note(it))),
            Some(Reply::Full) => Err(ClientError::TooManyShards),
            _ => Err(mismatch()),
        }
    }

    fn note(&self, record: &Record) {
        self.router.note_shard(ShardId(record.id));
    }

    pub(super) async fn record(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<Option<Record>, ClientError> {
        self.wait_until_open(deadline).await?;
        self.route.settle_writes(deadline).await?;
        match self.query(&Query::Find(name.to_owned()), deadline).await? {
            Reply::Shard(record) => Ok(record.inspect(|it| self.note(it))),
            _ => Err(mismatch()),
        }
    }

    /// Like [`record`](Self::record), for an id. Unlike `Identify`, its query is open to applications.
    async fn record_of(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<Option<Record>, ClientError> {
        self.wait_until_open(deadline).await?;
        self.route.settle_writes(deadline).await?;
        let query = Query::ListSince { from: shard.0, prefixes: Vec::new() };
        match self.query(&query, deadline).await? {
            Reply::Since(page, ..) => Ok(page.into_iter().find(|record| record.id == shard.0)),
            _ => Err(mismatch()),
        }
    }

    pub(super) async fn find(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<Option<ShardInfo>, ClientError> {
        let record = self.record(name, deadline).await?;
        Ok(record.filter(|record| record.is_ready).map(ShardInfo::from))
    }

    /// Looks up shards by id. The name of an id never changes, so any replica may answer.
    pub(super) async fn identify(
        &self,
        ids: Vec<u32>,
        deadline: Instant,
    ) -> Result<Vec<ShardInfo>, ClientError> {
        let query = encode(&Query::Identify(ids));
        match decode(&self.route.query(query, Consistency::Stale, deadline).await?) {
            Some(Reply::Shards(records)) => Ok(records.into_iter().map(ShardInfo::from).collect()),
            _ => Err(mismatch()),
        }
    }

    /// Looks up one id. It needs a quorum only for a shard that is new, deleted or unknown.
    pub(crate) async fn fate_of(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<Fate, ClientError> {
        self.connect(deadline).await?;
        if let Some(found) = self.identify(vec![shard.0], deadline).await?.pop() {
            return Ok(Fate::Named(found.name, found.spec));
        }
        // In the other order, a shard that is created in between would count as deleted.
        let later = Query::Changes { next: shard.0.saturating_add(1), count: 0 };
        if !matches!(self.query(&later, deadline).await?, Reply::Changes { .. }) {
            return Ok(Fate::Unassigned);
        }
        match self.query(&Query::Identify(vec![shard.0]), deadline).await? {
            Reply::Shards(mut found) => {
                Ok(found.pop().map_or(Fate::Deleted, |it| Fate::Named(it.name, it.plan.spec())))
            }
            _ => Err(mismatch()),
        }
    }

    pub(super) async fn list(
        &self,
        after: &str,
        enough: usize,
        deadline: Instant,
    ) -> Result<Vec<ShardInfo>, ClientError> {
        self.wait_until_open(deadline).await?;
        self.route.settle_writes(deadline).await?;
        let mut all: Vec<ShardInfo> = Vec::new();
        loop {
            let last = all.last().map_or(after, |shard| &shard.name).to_owned();
            let Reply::Shards(page) = self.query(&Query::ListAfter(last), deadline).await? else {
                return Err(mismatch());
            };
            let is_last = page.len() < CATALOG_PAGE_SHARDS;
            page.iter().for_each(|record| self.note(record));
            all.extend(page.into_iter().map(ShardInfo::from));
            if is_last || all.len() >= enough {
                return Ok(all);
            }
        }
    }

    /// Returns the shards from the id `from` on, or `None` if a member without kinds keeps the catalog from
    /// starting.
    pub(super) async fn list_since(
        &self,
        mut from: u32,
        deadline: Instant,
    ) -> Result<Option<NewShards>, ClientError> {
        if !self.opens(false, deadline).await? {
            return Ok(None);
        }
        self.route.settle_writes(deadline).await?;
        let (mut shards, mut unfinished) = (Vec::new(), None);
        loop {
            let query = Query::ListSince { from, prefixes: Vec::new() };
            let Reply::Since(page, next, has_more) = self.query(&query, deadline).await? else {
                return Err(mismatch());
            };
            unfinished = unfinished.or(page.iter().find(|it| !it.is_ready).map(|it| it.id));
            let ready = page.into_iter().filter(|it| it.is_ready).inspect(|it| self.note(it));
            shards.extend(ready.map(ShardInfo::from));
            from = next;
            if !has_more {
                return Ok(Some(NewShards { shards, next: unfinished.unwrap_or(next) }));
            }
        }
    }

    /// Returns those of the `ids` that may belong to deleted shards of this `kind`.
    pub(super) async fn deleted_of_kind(
        &self,
        ids: Range<u32>,
        kind: String,
        deadline: Instant,
    ) -> Result<Vec<ShardId>, ClientError> {
        let query = Query::DeletedOfKind { ids, kind, prefixes: Vec::new() };
        match self.query(&query, deadline).await {
            Ok(Reply::Ids(ids)) => Ok(ids.into_iter().map(ShardId).collect()),
            // The catalog's leader runs Coracle 0.4, whose guard also refuses what it cannot read.
            Ok(_) | Err(ClientError::Rejected(_)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns true if the cluster has been restored or recovered since `shard` was created, because only that
    /// skips so many ids.
    pub(super) async fn is_restored_since(
        &self,
        shard: ShardId,
        deadline: Instant,
    ) -> Result<bool, ClientError> {
        let later = Query::Changes { next: shard.0.saturating_add(SKIPPED_IDS), count: 0 };
        Ok(matches!(self.query(&later, deadline).await?, Reply::Changes { .. }))
    }

    /// Returns those of a page of created `shards` that are deleted.
    pub(super) async fn deleted_among(
        &self,
        shards: &[ShardId],
        deadline: Instant,
    ) -> Result<Vec<ShardId>, ClientError> {
        let query = Query::Identify(shards.iter().map(|it| it.0).collect());
        let Reply::Shards(found) = self.query(&query, deadline).await? else {
            return Err(mismatch());
        };
        Ok(shards.iter().copied().filter(|id| found.iter().all(|it| it.id != id.0)).collect())
    }

    /// Returns true if no member has kinds. One that does not respond may have some.
    pub(super) async fn lacks_kinds(&self, deadline: Instant) -> bool {
        let survey = self.ask_all(self.members(), self.halfway(deadline)).await;
        survey.values().all(|it| it.as_ref().is_some_and(|it| it.kinds.is_empty()))
    }

    /// Fails if deleting a shard may lose messages that it has sent. Returns true if it has closed an outbox.
    async fn close_outbox(&self, record: &Record, deadline: Instant) -> Result<bool, ClientError> {
        let route = Route::new(self.router.clone(), ShardId(record.id));
        let has_kind: HasName = |app, kind| app.kinds.contains_key(kind);
        let found = self.application((&record.plan.kind, has_kind), deadline).await?;
        let soon = self.soon(OUTBOX_CHECK_TIMEOUTS, deadline);
        let kind = match found.app.kinds.get(&record.plan.kind) {
            Some(kind) if kind.sends.is_some() => Ok(Some(kind.clone())),
            None if !found.is_in_doubt => Ok(None),
            // The machine depends on the shard's parameters, or only silent nodes may have it.
            _ => route.inspect(soon).await.map(|it| it.1),
        };
        let sends = match kind {
            // An earlier release may have left messages.
            Ok(Some(KindReport { sends: Some(false), machine, .. }))
                if machine.calls == Calls::Typed =>
            {
                let question = mail::Question::Summary.to_payload();
                let soon = soon.min(self.halfway(deadline));
                let reply = route.query(question, Consistency::Linearizable, soon).await;
                reply.map(|it| mail::Summary::decode(&it).is_some_and(|it| it.turns > 0))
            }
            kind => kind.map(|it| it.and_then(|it| it.sends) == Some(true)),
        };
        let reply = match sends {
            Ok(false) => return Ok(false),
            Ok(true) => {
                let soon = self.soon(OUTBOX_CHECK_TIMEOUTS, deadline);
                route.propose_repeatedly(mail::Entry::Close.to_payload(), soon).await
            }
            Err(error) => Err(error),
        };
        let reason = match reply.map(|(reply, _)| u64::decode(&reply)) {
            Ok(Some(0)) => return Ok(true),
            Ok(None) | Err(ClientError::Deleted(_)) => return Ok(false),
            Ok(Some(count)) => format!("its outbox has {count} messages"),
            Err(error) => format!("it cannot say whether it has messages to send ({error})"),
        };
        Err(ClientError::HasMessages { name: record.name.clone(), reason })
    }

    /// Removes a ready shard from the catalog, unless it has messages.
    ///
    /// A request may take effect long after its client has given up. The shard's courier therefore cancels it
    /// in the catalog before it reopens the outbox.
    async fn delete_unless_sending(
        &self,
        record: &Record,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let mut cancellations = 0;
        while self.close_outbox(record, deadline).await? {
            let command = encode(&Command::DeleteClosed { id: record.id, cancellations });
            match decode(&self.route.propose_repeatedly(command, deadline).await?.0) {
                Some(Reply::Cancelled(count)) => cancellations = count,
                Some(Reply::Shard(None)) => return Ok(()),
                _ => return Err(mismatch()),
            }
        }
        self.change(&Command::Delete(record.id), deadline).await.map(drop)
    }

    /// Deletes a shard, and returns true if it existed.
    pub(super) async fn delete(
        &self,
        shard: &ShardRef,
        is_forced: bool,
        deadline: Instant,
    ) -> Result<bool, ClientError> {
        let found = match shard {
            ShardRef::Name(name) => self.record(name, deadline).await?,
            ShardRef::Id(id) => self.record_of(*id, deadline).await?,
        };
        let Some(record) = found else {
            if let ShardRef::Name(name) = shard {
                self.deletions.borrow_mut().note_finished(name);
            }
            return Ok(false);
        };
        let (name, id) = (&record.name, ShardId(record.id));
        if let ShardRef::Name(_) = shard {
            self.deletions.borrow().check(name, id)?;
        }
        let result = self.delete_found(&record, is_forced, deadline).await;
        match &result {
            Ok(_) => self.deletions.borrow_mut().note_finished(name),
            Err(error) if error.outcome_is_unknown() => {
                self.deletions.borrow_mut().note_unknown(name, id);
            }
            Err(_) => {}
        }
        result
    }

    /// Deletes a shard by its id, so that a late request cannot hit a later shard of the same name.
    async fn delete_found(
        &self,
        record: &Record,
        is_forced: bool,
        deadline: Instant,
    ) -> Result<bool, ClientError> {
        // An unfinished shard survives `Abandon` only if its creator has just finished it.
        let existed =
            record.is_ready || self.change(&Command::Abandon(record.id), deadline).await?.is_some();
        if existed && !is_forced {
            self.delete_unless_sending(record, deadline).await?;
        } else if existed {
            self.change(&Command::Delete(record.id), deadline).await?;
        }
        self.router.deleted.borrow_mut().push(ShardId(record.id));
        let members = self.router.members().into_iter();
        join_all(members.map(|node| self.await_deletion(node, record.id, deadline))).await;
        Ok(existed)
    }

    /// Waits briefly until `node` has learned of a deletion, unless it has just failed to respond.
    async fn await_deletion(&self, node: NodeId, shard: u32, deadline: Instant) {
        self.silent.borrow_mut().retain(|_, until| self.now() < *until);
        if self.silent.borrow().contains_key(&node) {
            return;
        }
        let (began, timeout) = (self.now(), self.router.election_timeout());
        let answer = self.router.ask(node, Question::AwaitDeletion(shard), self.soon(2, deadline));
        if answer.await.is_none() && self.now() >= began + timeout {
            self.silent.borrow_mut().insert(node, self.now() + SILENT_MEMBER_TIMEOUTS * timeout);
        }
    }

    pub(super) async fn create(
        &self,
        name: &str,
        spec: &ShardSpec,
        deadline: Instant,
    ) -> Result<ShardId, ClientError> {
        self.wait_until_open(deadline).await?;
        // A lost deletion must not hit the shard that this call returns.
        self.route.settle_writes(deadline).await?;
        if let Some(refusal) = self.refusal_of_name(name, spec, deadline).await? {
            // An earlier release may have created the shard.
            if self.find(name, deadline).await?.is_none() {
                return Err(refusal);
            }
        }
        let (mut rejected, mut backoff) = (None, Backoff::default());
        loop {
            let survey = self.survey(rejected, deadline).await;
            let setback = match self.begin(name, (spec, None), &survey, deadline).await? {
                Some(record) => match self.finish(record, spec, deadline).await? {
                    Some(shard) => return Ok(shard),
                    None => "the new shard elected no leader",
                },
                None => TOO_FEW,
            };
            rejected = Some(survey);
            backoff.pause(self.router.env(), deadline).await;
            if self.now() >= deadline {
                return Err(self.router.unavailable(setback.to_owned()));
            }
        }
    }

    /// Returns the error for a name like those of a group's shards, unless the shard belongs to that group.
    async fn refusal_of_name(
        &self,
        name: &str,
        spec: &ShardSpec,
        deadline: Instant,
    ) -> Result<Option<ClientError>, ClientError> {
        let Some(group) = GroupName::of_member(name) else { return Ok(None) };
        let reserved = format!(
            "the name {name:?} is reserved for a group {:?} of size {}: choose another one",
            group.name, group.size
        );
        if spec.kind != group.name {
            return Ok(Some(ClientError::InvalidShard(reserved)));
        }
        let has_group: HasName = |app, name| app.groups.contains_key(name);
        let found = self.application((group.name, has_group), deadline).await?;
        Ok(match found.app.groups.get(group.name) {
            Some((size, _)) if *size == group.size => None,
            None if found.is_in_doubt => Some(found.missing(|_| reserved)),
            _ => Some(ClientError::InvalidShard(reserved)),
        })
    }

    /// Adds an unfinished shard whose founders wait for the holder of `ticket`. It replaces the shard
    /// of an earlier restore that has not finished.
    pub(super) async fn reserve(
        &self,
        name: &str,
        (spec, ticket): (&ShardSpec, u64),
        deadline: Instant,
    ) -> Result<Record, ClientError> {
        self.wait_until_open(deadline).await?;
        self.route.settle_writes(deadline).await?;
        let (mut rejected, ticket) = (None, Some(Founder::ticket(ticket)));
        let mut backoff = Backoff::default();
        while self.now() < deadline {
            let survey = self.survey(rejected, deadline).await;
            match self.begin(name, (spec, ticket), &survey, deadline).await? {
                Some(own) if own.plan.founders.iter().any(|it| it.1 == ticket) => return Ok(own),
                Some(Record { id, is_ready: false, plan, .. }) if plan.is_restored() => {
                    self.change(&Command::Abandon(id), deadline).await?;
                }
                Some(Record { name, plan, .. }) => {
                    return Err(ClientError::NameInUse { name, existing: Box::new(plan.spec()) });
                }
                None => backoff.pause(self.router.env(), deadline).await,
            }
            rejected = Some(survey);
        }
        Err(self.router.unavailable(TOO_FEW.to_owned()))
    }

    /// Returns the shard of this name, which is added if necessary. Returns `None` if that has to
    /// wait for more nodes to respond.
    async fn begin(
        &self,
        name: &str,
        (spec, ticket): (&ShardSpec, Option<u128>),
        survey: &Survey,
        deadline: Instant,
    ) -> Result<Option<Record>, ClientError> {
        let nth = self.placed.get().unwrap_or_else(|| self.router.env().random() as usize);
        self.placed.set(Some(nth.wrapping_add(1)));
        let shortage = match founders::choose(survey, spec, nth) {
            Ok(mut founders) => {
                founders
                    .iter_mut()
                    .flat_map(|it| &mut it.1)
                    .for_each(|it| *it = ticket.unwrap_or(*it));
                let version = founders::first_version(survey, &spec.kind);
                let (name, plan) = (name.to_owned(), Plan { version, ..Plan::new(spec, founders) });
                return match self
                    .change(&Command::Create { name: name.clone(), plan }, deadline)
                    .await
                {
                    // A client that may not create shards can still open one that exists.
                    Err(denial @ ClientError::Rejected(_)) if ticket.is_none() => {
                        let existing = self.record(&name, deadline).await?;
                        existing.filter(|it| it.is_ready).map(Some).ok_or(denial)
                    }
                    created => created,
                };
            }
            Err(shortage) => shortage,
        };
        match (self.record(name, deadline).await?, shortage) {
            (None, Shortage::Kind(known)) if !known.is_empty() => {
                Err(ClientError::UnknownKind { kind: spec.kind.clone(), known })
            }
            (None, Shortage::Nodes { replicas, nodes }) => {
                Err(ClientError::TooFewNodes { replicas, nodes })
            }
            (existing, _) => Ok(existing),
        }
    }

    /// Activates a shard once it has a leader. Returns `None` if it was abandoned instead.
    async fn finish(
        &self,
        record: Record,
        spec: &ShardSpec,
        deadline: Instant,
    ) -> Result<Option<ShardId>, ClientError> {
        let existing = record.plan.spec();
        if existing != *spec {
            return Err(ClientError::NameInUse { name: record.name, existing: Box::new(existing) });
        } else if record.is_ready {
            return Ok(Some(ShardId(record.id)));
        } else if record.plan.is_restored() {
            return Err(ClientError::Unavailable(format!(
                "the shard {:?} is being restored; if that was interrupted, or if the restore of \
                 the cluster has left it out, restore it from a backup or delete the shard",
                record.name
            )));
        }
        let founding = self.await_leader(&record, self.soon(FOUNDING_TIMEOUTS, deadline)).await;
        let command = match founding {
            Founding::Established => Command::Activate(record.id),
            _ if self.now() >= deadline => return Ok(None),
            _ => Command::Abandon(record.id),
        };
        match (self.change(&command, deadline).await?, founding) {
            (None, Founding::Failed(reason)) => Err(ClientError::ReplicaFailed(reason)),
            (ready, _) => Ok(ready.map(|record| ShardId(record.id))),
        }
    }

    async fn await_leader(&self, record: &Record, deadline: Instant) -> Founding {
        let ask = async |&(node, _): &(u64, _)| {
            let answer = self.router.ask(NodeId(node), Question::AwaitLeader(record.id), deadline);
            (node, answer.await.and_then(|answer| decode(&answer)))
        };
        let mut backoff = Backoff::default();
        while self.now() < deadline {
            let mut reports: FuturesUnordered<_> = record.plan.founders.iter().map(ask).collect();
            while let Some((node, report)) = reports.next().await {
                match report {
                    Some(ReplicaReport::Running { is_established: true, .. }) => {
                        return Founding::Established;
                    }
                    Some(ReplicaReport::Failed(reason)) => {
                        return Founding::Failed(format!("node {node}: {reason}"));
                    }
                    Some(ReplicaReport::Deleted) => return Founding::Unfinished,
                    _ => {}
                }
            }
            backoff.pause(self.router.env(), deadline).await;
        }
        Founding::Unfinished
    }
}

fn mismatch() -> ClientError {
    ClientError::Unavailable(MISMATCH.into())
}
