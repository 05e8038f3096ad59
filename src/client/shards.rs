//! The methods of [`Client`] for the shards that are [created at run time](crate::shards).

use coracle_base::ShardId;
use coracle_engine::core::Pending;

use super::{CatalogCall, Client, ClientError, FoundApp, HasName, NewShards, Reply, RequestKind};
use crate::catalog::messages::{Command, Record};
use crate::shards::reference::ShardRef;
use crate::shards::{ShardInfo, ShardSpec, check_name};

impl Client {
    /// Creates a [shard](crate::shards), and resolves to its id once it accepts writes. If it exists
    /// with the same settings, resolves to its id.
    pub(crate) fn ensure_shard(
        &self,
        name: String,
        spec: ShardSpec,
    ) -> Pending<ShardId, ClientError> {
        let check = check_name("shard", &name).and_then(|()| spec.check());
        self.call_catalog(check, |answer| CatalogCall::Create(name, spec, answer))
    }

    /// Looks up a created shard by name.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn find_shard(&self, name: impl Into<String>) -> Pending<Option<ShardInfo>, ClientError> {
        let name = name.into();
        let check = check_name("shard", &name);
        self.call_catalog(check, |answer| CatalogCall::Find(name, answer))
    }

    /// Returns all created shards, ordered by name. A shard that is created or deleted during the
    /// call may or may not be included.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn list_shards(&self) -> Pending<Vec<ShardInfo>, ClientError> {
        self.list_shards_after(String::new(), usize::MAX)
    }

    /// Lists the shards whose names come `after` this one, and stops once it has `enough`.
    pub(crate) fn list_shards_after(
        &self,
        after: String,
        enough: usize,
    ) -> Pending<Vec<ShardInfo>, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::List(after, enough, answer))
    }

    /// Looks up a page of shards by id. It needs no quorum, and may miss the newest shards.
    pub(crate) fn identify_shards(&self, ids: Vec<u32>) -> Pending<Vec<ShardInfo>, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::Identify(ids, answer))
    }

    /// Searches the applications that the members run now for one that `has` something of this `name`.
    pub(crate) fn application(&self, name: &str, has: HasName) -> Pending<FoundApp, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::Application(name.to_owned(), has, answer))
    }

    /// Deletes the created shard with this name or id, and **all its data**. Resolves to `false` if there is no
    /// such shard.
    ///
    /// Afterwards, requests to the shard fail with [`ClientError::Deleted`], and the nodes free its
    /// memory and files in the background. A node that does not respond follows once it reaches
    /// the catalog, and may serve the shard until then.
    ///
    /// After a timeout the shard may be deleted. This client and its clones can safely repeat the call.
    /// With an id, any process can.
    ///
    /// # Errors
    /// [`ClientError::HasMessages`] if the shard has yet to deliver [messages](crate::Context::send), or
    /// is typed and does not respond. [`ClientError::NameReused`] if the call is repeated
    /// after a new shard has taken the name.
    pub fn delete_shard(&self, shard: impl Into<ShardRef>) -> Pending<bool, ClientError> {
        self.delete(shard.into(), false)
    }

    /// Like [`delete_shard`](Self::delete_shard), but also deletes the messages that the shard has yet to
    /// deliver.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn force_delete_shard(&self, shard: impl Into<ShardRef>) -> Pending<bool, ClientError> {
        self.delete(shard.into(), true)
    }

    fn delete(&self, shard: ShardRef, is_forced: bool) -> Pending<bool, ClientError> {
        let check = match &shard {
            ShardRef::Name(name) => check_name("shard", name),
            ShardRef::Id(id) if *id <= ShardId::CATALOG => {
                Err(format!("shard {id} is not a created shard, so it cannot be deleted"))
            }
            ShardRef::Id(_) => Ok(()),
        };
        self.call_catalog(check, |answer| CatalogCall::Delete(shard, is_forced, answer))
    }

    /// Lists the created shards from the id `from` on.
    pub(crate) fn list_shards_since(&self, from: u32) -> Pending<Option<NewShards>, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::ListSince(from, answer))
    }

    /// Returns those of the `ids` that may belong to deleted shards of this `kind`.
    pub(crate) fn deleted_of_kind(
        &self,
        ids: std::ops::Range<u32>,
        kind: String,
    ) -> Pending<Vec<ShardId>, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::DeletedOfKind(ids, kind, answer))
    }

    pub(crate) fn is_restored_since(&self, shard: ShardId) -> Pending<bool, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::IsRestoredSince(shard, answer))
    }

    /// Adds an unfinished shard for a restore. Its name and settings must be valid.
    pub(crate) fn reserve_shard(
        &self,
        name: String,
        spec: ShardSpec,
        ticket: u64,
    ) -> Pending<Record, ClientError> {
        self.call_catalog(Ok(()), |it| CatalogCall::Reserve(name, spec, ticket, it))
    }

    pub(crate) fn change_catalog(&self, command: Command) -> Pending<Option<Record>, ClientError> {
        self.call_catalog(Ok(()), |answer| CatalogCall::Change(command, answer))
    }

    fn call_catalog<T>(
        &self,
        check: Result<(), String>,
        call: impl FnOnce(Reply<T>) -> CatalogCall,
    ) -> Pending<T, ClientError> {
        if let Err(flaw) = check {
            return Pending::ready(Err(ClientError::InvalidShard(flaw)));
        }
        let kind = |answer| RequestKind::Catalog(Box::new(call(answer)));
        self.submit_admitted(ShardId::CATALOG, self.reserve(ShardId::CATALOG, 0), kind)
    }
}
