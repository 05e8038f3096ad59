//! [`Shards`]: finds the shard that a request names, and only among those of one kind.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Deserialize;

use super::failure::Failure;
use super::limits::{HANDLES_MAX, LOOKUPS_MAX};
use crate::client::{Client, ClientError};
use crate::handle::Shard;
use crate::typed::machine::Machine;
use crate::typed::name_by_key;

/// How a request chooses its shard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Target {
    Key(String),
    Name(String),
}

/// The parameters of a URL, or the fields of an item in a batch, that choose a shard.
#[derive(Debug, Deserialize)]
pub(super) struct Choice {
    pub(super) key: Option<String>,
    pub(super) shard: Option<String>,
}

impl Choice {
    pub(super) fn target(self) -> Result<Option<Target>, Failure> {
        match (self.key, self.shard) {
            (Some(_), Some(_)) => {
                Err(Failure::bad_request("give either `key` or `shard`, not both"))
            }
            // The decoder of URLs has replaced other bytes, so the key would choose another shard.
            (Some(key), _) if key.contains(char::REPLACEMENT_CHARACTER) => {
                Err(Failure::bad_request("`key` must be text in UTF-8"))
            }
            (key, name) => Ok(key.map(Target::Key).or(name.map(Target::Name))),
        }
    }
}

pub(super) type Found<M> = Result<Shard<M>, Failure>;

/// The handles to the shards of a kind. Each is looked up once, and again after its shard was deleted. That also
/// holds in a group, so that a missing shard affects only its own keys.
pub(super) struct Shards<M> {
    client: Client,
    kind: String,
    /// The number of its shards, if a key can choose among them.
    size: Option<u32>,
    by_name: Mutex<HashMap<String, Shard<M>>>,
}

impl<M: Machine> Shards<M> {
    pub(super) fn new(client: Client, kind: &str, size: Option<u32>) -> Self {
        Self { client, kind: kind.to_owned(), size, by_name: Mutex::default() }
    }

    pub(super) async fn find(&self, target: &Target) -> Found<M> {
        let name = self.name_of(target)?;
        if let Some(known) = self.by_name().get(&name) {
            return Ok(known.clone());
        }
        let shard = Box::pin(self.look_up(&name)).await?;
        let mut by_name = self.by_name();
        if by_name.len() >= HANDLES_MAX {
            by_name.clear();
        }
        by_name.insert(name, shard.clone());
        Ok(shard)
    }

    /// Finds the shard of each target, and waits for at most one timeout.
    pub(super) async fn find_all(&self, targets: &[&Target]) -> Vec<Found<M>> {
        let mut distinct = BTreeSet::from_iter(targets.iter().copied()).into_iter();
        let (mut lookups, mut found) = (FuturesUnordered::new(), HashMap::new());
        let mut outage = None;
        loop {
            while lookups.len() < LOOKUPS_MAX
                && let Some(target) = distinct.next()
            {
                if outage.is_none() || self.is_known(target) {
                    lookups.push(async move { (target, self.find(target).await) });
                }
            }
            let Some((target, shard)) = lookups.next().await else { break };
            if let Err(failure) = &shard
                && failure.is_retryable()
            {
                outage = Some(Err(failure.clone()));
            }
            found.insert(target, shard);
        }
        let shard_of = |target| found.get(target).or(outage.as_ref()).cloned();
        targets
            .iter()
            .map(|target| shard_of(target).expect("only an outage skips a target"))
            .collect()
    }

    /// Makes the next request look for the shard of `target` again.
    pub(super) fn forget(&self, target: &Target) {
        if let Ok(name) = self.name_of(target) {
            self.by_name().remove(&name);
        }
    }

    fn is_known(&self, target: &Target) -> bool {
        self.name_of(target).is_ok_and(|name| self.by_name().contains_key(&name))
    }

    fn name_of(&self, target: &Target) -> Result<String, Failure> {
        match (target, self.size) {
            (Target::Name(name), _) => Ok(name.clone()),
            (Target::Key(key), Some(size)) => Ok(name_by_key(&self.kind, size, key.as_bytes())),
            (Target::Key(_), None) => Err(Failure::bad_request(format!(
                "the kind {:?} has no group, so choose its shard by name, with `shard`",
                self.kind
            ))),
        }
    }

    /// A shard of another kind may run the same machine, but is not the caller's to see.
    async fn look_up(&self, name: &str) -> Found<M> {
        let app = &self.client.kinds.app;
        let id = match app.find_fixed(name) {
            Some(id) => app.fixed_kind(id).filter(|kind| kind.name == self.kind).map(|_| id),
            None if app.fixed_named(&self.kind).is_some()
                && !app.kinds.contains_key(&self.kind) =>
            {
                None
            }
            None => {
                let found = self.client.find_shard(name).await?;
                found.filter(|shard| shard.spec.kind == self.kind).map(|shard| shard.id)
            }
        };
        let id = id.ok_or_else(|| ClientError::NoSuchShard(name.to_owned()))?;
        self.client.shard::<M>(id).await.map_err(Failure::of)
    }

    fn by_name(&self) -> MutexGuard<'_, HashMap<String, Shard<M>>> {
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
