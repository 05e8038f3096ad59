//! [`Shard`]: the handle through which a client writes, reads and follows a shard of any kind.

mod error;
mod feed;
mod group;
mod ids;
mod kind_feed;
mod kind_position;
mod kinds;
pub(crate) mod producer;
mod rollout;
pub(crate) mod untyped;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_engine::core::Consistency;
use coracle_shard::machine::digests::Verification;

pub use self::error::Error;
pub use self::feed::{Event, EventBatch, Events};
pub use self::group::ShardGroup;
#[cfg(feature = "store")]
pub(crate) use self::ids::first_result;
pub use self::kind_feed::{KindError, KindEvent, KindEvents};
pub use self::kind_position::KindPosition;
pub use self::kinds::{HasEvents, Protocol};
pub use self::producer::Refusals;
use self::rollout::Rollout;
use crate::call::{Call, Request};
use crate::client::{Client, ClientError, layers_of};
use crate::limits::ID_LIFETIME;
pub use crate::shards::reference::ShardRef;
use crate::shards::{KindReport, ShardSpec, Signature};

/// A handle to one shard, from [`Client::shard`] or [`Client::create`]. It works from any process,
/// thread or async runtime, and finds the shard's leader. It is cheap to clone.
///
/// `K` gives the calls their types. It is your [`Machine`](crate::Machine), `Store`,
/// [`Log`](crate::Log), or [`Bytes`](bytes::Bytes) for a machine on bytes.
///
/// - `write` applies a command **exactly once**, and retries across failures until the timeout. The
///   writes of a client and its clones to one shard are applied in the order of the calls. A failed
///   write does not block later ones, and is never applied after them.
/// - `write_with_id` does so even if it is repeated, by any process.
/// - `read` sees every write that was acknowledged before it. If a write of the same client has ended with
///   [`Error::Unknown`], it either sees that write, or ensures that the write is never applied.
/// - [`follow`](Self::follow) returns the shard's events, in order, without gaps or duplicates.
///
/// Each call starts at once. Calls that are in flight together share their buffers, messages and
/// durable writes, so throughput needs only concurrency. Every call can fail with an [`Error`].
///
/// While an earlier [version](crate::versions) of a machine is in effect, commands and queries are
/// sent in the form of that version if nothing is lost, as when their new fields have default values.
/// A new handle asks the shard for that form. If the shard is down then, it may reject such a request
/// until it has answered.
pub struct Shard<K> {
    pub(crate) client: Client,
    id: ShardId,
    pub(crate) consistency: Consistency,
    id_lifetime: Duration,
    /// Is present for a machine that has earlier versions.
    rollout: Option<Arc<Rollout>>,
    kind: PhantomData<fn() -> K>,
}

impl Client {
    /// Returns true if `shard` has [sessions](crate::sessions). A payload for [`Client::propose`] must
    /// then be an [`Entry`](crate::sessions::Entry).
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn has_sessions(&self, shard: ShardId) -> Call<bool, ClientError> {
        let layers = layers_of(self, shard);
        Call::new(async move {
            let layers = layers.await?.unwrap_or_default();
            Ok(layers.first().is_some_and(|layer| layer.is_sessions()))
        })
    }

    /// Returns a handle to the shard with this name or number. A name is looked up once, so keep the
    /// handle. A number needs a request at most the first time.
    ///
    /// # Errors
    /// [`Error::NotApplied`], with [`ClientError::NoSuchShard`] if no shard has the name, or with
    /// [`ClientError::Rejected`] if `K` does not [fit the shard](crate::guide::shards#handles).
    pub fn shard<K: Protocol>(
        &self,
        shard: impl Into<ShardRef>,
    ) -> Call<Shard<K>, Error<K::Refusal>> {
        let client = self.clone();
        match shard.into() {
            ShardRef::Id(id) => Shard::checked(client, id),
            ShardRef::Name(name) => {
                let found = self.find_shard(&name);
                Call::new(async move {
                    let shard = found.await?.ok_or(ClientError::NoSuchShard(name))?;
                    Shard::checked(client, shard.id).await
                })
            }
        }
    }

    /// Creates a shard unless it exists, and returns a handle once the shard accepts writes. `kind` is
    /// the name of a [kind](crate::App::kind), or a [`ShardSpec`] with further settings.
    ///
    /// A name has 1 to 255 bytes without control characters. Names such as `banks/3-of-16` are reserved for
    /// the shards of [groups](crate::App::group).
    ///
    /// # Errors
    /// The cause may be `UnknownKind`, `NameInUse` for other settings, `TooFewNodes` or
    /// `ReplicaFailed`. After a timeout the shard may exist, and it does if only `K` was refused. The
    /// call is always safe to repeat.
    pub fn create<K: Protocol>(
        &self,
        name: impl Into<String>,
        kind: impl Into<ShardSpec>,
    ) -> Call<Shard<K>, Error<K::Refusal>> {
        let (client, created) = (self.clone(), self.ensure_shard(name.into(), kind.into()));
        Call::new(async move {
            let id = created.await?;
            Shard::checked(client, id).await
        })
    }
}

impl<K: Protocol> Shard<K> {
    /// Returns a handle unless `K` does not fit the shard, which might take its writes for others.
    fn checked(client: Client, id: ShardId) -> Call<Self, Error<K::Refusal>> {
        let check = client.check(id).map(|()| {
            let wanted = K::signature()?;
            // The program may have changed since the client connected, so any doubt takes a request.
            let fits = client.kinds.app.fixed_kind(id).is_some_and(|kind| {
                kind.machine.identity == wanted.identity && kind.admits(&wanted) == Some(true)
            }) || client.kinds.is_checked::<K>(id);
            (!fits).then(|| (wanted, client.kind_of(id)))
        });
        Call::new(async move {
            if let Some((wanted, kind)) = check? {
                Self::check(&client, id, &kind.await?.unwrap_or_default(), &wanted).await?;
                client.kinds.note_checked::<K>(id);
            }
            Ok(Self::opened(client, id).await)
        })
    }

    /// Fails unless `K`, which expects the machine `wanted`, fits a shard of this `kind`.
    async fn check(
        client: &Client,
        id: ShardId,
        kind: &KindReport,
        wanted: &Signature,
    ) -> Result<(), ClientError> {
        let fits = match kind.admits(wanted) {
            Some(fits) => fits,
            None => K::fits(client, id).await?,
        };
        if fits { Ok(()) } else { Err(ClientError::Rejected(kind.refusal(id, wanted))) }
    }

    /// Returns a handle to a shard that `K` fits, once that has had a chance to name its form.
    async fn opened(client: Client, id: ShardId) -> Self {
        let shard = unchecked_shard::<K>(client, id);
        if let Some(rollout) = &shard.rollout {
            rollout.learn(&shard.client).await;
        }
        shard
    }

    /// Returns the shard's number, which no other shard of the cluster will ever have.
    #[must_use]
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Returns a clone whose reads have another consistency. With anything but
    /// [`Consistency::Linearizable`], it reads and follows on the node that the client first
    /// connected to, whether or not that node leads. A stale reader may also find an older
    /// [stored position](Self::store_position), or none.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Returns a clone whose calls have another [timeout](crate::ClientBuilder::timeout).
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), rollout: self.rollout.clone(), ..*self }
    }

    /// Compares the whole states of the replicas, like [`Client::verify`].
    pub fn verify(&self) -> Call<Verification, Error<K::Refusal>> {
        let verification = self.client.verify(self.id);
        Call::new(async move { Ok(verification.await?) })
    }

    #[inline]
    fn start_write(&self, command: &[u8]) -> Request {
        Request::Write(self.client.call_once(self.client.call(self.id, command)))
    }

    #[inline]
    fn start_read(&self, query: &[u8]) -> Request {
        Request::Read(self.client.call_query(self.client.call(self.id, query), self.consistency))
    }
}

/// Returns a handle to a shard that `K` is known to fit.
#[must_use]
pub fn unchecked_shard<K: Protocol>(client: Client, id: ShardId) -> Shard<K> {
    let rollout = (K::REQUEST_VERSION > 1 && client.check(id).is_ok())
        .then(|| client.kinds.shared::<K, _>(id, || Rollout::new(id, K::REQUEST_VERSION)));
    let (consistency, id_lifetime) = (Consistency::Linearizable, ID_LIFETIME);
    Shard { client, id, consistency, id_lifetime, rollout, kind: PhantomData }
}

/// Returns false if the shard has yet to say which form its requests must have.
#[must_use]
pub fn knows_form<K: Protocol>(shard: &Shard<K>) -> bool {
    shard.rollout.as_ref().is_none_or(|it| it.is_known())
}

impl<K> Clone for Shard<K> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), rollout: self.rollout.clone(), ..*self }
    }
}

coracle_base::opaque_debug!(Shard<K>, id);
