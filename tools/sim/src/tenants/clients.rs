//! Clients that create, use and delete shards, and the checks of their results.
//!
//! - An id belongs to one name. A name that is never deleted has one id.
//! - A shard that was known before a deletion of its name began is not seen after that has ended.
//! - A read has every write that was acknowledged before it began.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle::error::ClientError;
use coracle::shards::ShardSpec;
use coracle::{Client, Consistency, Error};
use coracle_base::ShardId;
use fastrand::Rng;

use super::Tenants;
use super::host::KINDS;
use crate::client_env::{self, FIRST_HOST};
use crate::cluster::CLIENTS;
use crate::env::SimEnv;
use crate::members::PEER_PORT;
use crate::net::HostId;
use crate::settings::one_of;
use crate::world::derive;

/// The name of the shard that is never deleted, and of those that are.
const KEPT: &str = "kept";
const NAMES: [&str; 3] = [KEPT, "first", "second"];

#[derive(Default)]
pub(super) struct History {
    /// The name and the acknowledged writes of each shard that a client has seen.
    shards: BTreeMap<ShardId, (&'static str, Vec<u32>)>,
    deleted: BTreeSet<ShardId>,
    writes: u32,
    /// The result of the last final check's listing.
    listed: BTreeSet<ShardId>,
}

impl Tenants {
    /// Starts clients that work until `end`.
    pub(crate) fn start_clients(self: &Rc<Self>, end: Duration) {
        for nth in 0..2 {
            self.spawn(nth, async move |tenants, client, mut rng| {
                while tenants.world.now() < end {
                    tenants.work(&client, &mut rng).await;
                    let pause = tenants.settings.election_timeout() * rng.u32(..6) / 2;
                    tenants.world.sleep(pause).await;
                }
            });
        }
    }

    /// Starts a client that deletes the `unwanted` names, and reads all other shards.
    pub(crate) fn start_final_check(self: &Rc<Self>, unwanted: impl Fn(ShardId) -> bool + 'static) {
        self.spawn(2, async move |tenants, client, _| {
            while tenants.check_all(&client, &unwanted).await.is_none() {
                tenants.world.sleep(tenants.settings.election_timeout()).await;
            }
        });
    }

    /// Returns true if the last final check has found `shard`.
    pub(crate) fn is_listed(&self, shard: ShardId) -> bool {
        shard == ShardId::CATALOG || self.history.borrow().listed.contains(&shard)
    }

    fn spawn(self: &Rc<Self>, nth: u16, work: impl AsyncFnOnce(&Self, Client, Rng) + 'static) {
        let (tenants, mut rng) = (self.clone(), self.rng.borrow_mut().fork());
        let place = (HostId(FIRST_HOST + nth), CLIENTS);
        let env =
            SimEnv::new(self.world.clone(), self.net.clone(), place, Rc::default(), rng.fork());
        let seeds: Vec<_> =
            (1..=self.settings.nodes).map(|it| (format!("n{it}"), PEER_PORT)).collect();
        let timeout = self.settings.election_timeout() * one_of(&mut rng, &[3, 10, 10]);
        self.running.update(|running| running + 1);
        self.world.spawn(CLIENTS, async move {
            let client = loop {
                if let Ok(client) =
                    client_env::connect(&tenants.world, env.clone(), seeds.clone(), timeout).await
                {
                    break client;
                }
            };
            work(&tenants, client, rng).await;
            tenants.running.update(|running| running - 1);
        });
    }

    /// Returns the settings of the shards of this name.
    fn spec(&self, name: &str) -> ShardSpec {
        let rng = &mut Rng::with_seed(derive(self.world.seed(), name));
        let mut spec = ShardSpec::new(one_of(rng, &KINDS));
        spec.replicas = one_of(rng, &[None, None, Some(1), Some(2), Some(3), Some(3)]);
        spec
    }

    async fn work(&self, client: &Client, rng: &mut Rng) {
        let name = one_of(rng, &NAMES);
        match rng.u8(..12) {
            0..3 if name != KEPT => drop(self.delete(client, name).await),
            3 => {
                let spec = ShardSpec::new(one_of(rng, &KINDS)).parameters("bad");
                match client.create::<Bytes>("bad", spec).await.map(|shard| shard.id()) {
                    Ok(shard) => self.report(shard, format!("shard {shard} has no state machine")),
                    Err(Error::NotApplied(ClientError::ReplicaFailed(_))) => {
                        self.world.count("balancer.tenants.refused")
                    }
                    Err(_) => {}
                }
            }
            _ => {
                let Some(shard) = self.create(client, name).await else { return };
                for _ in 0..rng.u8(1..4) {
                    self.write(client, shard).await;
                }
                self.read(client, shard).await;
            }
        }
    }

    async fn create(&self, client: &Client, name: &'static str) -> Option<ShardId> {
        let deleted = self.history.borrow().deleted.clone();
        let created = client.create::<Bytes>(name, self.spec(name)).await.map(|shard| shard.id());
        self.world.story(|| format!("creating shard {name}: {created:?}"));
        self.note_seen(created.ok()?, name, &deleted)
    }

    /// Checks a shard that a call has returned. The `deleted` ones were so before the call began.
    fn note_seen(
        &self,
        shard: ShardId,
        name: &'static str,
        deleted: &BTreeSet<ShardId>,
    ) -> Option<ShardId> {
        let shards = &mut self.history.borrow_mut().shards;
        let is_second = name == KEPT && shards.iter().any(|(id, it)| it.0 == KEPT && *id != shard);
        let (known, _) = shards.entry(shard).or_insert_with(|| {
            self.world.count("balancer.tenants.created");
            (name, Vec::new())
        });
        if *known != name || is_second || deleted.contains(&shard) {
            self.report(
                shard,
                format!("{name} is shard {shard}, of {shards:?} without {deleted:?}"),
            );
        }
        Some(shard)
    }

    async fn delete(&self, client: &Client, name: &'static str) -> Option<()> {
        let known: Vec<ShardId> = {
            let shards = &self.history.borrow().shards;
            shards.iter().filter(|(_, it)| it.0 == name).map(|(id, _)| *id).collect()
        };
        let mut deleted = client.delete_shard(name).await;
        if let Err(ClientError::NameReused { successor, .. }) = deleted {
            deleted = client.delete_shard(successor).await;
        }
        self.world.story(|| format!("deleting shard {name}: {deleted:?}"));
        if deleted.ok()? {
            self.world.count("balancer.tenants.deleted");
        }
        self.history.borrow_mut().deleted.extend(known);
        Some(())
    }

    async fn write(&self, client: &Client, shard: ShardId) {
        self.history.borrow_mut().writes += 1;
        let write = self.history.borrow().writes;
        if client.propose(shard, Bytes::copy_from_slice(&write.to_le_bytes())).await.is_ok() {
            self.history.borrow_mut().shards.entry(shard).and_modify(|it| it.1.push(write));
        }
    }

    async fn read(&self, client: &Client, shard: ShardId) -> Option<()> {
        let (name, acknowledged) = self.history.borrow().shards.get(&shard)?.clone();
        let state = client.query(shard, Bytes::new(), Consistency::Linearizable).await;
        if name == KEPT && matches!(state, Err(ClientError::Deleted(_))) {
            self.report(shard, format!("shard {shard} was deleted without a delete request"));
        }
        let state = state.ok()?;
        let found: Vec<u32> =
            state.as_chunks().0.iter().map(|it| u32::from_le_bytes(*it)).collect();
        if let Some(lost) = acknowledged.iter().find(|write| !found.contains(write)) {
            self.report(shard, format!("shard {shard} has {found:?}, without write {lost}"));
        }
        self.world.count("balancer.tenants.read");
        Some(())
    }

    async fn check_all(&self, client: &Client, unwanted: impl Fn(ShardId) -> bool) -> Option<()> {
        let deleted = self.history.borrow().deleted.clone();
        let mut listed = BTreeSet::new();
        for info in client.list_shards().await.ok()? {
            let name = NAMES.into_iter().find(|name| *name == info.name)?;
            self.note_seen(info.id, name, &deleted);
            if self.replicas.borrow().is_excused(info.id) {
                // A lost shard cannot show that its outbox is empty, so only force deletes it.
                client.force_delete_shard(info.id).await.ok()?;
                self.history.borrow_mut().deleted.insert(info.id);
                continue;
            }
            self.read(client, info.id).await?;
            match unwanted(info.id) {
                true => self.delete(client, name).await?,
                false => drop(listed.insert(info.id)),
            }
        }
        let history = &mut *self.history.borrow_mut();
        let is_missing = |id: &ShardId| !listed.contains(id) && !unwanted(*id);
        let mut kept = history.shards.iter().filter(|(_, it)| it.0 == KEPT).map(|(id, _)| *id);
        if let Some(shard) = kept.find(|id| is_missing(id) && !history.deleted.contains(id)) {
            self.report(shard, format!("the catalog has lost shard {shard}"));
        }
        history.listed = listed;
        Some(())
    }
}
