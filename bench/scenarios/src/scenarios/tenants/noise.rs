//! The ways in which a tenant misbehaves.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use coracle::{Client, Shard, Start};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::call_all;
use coracle_bench::wait::answer;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};

use super::node::{Command, Query, Tenant};
use super::quiet::small_write;
use super::{Phase, TenantsArgs};

const FLOOD_IN_FLIGHT: usize = 16 << 10;
const SLOW_IN_FLIGHT: usize = 256;
const QUERY_TIME: Duration = Duration::from_millis(10);
/// The size of a large row, which is also that of its event, and the number of such rows.
const LARGE_BYTES: usize = 256 << 10;
const LARGE_ROWS: u32 = 64;
/// The events that readers catch up on. A feed in memory keeps only the last of them.
const BACKLOG_EVENTS: usize = 2048;
const BACKLOG_EVENT_BYTES: usize = 64 << 10;
const READERS_PER_CLIENT: usize = 4;
/// The calls of a tenant that has stopped wait this long.
const STOPPED_TIMEOUT: Duration = Duration::from_millis(500);

/// The misbehaving tenant, with a handle for each of its clients.
pub struct Noise {
    phase: Phase,
    readers: usize,
    handles: Vec<Shard<Tenant>>,
    /// The calls that have succeeded, or the batches of events that have arrived.
    pub done: AtomicU64,
    pub is_stopped: AtomicBool,
}

impl Noise {
    /// Prepares `tenant` for `phase`. Its readers get clients from `connect`.
    pub fn new(
        (phase, args): (Phase, &TenantsArgs),
        tenant: Shard<Tenant>,
        connect: impl Fn() -> Fallible<Client>,
    ) -> Fallible<Self> {
        let (readers, mut handles) = (usize::from(args.readers), vec![tenant.clone()]);
        if phase == Phase::Readers {
            let put = Command::Put { key: 0, text: "x".to_owned(), times: BACKLOG_EVENT_BYTES };
            let write = |_| tenant.write(&put).map(|it| it.map_err(|error| error.to_string()));
            call_all(16, (0..BACKLOG_EVENTS).map(write))?;
            for _ in 1..readers.div_ceil(READERS_PER_CLIENT) {
                handles.push(answer("open a shard", connect()?.shard(tenant.id()))?);
            }
        }
        Ok(Self { phase, readers, handles, done: 0.into(), is_stopped: false.into() })
    }

    /// Misbehaves until it is stopped. Its own calls may fail.
    pub async fn run(&self) {
        let tenant = &self.handles[0];
        match self.phase {
            Phase::Flood => self.repeat(FLOOD_IN_FLIGHT, || tenant.write(&small_write())).await,
            Phase::Queries => {
                self.repeat(SLOW_IN_FLIGHT, || tenant.read(&Query::Spin(QUERY_TIME))).await;
            }
            Phase::Large => {
                let key = || fastrand::u32(..LARGE_ROWS);
                let put = |bytes: usize| {
                    self.repeat(SLOW_IN_FLIGHT, move || {
                        let (text, times) = ("x".repeat(bytes), LARGE_BYTES / bytes);
                        tenant.write(&Command::Put { key: key(), text, times })
                    })
                };
                let get = self.repeat(SLOW_IN_FLIGHT, || tenant.read(&Query::Get(key())));
                futures_util::future::join3(put(1), put(LARGE_BYTES), get).await;
            }
            Phase::Readers => {
                let tenants = self.handles.iter().cycle().take(self.readers);
                join_all(tenants.map(|tenant| self.catch_up(tenant))).await;
            }
            Phase::Panic => {
                let tenant = tenant.with_timeout(STOPPED_TIMEOUT);
                self.repeat(SLOW_IN_FLIGHT, || tenant.write(&Command::Panic)).await;
            }
            Phase::Projector => {}
        }
    }

    async fn repeat<T, E, F>(&self, in_flight: usize, call: impl Fn() -> F)
    where
        F: Future<Output = Result<T, E>>,
    {
        let mut results = stream::repeat_with(call).buffer_unordered(in_flight);
        while let Some(result) = results.next().await.filter(|_| !self.is_stopped.load(Relaxed)) {
            self.done.fetch_add(result.is_ok().into(), Relaxed);
        }
    }

    /// Reads the whole feed, again and again.
    async fn catch_up(&self, tenant: &Shard<Tenant>) {
        while !self.is_stopped.load(Relaxed) {
            let Ok(mut events) = tenant.follow(Start::First).await else { continue };
            while let Some(Ok(batch)) = events.next_batch().await {
                self.done.fetch_add(1, Relaxed);
                let last = batch.slices().last().map_or(0, |(number, _)| number);
                if last >= BACKLOG_EVENTS as u64 || self.is_stopped.load(Relaxed) {
                    break;
                }
            }
        }
    }
}
