//! [`Rollout`]: lets a client of a new program use a shard where an earlier version is in effect.
//!
//! The client asks for the shapes in effect when it gets its first handle, and rewrites requests to
//! them where that loses nothing. Both programs read such a request alike, so a late answer does no
//! harm, and no request ever waits for one. While requests are made, the client asks again from time
//! to time, until its own version is in effect.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_codec::format;
use coracle_codec::format::Shape;
use coracle_engine::core::{Consistency, Pending};
use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{Client, ClientError};
use crate::limits::{CLIENT_SHAPES_INTERVAL, CLIENT_SHAPES_TIMEOUT};

/// A client's knowledge of the version in effect on one shard.
pub(super) struct Rollout {
    shard: ShardId,
    /// The version of the client's program.
    version: u32,
    /// Is 0 until the leader has answered, or a replica has shown that the rollout is over.
    in_effect: AtomicU32,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    shapes: [Shape; 2],
    asked_at: Option<Instant>,
    answer: Option<Pending<Bytes, ClientError>>,
}

#[derive(Clone, Copy)]
pub(super) enum Sent {
    Command,
    Query,
}

impl Rollout {
    pub(super) fn new(shard: ShardId, version: u32) -> Self {
        Self { shard, version, in_effect: AtomicU32::new(0), state: Mutex::default() }
    }

    #[inline]
    fn has_reached(&self, version: u32) -> bool {
        self.in_effect.load(Ordering::Acquire) >= version
    }

    pub(super) fn is_known(&self) -> bool {
        self.has_reached(1)
    }

    /// Waits briefly for the shapes, unless a node has answered before.
    pub(super) async fn learn(&self, client: &Client) {
        if self.is_known() || self.state().shapes != <[Shape; 2]>::default() {
            return;
        }
        // Any replica can tell that the rollout is over, but one that lags may lack the shapes.
        for consistency in [Consistency::Stale, Consistency::Linearizable] {
            if !self.has_reached(self.version)
                && let Ok(reply) = self.ask(client, consistency).await
            {
                self.note(&mut self.state(), &reply, consistency);
            }
        }
    }

    /// Rewrites an encoded `T` for the version in effect, if that is needed and possible.
    #[inline]
    pub(super) fn fit<T>(&self, client: &Client, sent: Sent, bytes: &mut Vec<u8>)
    where
        T: Serialize + DeserializeOwned,
    {
        if !self.has_reached(self.version)
            && let Some(shape) = self.shape(client, sent)
        {
            format::fit_request::<T>(bytes, &shape);
        }
    }

    /// Returns the shape in effect, if it is known.
    #[cold]
    fn shape(&self, client: &Client, sent: Sent) -> Option<Shape> {
        client.check(self.shard).ok()?;
        let (mut state, now) = (self.state(), client.now());
        if let Some(answer) = state.answer.as_mut().and_then(|it| it.now_or_never()) {
            state.answer = None;
            if let Ok(reply) = answer {
                self.note(&mut state, &reply, Consistency::Linearizable);
            }
        }
        let is_due = state.asked_at.is_none_or(|it| now >= it + CLIENT_SHAPES_INTERVAL);
        if is_due && state.answer.is_none() {
            state.asked_at = Some(now);
            state.answer = Some(self.ask(client, Consistency::Linearizable));
        }
        Some(state.shapes[sent as usize].clone()).filter(|it| *it != Shape::default())
    }

    fn ask(&self, client: &Client, consistency: Consistency) -> Pending<Bytes, ClientError> {
        let client = client.with_timeout(client.timeout.min(CLIENT_SHAPES_TIMEOUT));
        client.query(self.shard, format::SHAPES_QUERY, consistency)
    }

    fn note(&self, state: &mut State, reply: &[u8], consistency: Consistency) {
        // Coracle 0.3 cannot decode the query.
        let (version, command, query) = format::decode_shapes(reply).unwrap_or_default();
        if version >= self.in_effect.load(Ordering::Acquire) {
            state.shapes =
                if version < self.version { [command, query] } else { Default::default() };
            if consistency == Consistency::Linearizable || version >= self.version {
                self.in_effect.store(version.max(1), Ordering::Release);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

coracle_base::opaque_debug!(Rollout, in_effect);
