//! [`ShardGroup`]: the handles of the shards among which a key chooses.

use std::sync::Arc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_engine::core::{Consistency, Pending};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{Error, Protocol, Shard};
use crate::call::Call;
use crate::client::slots::{shard_of_slot, slot_of};
use crate::client::{Client, ClientError};
use crate::limits::GROUP_OPENINGS_MAX;
use crate::shards::{GroupName, ShardInfo, ShardSpec};

/// Handles to the [fixed](crate::App::fixed) shards of one kind, or to a [group](crate::App::group) of
/// created ones, from [`Client::group`]. It is cheap to clone.
///
/// ```
/// use coracle::{App, Log, testing::MemoryCluster};
///
/// let cluster = MemoryCluster::for_app(&App::new().group("orders", Log::new(), 4))?;
/// let orders = cluster.client().create_group::<Log>("orders").wait()?;
/// orders.by_key("customer-7").write("two oars").wait()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct ShardGroup<K> {
    /// Never empty.
    shards: Arc<[Shard<K>]>,
}

impl Client {
    /// Returns handles to all shards of the fixed kind or the group with this name. They are looked
    /// up once, so keep the result. The shards need not be available.
    ///
    /// # Errors
    /// [`Error::NotApplied`], with [`ClientError::NoSuchShard`] if the group is not
    /// [created](Self::create_group) completely, or with [`ClientError::Rejected`] if no node
    /// has such a group, or `K` does not [fit](crate::guide::shards#handles).
    pub fn group<K: Protocol>(
        &self,
        name: impl Into<String>,
    ) -> Call<ShardGroup<K>, Error<K::Refusal>> {
        ShardGroup::open(self.clone(), name.into(), false)
    }

    /// Like [`group`](Self::group), but first creates the shards that do not exist. The call is always safe
    /// to repeat.
    ///
    /// # Errors
    /// Those of [`group`](Self::group) and of [`create`](Self::create). It also fails if a restore
    /// or a recovery has left out shards of the group, because an empty one would hide the loss.
    pub fn create_group<K: Protocol>(
        &self,
        name: impl Into<String>,
    ) -> Call<ShardGroup<K>, Error<K::Refusal>> {
        ShardGroup::open(self.clone(), name.into(), true)
    }
}

impl<K: Protocol> ShardGroup<K> {
    fn open(client: Client, name: String, creates: bool) -> Call<Self, Error<K::Refusal>> {
        // The group may be newer than the client's connection.
        let found = client.application(&name, |app, name| {
            app.fixed_named(name).is_some() || app.groups.contains_key(name)
        });
        Call::new(async move {
            let found = found.await?;
            let app = &found.app;
            let (ids, kind) = if let Some((ids, kind)) = app.fixed_named(&name) {
                let checked = ids.clone().map(ShardId).map(|id| client.check(id).map(|()| id));
                (checked.collect::<Result<Vec<_>, _>>()?, kind)
            } else if let Some((size, kind)) = app.groups.get(&name) {
                (members(&client, GroupName { name: &name, size: *size }, creates).await?, kind)
            } else {
                return Err(found.missing(|app| app.lacks_group(&name)).into());
            };
            if let Some(wanted) = K::signature() {
                Shard::<K>::check(&client, ids[0], kind, &wanted).await?;
            }
            let shards = stream::iter(ids).map(|id| Shard::opened(client.clone(), id));
            let shards: Vec<_> = shards.buffered(GROUP_OPENINGS_MAX).collect().await;
            Ok(Self { shards: shards.into() })
        })
    }

    /// Returns the shard that owns `key`. The choice depends only on the key and on the number of
    /// shards, and is that of [`App::shard_of`](crate::App::shard_of). If a key has a tag in braces, as
    /// `{user-7}:cart` does, only the tag counts.
    #[must_use]
    pub fn by_key(&self, key: impl AsRef<[u8]>) -> &Shard<K> {
        let position = shard_of_slot(slot_of(key.as_ref()), self.shards.len() as u32);
        &self.shards[position.0 as usize]
    }

    /// Returns all its shards, always in the same order.
    #[must_use]
    pub fn shards(&self) -> &[Shard<K>] {
        &self.shards
    }

    /// Applies [`Shard::with_consistency`] to all its shards.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { shards: self.shards.iter().map(|it| it.with_consistency(consistency)).collect() }
    }

    /// Applies [`Shard::with_id_lifetime`] to all its shards.
    #[must_use]
    pub fn with_id_lifetime(&self, lifetime: Duration) -> Self {
        Self { shards: self.shards.iter().map(|it| it.with_id_lifetime(lifetime)).collect() }
    }

    /// Applies [`Shard::with_timeout`] to all its shards.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { shards: self.shards.iter().map(|it| it.with_timeout(timeout)).collect() }
    }
}

/// Finds or creates the shards of a group.
async fn members(
    client: &Client,
    group: GroupName<'_>,
    creates: bool,
) -> Result<Vec<ShardId>, ClientError> {
    group.check().map_err(ClientError::InvalidShard)?;
    let names: Vec<String> = (0..group.size).map(|position| group.member(position)).collect();
    let found =
        stream::iter(names.clone()).map(|name| find(client.clone(), name, group.name.into()));
    let found: Vec<_> = found.buffered(GROUP_OPENINGS_MAX).try_collect().await?;
    let Some((_, missing)) = found.iter().zip(&names).find(|(id, _)| id.is_none()) else {
        return Ok(found.into_iter().flatten().collect());
    };
    // Nodes forget the size once a release leaves the group out, but its shards still show it.
    for first in list_of_kind(client, &group.before_first(), group.name).await? {
        group.check_size(&first.name).map_err(ClientError::Rejected)?;
    }
    if !creates {
        return Err(ClientError::NoSuchShard(missing.clone()));
    }
    let is_left_out = match found.iter().flatten().min() {
        Some(oldest) => client.is_restored_since(*oldest).await?,
        // A restore reserves the names of such a group, whereas a recovery keeps its shards without them.
        None => list_of_kind(client, RECOVERED, group.name).await?.iter().any(has_lost_name),
    };
    if is_left_out {
        return Err(ClientError::Rejected(format!(
            "the cluster was restored or recovered without the shard {missing:?} of its group: restore that \
             shard from another backup, or create it by name to start it empty"
        )));
    }
    let spec = ShardSpec::from(group.name);
    let ids = stream::iter(found.into_iter().zip(names)).map(move |(id, name)| match id {
        Some(id) => Pending::ready(Ok(id)),
        None => client.ensure_shard(name, spec.clone()),
    });
    ids.buffered(GROUP_OPENINGS_MAX).try_collect().await
}

/// Returns the shards of one `kind` whose names start with `prefix`.
async fn list_of_kind(
    client: &Client,
    prefix: &str,
    kind: &str,
) -> Result<Vec<ShardInfo>, ClientError> {
    let (mut found, mut after) = (Vec::new(), prefix.to_owned());
    loop {
        let mut page = client.list_shards_after(after, 1).await?;
        page.retain(|shard| shard.name.starts_with(prefix));
        let Some(last) = page.last() else { return Ok(found) };
        after = last.name.clone();
        found.extend(page.into_iter().filter(|shard| shard.spec.kind == kind));
    }
}

/// Starts the name that a recovery gives a shard whose own is lost. Its id follows.
const RECOVERED: &str = "recovered-";

fn has_lost_name(shard: &ShardInfo) -> bool {
    shard.name.starts_with(&format!("{RECOVERED}{}", shard.id))
}

async fn find(
    client: Client,
    name: String,
    spec: ShardSpec,
) -> Result<Option<ShardId>, ClientError> {
    match client.find_shard(&name).await? {
        Some(shard) if shard.spec.kind != spec.kind => {
            Err(ClientError::NameInUse { name, existing: Box::new(shard.spec) })
        }
        found => Ok(found.map(|shard| shard.id)),
    }
}

impl<K> Clone for ShardGroup<K> {
    fn clone(&self) -> Self {
        Self { shards: self.shards.clone() }
    }
}

coracle_base::opaque_debug!(ShardGroup<K>, shards);
