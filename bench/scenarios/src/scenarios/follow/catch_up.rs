//! The phase `catch-up`: one reader gets a shard's backlog from disk, first on an idle cluster and
//! then while all shards are written.

use std::time::{Duration, Instant};

use coracle::{Consistency, Log, ShardId};
use coracle_bench::files::{self, evict};
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::nodes::finish;
use coracle_bench::report::mib;
use coracle_bench::usage::read_bytes;

use super::message::{MESSAGE_BYTES, RETAINED_BYTES, Verifier};
use super::options::{FollowArgs, Phase, bytes};
use super::outcome::PhaseResult;
use super::readers::read_until;
use super::site::Site;
use super::writers::{ENDLESS, Plan};

/// The shard with the backlog. A [`Plan`] for one shard writes to it.
const SHARD: ShardId = ShardId(0);
/// The limit on the bytes that the node reads for each byte that it delivers.
const AMPLIFICATION_MAX: f64 = 2.0;
/// With fewer bytes read for each delivered byte, the files have stayed in memory.
const AMPLIFICATION_OF_EVICTED_MIN: f64 = 0.9;
/// The lowest rate of the reader, in percent of the raw rate.
const RATE_PERCENT_MIN: f64 = 50.0;
/// The passes on the idle cluster. Each follows a raw read, and the medians count.
const IDLE_PASSES: usize = 5;
/// The lowest throughput of the writers, in percent of their throughput without the reader.
const WRITERS_PERCENT_MIN: f64 = 70.0;

/// The totals of the reader's passes over the backlog.
#[derive(Default)]
struct Passes {
    elapsed: Duration,
    delivered: u64,
    /// The bytes that the node has read from storage.
    read_bytes: u64,
    /// The messages that the writers have appended meanwhile.
    appended: u64,
}

/// Runs the phase.
pub fn run(args: &FollowArgs) -> Fallible<PhaseResult> {
    let (settings, length) = (&args.settings, args.settings.length() / 2);
    let site = Site::start(args, settings.busy_shards, "")?;
    let logs = site.connect()?;
    let cluster = &site.cluster;
    // Only the first node serves the reader, so its files and its reads are the ones to measure.
    let first = finish(cluster.client_of_first().connect())??;
    let log = finish(first.shard::<Log>(SHARD))??.with_consistency(Consistency::Stale);
    let dir = cluster.state_dir(1).join(format!("log-{}", SHARD.0));
    let pid = cluster.pids().next();
    let node_read_bytes = || pid.and_then(read_bytes).unwrap_or(0);

    let backlog = bytes(settings.backlog_mib) / RETAINED_BYTES;
    Plan::new(1, 0..backlog, settings.in_flight).complete(&logs, cluster)?;
    // This also waits until the first node has the whole backlog.
    read_until(&log, Verifier::new(SHARD), backlog)?;
    let pass = |passes: &mut Passes, count_appended: &dyn Fn() -> u64| {
        evict(&dir)?;
        let (read, appended, began) = (node_read_bytes(), count_appended(), Instant::now());
        passes.delivered += read_until(&log, Verifier::new(SHARD), backlog)?;
        passes.elapsed += began.elapsed();
        passes.appended += count_appended() - appended;
        passes.read_bytes += node_read_bytes().saturating_sub(read);
        Fallible::Ok(())
    };

    let (mut raw_rates, mut idle) = ([0.0; IDLE_PASSES], <[Passes; IDLE_PASSES]>::default());
    for (raw_rate, idle) in raw_rates.iter_mut().zip(&mut idle) {
        evict(&dir)?;
        let began = Instant::now();
        *raw_rate = mib(files::copy(&dir, std::io::sink())?) / began.elapsed().as_secs_f64();
        pass(idle, &|| 0)?;
    }
    raw_rates.sort_by(f64::total_cmp);
    idle.sort_by_key(|pass| pass.elapsed);
    let (raw_rate, idle) = (raw_rates[IDLE_PASSES / 2], &idle[IDLE_PASSES / 2]);

    let mut plan = Plan::new(settings.busy_shards, ENDLESS, settings.in_flight);
    plan.numbers[0].start = backlog;
    let writers = plan.start(&logs);
    cluster.watch(settings.warm_up(), || writers.has_ended())?;
    let (appended, began) = (writers.count(), Instant::now());
    cluster.watch(length, || writers.has_ended())?;
    let before = (writers.count() - appended) as f64 / began.elapsed().as_secs_f64();

    // One pass can be too short to show its effect on the writers.
    let mut passes = Passes::default();
    while passes.elapsed < length && !writers.has_ended() {
        pass(&mut passes, &|| writers.count())?;
    }
    writers.stop()?;
    Ok(passes.result(raw_rate, before).figure(
        "idle_reader_mib_per_second",
        "reader on the idle cluster, MiB/s",
        idle.rate(),
    ))
}

impl Passes {
    fn delivered_mib(&self) -> f64 {
        mib(self.delivered * MESSAGE_BYTES as u64)
    }

    fn rate(&self) -> f64 {
        self.delivered_mib() / self.elapsed.as_secs_f64()
    }

    /// Returns `figure`, or NaN if the files have stayed in memory.
    fn if_evicted(&self, figure: f64) -> f64 {
        let amplification = mib(self.read_bytes) / self.delivered_mib();
        if amplification >= AMPLIFICATION_OF_EVICTED_MIN { figure } else { f64::NAN }
    }

    /// Compares the passes with the raw rate in MiB/s, and the writers' earlier messages/s.
    fn result(&self, raw_rate: f64, before: f64) -> PhaseResult {
        let (read, delivered) = (mib(self.read_bytes), self.delivered_mib());
        let (rate, meanwhile) = (self.rate(), self.appended as f64 / self.elapsed.as_secs_f64());
        let [amplification, share] =
            [read / delivered, 100.0 * rate / raw_rate].map(|it| self.if_evicted(it));
        let kept = 100.0 * meanwhile / before;
        PhaseResult::new(Phase::CatchUp, self.delivered)
            .figure("delivered_mib", "delivered to the reader, MiB", delivered)
            .figure("read_mib", "read from disk by the node, MiB", read)
            .figure("reader_mib_per_second", "reader, MiB/s", rate)
            .figure("raw_mib_per_second", "raw sequential read, MiB/s", raw_rate)
            .figure("writers_before_per_second", "writers before, messages/s", before)
            .figure("writers_meanwhile_per_second", "writers meanwhile, messages/s", meanwhile)
            .limit(Limit::at_most("bytes read / delivered", amplification, AMPLIFICATION_MAX, "x"))
            .limit(Limit::at_least("catch-up / raw read rate", share, RATE_PERCENT_MIN, "%"))
            .limit(Limit::at_least("writers meanwhile / before", kept, WRITERS_PERCENT_MIN, "%"))
    }
}
