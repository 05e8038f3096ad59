//! The scenario `backup`: measures backups and restores of one node, each beside its baseline.
//!
//! Every copy starts with its source evicted from the page cache. Memory is the peak resident size
//! during a step.

pub mod node;

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, process};

use clap::{Args, value_parser};
use coracle::backup::{Backups, NewCluster};
use coracle::{Client, Log, Shard, Store};
use coracle_bench::frame::{self, Fallible};
use coracle_bench::nodes::{Cluster, Spec, call_all, finish};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::{files, interrupt, usage};
use futures_util::FutureExt;

use self::node::Note;
use super::figures::Figures;

const MIB: f64 = (1 << 20) as f64;
/// The number of shards that hold the data, and the size of their values.
const LARGE_SHARDS: u64 = 8;
const VALUE_BYTES: usize = 64 << 10;
/// The size of the writers' records, and of the small shards.
const RECORD_BYTES: usize = 256;
const IN_FLIGHT: usize = 128;

/// Options of the scenario `backup`.
#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Size of the data; 0 skips these measurements. The disk needs four times as much
    #[arg(long, default_value_t = 4096)]
    data_mib: u32,
    /// The kind of the shards that hold it
    #[arg(long, default_value = "log", value_parser = ["log", "store"])]
    kind: String,
    /// Rate limit of the backup that runs beside writers
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..))]
    rate_mib: u32,
    /// How long the writers run before, during and after that backup
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=200))]
    seconds: u64,
    /// Number of small shards, of which every hundredth changes between two backups; 0 skips this
    #[arg(long, default_value_t = 10_000)]
    shards: usize,
    #[command(flatten)]
    files: FileArgs,
}

/// Runs the scenario.
pub fn run(args: &BackupArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let BackupArgs { data_mib, kind, shards, .. } = args;
    let title = format!("backups: {data_mib} MiB in {kind}s, and {shards} small shards");
    let mut out = Figures::default();
    let ending = large(args, &mut out).and_then(|()| incremental(args, &mut out));
    out.print(title);
    frame::conclude(&out, ending)
}

fn start(dir: &Path) -> Fallible<(Cluster, Client)> {
    fs::create_dir_all(dir)?;
    let cluster = Cluster::start(&Spec::own("node backup", 1, 1, 0), dir)?;
    let client = finish(cluster.client().connect())??;
    Ok((cluster, client))
}

/// Returns the result of `step` and its seconds.
fn timed<T>(step: impl FnOnce() -> Fallible<T>) -> Fallible<(T, f64)> {
    interrupt::check()?;
    let began = Instant::now();
    Ok((step()?, began.elapsed().as_secs_f64()))
}

/// Returns the peak memory of a process since the last call.
fn take_peak_mib(pid: u32) -> Fallible<f64> {
    Ok(usage::take_peak_rss_bytes(pid).ok_or("cannot measure the peak memory")? as f64 / MIB)
}

fn large(args: &BackupArgs, out: &mut Figures) -> Fallible {
    if args.data_mib == 0 {
        return Ok(());
    }
    let dir = scratch(&args.files.dir)?;
    let [old, new, full, slow, copy] =
        ["old", "new", "full", "slow", "copy"].map(|it| dir.path().join(it));
    let (cluster, client) = start(&old)?;
    fill(&client, args)?;
    files::evict(&cluster.state_dir(1))?;
    let (own, node) = (process::id(), cluster.pids().next().ok_or("the node has exited")?);
    let before = usage::rss_bytes(node).unwrap_or(0) as f64 / MIB;
    take_peak_mib(own).and(take_peak_mib(node))?;
    let (info, backup_s) = timed(|| Ok(client.backup(&full).wait()?))?;
    out.add("backup_client_memory_mib", take_peak_mib(own)?);
    out.add_beside("backup_node_memory_mib", take_peak_mib(node)?, ("before", before));

    files::evict(&full)?;
    let ((), copy_s) = timed(|| {
        let to = fs::File::create(&copy)?;
        Ok(files::copy(&full, &to).and_then(|_| to.sync_all())?)
    })?;
    fs::remove_file(copy)?;
    let mib = info.bytes as f64 / MIB;
    let baseline = ("durable copy", mib / copy_s);
    out.add_beside("backup_mib_per_s", mib / backup_s, baseline);

    files::evict(&cluster.state_dir(1))?;
    beside_writers(&client, &slow, args, out)?;
    drop((client, cluster));
    fs::remove_dir_all(old)?;

    files::evict(&full)?;
    take_peak_mib(own)?;
    let (_, write_s) = timed(|| Ok(Backups::new(&full).restore(&NewCluster::new(&new, 1))?))?;
    let ((cluster, client), start_s) = timed(|| start(&new))?;
    out.add_beside("restore_mib_per_s", mib / write_s, baseline);
    out.add_beside("restore_and_first_start_mib_per_s", mib / (write_s + start_s), baseline);
    out.add("restore_memory_mib", take_peak_mib(own)?);
    let node = cluster.pids().next().ok_or("the node has exited")?;
    out.add("first_start_memory_mib", take_peak_mib(node)?);
    check(&client, args)
}

fn values_per_shard(args: &BackupArgs) -> u64 {
    (u64::from(args.data_mib) << 20) / VALUE_BYTES as u64 / LARGE_SHARDS
}

fn value(shard: u64, number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(number * LARGE_SHARDS + shard).fill(&mut value);
    value
}

fn fill(client: &Client, args: &BackupArgs) -> Fallible {
    for shard in 0..LARGE_SHARDS {
        let (name, numbers) = (format!("large-{shard}"), 0..values_per_shard(args));
        if args.kind == "log" {
            let log = client.create::<Log>(name, "log").wait()?;
            call_all(IN_FLIGHT, numbers.map(|it| log.write(value(shard, it))))?;
        } else {
            let store = client.create::<Store>(name, "store").wait()?;
            call_all(IN_FLIGHT, numbers.map(|it| store.put(it.to_be_bytes(), value(shard, it))))?;
        }
    }
    Ok(())
}

/// Checks that each restored shard has its last value.
fn check(client: &Client, args: &BackupArgs) -> Fallible {
    let last = values_per_shard(args) - 1;
    for shard in 0..LARGE_SHARDS {
        let name = &*format!("large-{shard}");
        let found = if args.kind == "log" {
            let log = client.shard::<Log>(name).wait()?;
            log.read_feed(coracle::Start::Last).wait()?.pop().map(|event| event.value)
        } else {
            client.shard::<Store>(name).wait()?.get(last.to_be_bytes()).wait()?
        };
        found.filter(|it| *it == value(shard, last)).ok_or("a restored shard lacks data")?;
    }
    Ok(())
}

fn beside_writers(client: &Client, dir: &Path, args: &BackupArgs, out: &mut Figures) -> Fallible {
    let queue = client.create::<Log>("queue", "queue").wait()?;
    let time = Duration::from_secs(args.seconds);
    write(&queue, time / 4, || false)?;
    let before = write(&queue, time, || false)?;
    let backups = Backups::new(dir).rate_limit(u64::from(args.rate_mib) << 20);
    let (mut backup, mut ended) = (client.backup(backups), None);
    let has_ended = || {
        ended = (&mut backup).now_or_never();
        ended.is_some()
    };
    let (during, seconds) = timed(|| write(&queue, time, has_ended))?;
    drop((backup, ended.transpose()?));
    let copied = files::evict(dir)? as f64 / MIB;
    let after = write(&queue, time, || false)?;
    out.add_beside("limited_backup_mib_per_s", copied / seconds, ("limit", args.rate_mib.into()));
    out.add_beside("writes_per_s", during, ("before and after", before.midpoint(after)));
    Ok(())
}

/// Writes as fast as possible, and returns the records per second.
fn write(log: &Shard<Log>, time: Duration, mut is_over: impl FnMut() -> bool) -> Fallible<f64> {
    let (mut producer, began) = (log.producer(), Instant::now());
    while began.elapsed() < time && !is_over() {
        interrupt::check()?;
        (0..1000).try_for_each(|_| producer.blocking_send([7; RECORD_BYTES]))?;
    }
    producer.blocking_flush()?;
    Ok(producer.acknowledged() as f64 / began.elapsed().as_secs_f64())
}

fn incremental(args: &BackupArgs, out: &mut Figures) -> Fallible {
    if args.shards == 0 {
        return Ok(());
    }
    let dir = scratch(&args.files.dir)?;
    let ((_cluster, client), backups) = (start(dir.path())?, dir.path().join("backups"));
    let create = |nth| client.create::<Note>(format!("small-{nth}"), "note");
    let shards = call_all(IN_FLIGHT, (0..args.shards).map(create))?;
    let change_and_back_up = |step, letter: &str| -> Fallible<_> {
        let text = letter.repeat(RECORD_BYTES);
        call_all(IN_FLIGHT, shards.iter().step_by(step).map(|shard| shard.write(&text)))?;
        let (_, seconds) = timed(|| Ok(client.backup(&backups).wait()?))?;
        Ok((files::evict(&backups)? as f64 / 1024.0, seconds))
    };
    let (first_kib, first_s) = change_and_back_up(1, "a")?;
    let (both_kib, second_s) = change_and_back_up(100, "b")?;
    out.add_beside("second_backup_kib", both_kib - first_kib, ("first", first_kib));
    out.add_beside("second_backup_s", second_s, ("first", first_s));
    Ok(())
}
