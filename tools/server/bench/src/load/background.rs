//! Background load that runs until it is stopped. Client-side statistics can be queried for any
//! time span, such as before, during and after an event.
//!
//! The threads report their statistics in short intervals (see [`Settings::interval`]). A span
//! consists of the intervals that lie entirely within it. A request counts in the interval in which
//! it ended.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_bench::driver::{Load, Mark, OnMark, Plan, Results, Stop, total};
use coracle_bench::frame::Fallible;
use coracle_bench::latency::latency_histogram;
use hdrhistogram::Histogram;

use super::access::Access;
use super::error::LoadError;
use super::mix::Mix;
use super::prepare::{new_run_id, raise_open_files};
use super::setup::Setup;
use super::topology::Topology;
use super::worker;
use super::workload::{Codec, KeySpace};

/// How long a temporarily refused request is retried before it counts as failed. Longer than an
/// election.
const GIVE_UP: Duration = Duration::from_secs(30);

/// The parameters of the load, which consists of writes only.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Members of the cluster.
    pub addresses: Vec<SocketAddr>,
    /// Independent clients.
    pub clients: u32,
    /// Commands that a client sends before it waits for the replies.
    pub pipeline: usize,
    /// Bytes of each value.
    pub value_bytes: usize,
    /// Distinct keys.
    pub keys: u32,
    /// Whether to write the keys sequentially instead of at random.
    pub in_turn: bool,
    /// Writes per second over all clients. If set, the load is an open loop.
    pub rate: Option<f64>,
    /// Number of writes after which the load ends.
    pub requests: Option<u64>,
    /// Interval at which the load threads report statistics.
    pub interval: Duration,
    /// Timeout for a reply.
    pub timeout: Duration,
    /// Seed for choosing keys.
    pub seed: u64,
}

/// The statistics of one interval.
#[derive(Debug)]
struct Slice {
    ok: u64,
    errors: u64,
    /// Pairs of a latency in nanoseconds and its count. Stored sparsely because a full histogram
    /// takes 200 KiB.
    latencies: Vec<(u64, u64)>,
}

/// Client-side statistics of a time span.
#[derive(Clone, Debug)]
pub struct Span {
    /// Total length of the intervals in the span.
    pub seconds: f64,
    /// Writes that were acknowledged.
    pub ok: u64,
    /// Writes that failed.
    pub errors: u64,
    /// Latency in nanoseconds, from the scheduled time in an open loop and from the first send
    /// attempt otherwise. Includes the writes that failed.
    pub latency: Histogram<u64>,
}

impl Span {
    /// Returns the acknowledged writes per second.
    pub fn per_second(&self) -> f64 {
        if self.seconds > 0.0 { self.ok as f64 / self.seconds } else { 0.0 }
    }

    /// Returns a latency quantile in microseconds.
    pub fn us(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1e3
    }
}

/// A running load. Dropping it stops it.
#[derive(Debug)]
pub struct Background {
    start: Instant,
    interval: Duration,
    stop: Stop,
    slices: Arc<Mutex<Vec<Slice>>>,
    thread: Option<JoinHandle<Fallible<Results>>>,
}

impl Background {
    /// Discovers the slot owners and starts the load.
    ///
    /// # Errors
    /// [`LoadError`] if no server can be reached, or the open file limit is too low.
    pub fn start(settings: &Settings) -> Fallible<Self> {
        raise_open_files(settings.clients, settings.addresses.len() as u64, 1)?;
        let topology = Topology::discover(settings.addresses.clone(), false, Access::default())
            .map_err(LoadError::Unreachable)?;
        let setup = Setup {
            clients: settings.clients,
            pipeline: settings.pipeline,
            threads: 1,
            mix: Arc::new(Mix::updates(settings.keys)),
            waitaof: None,
            ledger: None,
            timeout: settings.timeout,
            give_up: GIVE_UP.max(settings.timeout),
            seed: settings.seed,
            in_turn: settings.in_turn,
            keys: Arc::new(KeySpace::new(settings.keys)),
            codec: Codec::new(new_run_id(), settings.value_bytes.into()),
            topology,
        };
        Ok(Self::spawn(settings, setup.clients, move |plan, mark| worker::run(&setup, plan, mark)))
    }

    /// Starts any `load`, with the rate, the number of requests and the interval of `settings`.
    pub fn spawn(
        settings: &Settings,
        in_flight: u32,
        mut load: impl FnMut(&Plan, OnMark<'_>) -> Fallible + Send + 'static,
    ) -> Self {
        let Settings { rate, requests, interval, .. } = *settings;
        let plan = Plan { rate, requests, interval, ..Plan::unlimited(in_flight) };
        let (start, stop, slices) = (Instant::now(), plan.stop.clone(), Arc::default());
        let taken = Arc::clone(&slices);
        let thread = std::thread::spawn(move || run(&mut load, &plan, &taken));
        Self { start, interval, stop, slices, thread: Some(thread) }
    }

    /// Returns the number of writes acknowledged up to the end of the last interval.
    pub fn acknowledged(&self) -> u64 {
        self.lock().iter().map(|slice| slice.ok).sum()
    }

    /// Returns whether the load has ended on its own.
    pub fn is_over(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Returns the statistics from `from` to `to`.
    pub fn between(&self, from: Instant, to: Instant) -> Span {
        let number = |moment: Instant| {
            let since = moment.saturating_duration_since(self.start);
            since.as_secs_f64() / self.interval.as_secs_f64()
        };
        let slices = self.lock();
        let last = (number(to).floor() as usize).min(slices.len());
        let first = (number(from).ceil() as usize).min(last);
        let mut span = Span {
            seconds: (last - first) as f64 * self.interval.as_secs_f64(),
            ok: 0,
            errors: 0,
            latency: latency_histogram(),
        };
        for slice in &slices[first..last] {
            span.ok += slice.ok;
            span.errors += slice.errors;
            for &(latency, count) in &slice.latencies {
                span.latency.saturating_record_n(latency, count);
            }
        }
        span
    }

    /// Stops the load and returns the result of the whole run.
    pub fn finish(mut self) -> Fallible<Results> {
        self.stop.request();
        self.thread.take().and_then(|it| it.join().ok()).ok_or("the load thread has panicked")?
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Slice>> {
        self.slices.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.stop.request();
        if let Some(thread) = self.thread.take() {
            // The result is no longer needed.
            let _ = thread.join();
        }
    }
}

fn run(load: Load<'_>, plan: &Plan, slices: &Mutex<Vec<Slice>>) -> Fallible<Results> {
    let each = |mark: &Mark| {
        let Mark::Interval(stats) = mark else { return };
        let latencies = stats.latencies.by_kind.iter().flat_map(Histogram::iter_recorded);
        let latencies = latencies.map(|it| (it.value_iterated_to(), it.count_at_value())).collect();
        let slice = Slice { ok: stats.ok, errors: stats.failed, latencies };
        slices.lock().unwrap_or_else(PoisonError::into_inner).push(slice);
    };
    Ok(Results::new(plan.rate, total(|mark| load(plan, mark), each)?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::load::fake::Fake;

    fn settings(server: &Fake) -> Settings {
        Settings {
            addresses: vec![server.address],
            clients: 4,
            pipeline: 3,
            value_bytes: 100,
            keys: 50,
            in_turn: false,
            rate: None,
            requests: None,
            interval: Duration::from_millis(20),
            timeout: Duration::from_secs(5),
            seed: 1,
        }
    }

    #[test]
    fn spans_add_up_and_it_stops_when_told() {
        let server = Fake::store();
        let load = Background::start(&settings(&server)).unwrap();
        let start = load.start;
        while load.lock().len() < 10 || load.acknowledged() == 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
        let middle = start + 4 * load.interval;
        let end = start + (load.lock().len() as u32) * load.interval + load.interval / 2;
        let (whole, first, second) =
            (load.between(start, end), load.between(start, middle), load.between(middle, end));
        assert_eq!(whole.ok, first.ok + second.ok);
        assert_eq!(whole.ok, whole.latency.len());
        assert!(whole.ok > 0 && whole.per_second() > 0.0 && whole.us(0.99) > 0.0, "{whole:?}");
        assert!((first.seconds - 0.08).abs() < 1e-9, "{}", first.seconds);
        assert!(load.acknowledged() >= whole.ok && !load.is_over());
        let outcome = load.finish().unwrap();
        assert!(outcome.ok >= whole.ok && outcome.errors.is_empty(), "{outcome:?}");
    }

    #[test]
    fn keys_in_their_turn_are_each_written_once() {
        let server = Fake::store();
        let settings =
            Settings { keys: 1000, requests: Some(1000), in_turn: true, ..settings(&server) };
        let load = Background::start(&settings).unwrap();
        while !load.is_over() {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(load.finish().unwrap().ok, 1000);
        assert_eq!(server.keys(), 1000);
    }

    #[test]
    fn a_cluster_that_is_not_there_is_said() {
        let server = Fake::store();
        let settings = settings(&server);
        drop(server);
        let error = Background::start(&settings).unwrap_err();
        assert!(matches!(error.downcast_ref(), Some(LoadError::Unreachable(_))), "{error}");
    }
}
