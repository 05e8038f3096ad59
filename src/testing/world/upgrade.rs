//! Gives a node of the [`World`] another program, and waits for the outcome.
//!
//! In production, a new program starts from a snapshot and replays the commands after it. A test has
//! too few commands to split, so different replicas take the two parts:
//!
//! | replica | starts from |
//! |---|---|
//! | the second of its shard | its log, and is then compared with the others |
//! | the only one of its shard | a new snapshot, once a copy of the node has replayed the log |
//! | any other, or one that goes back before the switch | a new snapshot |
//! | one that is stopped, or cannot take a snapshot | the data that it has |

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::{fs, io};

use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{MachineIssue, ShardMetrics, ShardStatus, UpgradeState};
use tempfile::TempDir;

use super::{ELECTION_TIMEOUT, Node, SETTLE_TIME, WAIT_MAX, World};
use crate::app::{App, Commitments};
use crate::client::Client;
use crate::testing::{Error, ShardFailure};

/// The metrics of a node's replicas.
type Replicas = BTreeMap<ShardId, ShardMetrics>;

const DIFFERS: &str = "replaying the old commands does not give the state that the old program \
    stored; keep the old behaviour and the old tables until the new version is in effect";

const UNVERSIONED: &str = "its types or tables have changed, but its `VERSION` has not; raise it, so \
    that the release is rehearsed and the old program can return";

impl World {
    pub(in crate::testing) fn upgrade(
        &mut self,
        node: NodeId,
        app: App,
        client: &Client,
    ) -> Result<(), Error> {
        if let Err(reason) = check_successor(&self.node(node)?.app, &app) {
            self.stop(node)?;
            return Err(Error::Start { node, reason });
        }
        let mut before = Replicas::new();
        if self.core(node).is_ok() {
            // Let the followers apply the latest commands, so that their snapshots include them.
            self.skip(SETTLE_TIME);
            before = self.replicas(node)?;
            self.store_states(node, &before, &app)?;
        }
        let old = std::mem::replace(&mut self.node(node)?.app, app);
        self.restart(node)?;
        self.await_rehearsals(node)?;
        self.check_replicas(node)?;
        let failure = self.find_failure(node, &before)?;
        let failure = failure.or_else(|| self.find_unversioned_change(node, &old, &before));
        let Some((shard, reason)) = failure else { return Ok(()) };
        let name = self.name_of(shard, client);
        Err(Error::Upgrade { node, failure: ShardFailure { shard, name, reason } })
    }

    pub(in crate::testing) fn exclude_from_upgrade(
        &mut self,
        shard: ShardId,
        version: u32,
    ) -> Result<(), Error> {
        self.check_shard(shard)?;
        let cores: Result<Vec<_>, _> = self.nodes.keys().map(|node| self.core(*node)).collect();
        for core in cores? {
            self.wait(core.exclude_from_upgrade(vec![shard], Some(version)))??;
        }
        Ok(())
    }

    pub(in crate::testing) fn version_in_effect(&mut self, shard: ShardId) -> Result<u32, Error> {
        self.leader(shard)?;
        self.await_switches()?;
        let leader = self.leader(shard)?;
        let found = self.replicas(leader)?.remove(&shard);
        found.map(|it| it.version_in_effect).ok_or(Error::UnknownShard(shard))
    }

    fn replicas(&mut self, node: NodeId) -> Result<Replicas, Error> {
        Ok(self.metrics(node)?.shards.into_iter().map(|it| (it.shard, it)).collect())
    }

    /// Takes the snapshots from which the program `next` will start.
    fn store_states(&mut self, node: NodeId, replicas: &Replicas, next: &App) -> Result<(), Error> {
        let mut statuses = self.statuses(node)?;
        statuses.retain(|it| it.shard != ShardId::CATALOG && it.halted.is_none());
        let is_alone = |it: &&ShardStatus| it.configuration.members().iter().eq([node]);
        let alone = Vec::from_iter(statuses.iter().filter(is_alone));
        let mut unreadable = Vec::new();
        if !alone.is_empty() {
            self.crash(node)?;
            // A failure of the copy recurs on the node itself, which then reports it.
            unreadable = self.copy_of(node, next)?.replay(node, &alone).unwrap_or_default();
            self.replay(node, &Vec::from_iter(&statuses))?;
        }
        for ShardStatus { shard, configuration, .. } in statuses {
            let is_second = configuration.members().iter().nth(1) == Some(node);
            let is_ahead =
                replicas.get(&shard).is_some_and(|it| it.machine_version > it.version_in_effect);
            if (!is_second || is_ahead) && !unreadable.contains(&shard) {
                // Machines need not support snapshots.
                drop(self.wait(self.core(node)?.snapshot(shard))?);
            }
        }
        Ok(())
    }

    /// Returns a cluster of stopped nodes, in which `id` has `app` and a copy of its present data.
    fn copy_of(&self, id: NodeId, app: &App) -> Result<Self, Error> {
        let Node { disk, stored, files, .. } = &self.nodes[&id];
        let copy_files = |from: &TempDir| {
            let to = TempDir::new()?;
            copy_dir(from.path(), to.path()).map(|()| to)
        };
        let mut world = Self::new(self.ids(), app, self.rounds.clone());
        world.identity = self.identity;
        let copy = world.node(id)?;
        copy.disk = disk.crash(&mut |_| 0);
        copy.stored = Rc::new(RefCell::new(stored.borrow().clone()));
        copy.files = files.as_ref().map(copy_files).transpose().map_err(|error| Error::Start {
            node: id,
            reason: format!("cannot copy its files: {error}"),
        })?;
        Ok(world)
    }

    /// Starts a stopped node, and waits until its replicas have got as far as `before`. Returns the
    /// shards whose replicas halt on the way.
    fn replay(&mut self, node: NodeId, before: &[&ShardStatus]) -> Result<Vec<ShardId>, Error> {
        let goals = BTreeMap::from_iter(before.iter().map(|it| (it.shard, it.applied)));
        self.boot(node)?;
        let deadline = self.executor.clock.now() + WAIT_MAX;
        loop {
            self.skip(ELECTION_TIMEOUT);
            let mut left = self.statuses(node)?;
            left.retain(|it| {
                goals.get(&it.shard).is_some_and(|goal| it.applied < *goal || it.halted.is_some())
            });
            let halted = left.iter().filter(|it| it.halted.is_some());
            if halted.clone().count() == left.len() || self.executor.clock.now() >= deadline {
                return Ok(halted.map(|it| it.shard).collect());
            }
        }
    }

    /// Waits for the rehearsals of `node`, except for those of replicas that do not catch up.
    fn await_rehearsals(&mut self, node: NodeId) -> Result<(), Error> {
        let deadline = self.executor.clock.now() + WAIT_MAX;
        loop {
            let is_early = self.executor.clock.now() < deadline;
            let is_awaited = |it: &ShardMetrics| {
                it.upgrade == UpgradeState::Rehearsing && (it.is_caught_up || is_early)
            };
            if !self.metrics(node)?.shards.iter().any(is_awaited) {
                return Ok(());
            }
            self.skip(ELECTION_TIMEOUT);
        }
    }

    /// Waits until the upgrade of every shard is complete or cannot continue.
    fn await_switches(&mut self) -> Result<(), Error> {
        use UpgradeState::{Failed, Rehearsing, Working};
        let (mut last_progress, mut applied) = (self.executor.clock.now(), BTreeMap::new());
        loop {
            self.skip(SETTLE_TIME);
            let (now, mut states) = (self.executor.clock.now(), Vec::new());
            for node in self.running() {
                let replicas = self.replicas(node)?;
                for status in self.statuses(node)?.into_iter().filter(|it| it.halted.is_none()) {
                    let Some(replica) = replicas.get(&status.shard) else { continue };
                    let before = applied.insert((node, status.shard), status.applied);
                    match replica.upgrade {
                        UpgradeState::None => continue,
                        Rehearsing if replica.is_caught_up => last_progress = now,
                        Working if before != Some(status.applied) => last_progress = now,
                        _ => {}
                    }
                    states.push(replica.upgrade);
                }
            }
            // A failed rehearsal is repeated after a long pause, and the test may have fixed the data.
            let may_resume = states.iter().any(|it| matches!(it, Rehearsing | Working | Failed));
            let timeout = if may_resume { WAIT_MAX } else { 3 * SETTLE_TIME };
            if states.is_empty() || now >= last_progress + timeout {
                return Ok(());
            }
        }
    }

    /// Returns a shard that has failed its rehearsal on `node`, or whose version has risen since
    /// `before` and whose replicas differ.
    fn find_failure(
        &mut self,
        node: NodeId,
        before: &Replicas,
    ) -> Result<Option<(ShardId, String)>, Error> {
        let metrics = self.metrics(node)?;
        for issue in metrics.machine_issues {
            if let MachineIssue::RehearsalFailed { shard, reason, is_excluded: false, .. } = issue {
                return Ok(Some((shard, reason)));
            }
        }
        for now in metrics.shards.iter().filter(|it| !it.is_excluded) {
            if before.get(&now.shard).is_some_and(|it| it.machine_version < now.machine_version)
                && self.differs(node, now)?
            {
                return Ok(Some((now.shard, DIFFERS.to_owned())));
            }
        }
        Ok(None)
    }

    /// Returns a shard that `old` served at its own version, and whose types have changed within that.
    fn find_unversioned_change(
        &self,
        node: NodeId,
        old: &App,
        before: &Replicas,
    ) -> Option<(ShardId, String)> {
        let Node { app, stored, .. } = &self.nodes[&node];
        let stored = stored.borrow();
        let kind = |shard| stored.directory.get(shard).map_or("", |it| &it.kind);
        let is_serving =
            |it: &&ShardMetrics| it.is_caught_up && it.version_in_effect == it.machine_version;
        let mut serving = before.values().filter(is_serving).map(|it| it.shard);
        Some((serving.find(|it| app.contradicts(old, *it, kind(*it)))?, UNVERSIONED.to_owned()))
    }

    /// Returns true if the replicas differ whose programs have the version of `own`, which is on `node`.
    fn differs(&mut self, node: NodeId, own: &ShardMetrics) -> Result<bool, Error> {
        let (shard, mut upgraded) = (own.shard, Vec::new());
        for other in self.running() {
            let version = self.replicas(other)?.get(&shard).map(|it| it.machine_version);
            upgraded.extend((version == Some(own.machine_version)).then_some(other));
        }
        if upgraded.len() < 2 {
            return Ok(false);
        }
        let Ok(leader) = self.leader(shard) else { return Ok(false) };
        if !upgraded.contains(&leader) {
            // A leader compares only the replicas that have its own version.
            drop(self.wait(self.core(leader)?.transfer_leadership(shard, Some(node)))?);
        }
        Ok(self.verify(shard).is_ok_and(|it| !it.odd.is_empty()))
    }

    fn name_of(&mut self, shard: ShardId, client: &Client) -> Option<String> {
        if shard.is_fixed() {
            return None;
        }
        let all = self.wait(client.list_shards()).ok()?.ok()?;
        all.into_iter().find(|it| it.id == shard).map(|it| it.name)
    }
}

/// Fails if a node that has run `old` would refuse to start with `new`.
fn check_successor(old: &App, new: &App) -> Result<(), String> {
    new.check_declarations()?;
    let count = (old.fixed_shards() != new.fixed_shards())
        .then(|| (format!("{} fixed shards", old.fixed_shards()), new.fixed_shards().to_string()));
    match Commitments::of(old).conflict(&Commitments::of(new)).or(count) {
        Some((old, new)) => {
            Err(format!("its data belongs to an application with {old}, not {new}"))
        }
        None => Ok(()),
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy_dir(&from, &to)?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}
