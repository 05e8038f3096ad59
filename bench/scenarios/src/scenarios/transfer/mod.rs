//! The scenario `transfer`: pulls a snapshot over loopback from one core's files to another's, and
//! compares the rate with its bounds in the same run: raw reads, raw writes and raw loopback.
//!
//! The measurements alternate so that changes in machine speed cancel out, and the results are
//! medians. Both stores are usually on one disk, which then reads and writes at once. "Read and
//! write" is the bound for that case.

pub(super) mod raw;

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use bytes::BytesMut;
use clap::Args;
use coracle_base::env::{Env, Listener};
use coracle_base::task::cancel::Cancel;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_bench::flame::CORE_THREAD;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::interrupt::interruptible;
use coracle_bench::report::{self, Progress, Table};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_engine::snapshot::transfer::budget::TransferBudget;
use coracle_engine::snapshot::transfer::pull::{ConnectError, Pull, PullLimits, PullProgress};
use coracle_engine::snapshot::transfer::serve::{ServeLimits, SnapshotService};
use coracle_engine::snapshot::{SnapshotId, SnapshotStore};
use coracle_io::runtime::{CoreHandle, CoreSpec, GlommioEnv, preflight, spawn_core};
use coracle_io::uring::{SyncMethod, UringDisk};
use coracle_raft::membership::Configuration;
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::StreamExt;
use serde::Serialize;

use crate::scenarios::ring::Way;

const CHUNK_BYTES: usize = 1 << 20;
/// Largest size that an option accepts, in MiB.
const MIB_MAX: u64 = 1 << 24;
const LOG_ID: [u8; 16] = [7; 16];
const ID: SnapshotId = SnapshotId { shard: ShardId(0), index: LogIndex(1), term: Term(1) };
const ENDED: &str = "a core ended early";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Measures how fast a snapshot moves from one core to another.
#[derive(Args, Clone, Debug)]
pub struct TransferArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Directory for the receiver, to put it on another disk
    #[arg(long)]
    to: Option<PathBuf>,
    /// Size of the snapshot in MiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=MIB_MAX))]
    mib: u64,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Number of outstanding requests
    #[arg(long, default_value_t = PullLimits::default().requests_outstanding as u64, value_parser = clap::value_parser!(u64).range(1..))]
    window: u64,
    /// MiB to receive between syncs
    #[arg(long, default_value_t = PullLimits::default().sync_every_bytes >> 20, value_parser = clap::value_parser!(u64).range(0..=MIB_MAX))]
    sync_mib: u64,
    /// Pin sender and receiver to these CPUs
    #[arg(long, num_args = 2)]
    cpus: Option<Vec<usize>>,
}

/// The rates of one round, in MiB/s.
#[derive(Clone, Copy, Debug, Serialize)]
struct Round {
    read: f64,
    write: f64,
    read_and_write: f64,
    loopback: f64,
    pull: f64,
}

#[derive(Clone, Debug, Serialize)]
struct Report {
    mib: u64,
    rounds: Vec<Round>,
    /// Absent, like the ratios, if no round was completed.
    median: Option<Round>,
    /// The pull rate divided by the lowest of the read, write and loopback rates.
    to_least: Option<f64>,
    /// The pull rate divided by the lower of the concurrent read-and-write rate and the loopback
    /// rate.
    to_least_at_once: Option<f64>,
}

/// Runs the scenario.
pub fn run(args: &TransferArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    preflight::prepare(2, coracle_io::runtime::IO_MEMORY_BYTES)?;
    let from = scratch(&args.files.dir)?;
    let to = scratch(args.to.as_ref().unwrap_or(&args.files.dir))?;
    let mut rounds = Vec::new();
    let ending = measure(args, from.path(), to.path(), &mut rounds);
    let report = summary(args.mib, rounds);
    show(&report);
    frame::conclude(&report, ending)
}

/// Transfers from the directory `from` to `to`, and adds each completed round to `rounds`.
fn measure(args: &TransferArgs, from: &Path, to: &Path, rounds: &mut Vec<Round>) -> Fallible {
    for name in ["store", "raw"] {
        std::fs::create_dir(from.join(name))?;
        std::fs::create_dir(to.join(name))?;
    }
    let cpu = |place: usize| args.cpus.as_ref().map(|cpus| cpus[place]);
    let bytes = args.mib << 20;
    let (source, target) = (from.join("raw/source"), to.join("raw/target"));
    raw::run(&source, bytes, Way::Write)?;

    let (address, _sender) = start_sender(from.join("store"), args.mib, cpu(0))?;
    let receiver = start_receiver(to.join("store"), address, args, cpu(1))?;

    let progress = Progress::new("transfer", args.rounds);
    let rate = |time: Duration| args.mib as f64 / time.as_secs_f64();
    let ending = (1..=args.rounds).try_for_each(|number| {
        let read = rate(raw::run(&source, bytes, Way::Read)?);
        let write = rate(raw::run(&target, bytes, Way::Write)?);
        let read_and_write = rate(raw::both(&source, &target, bytes)?);
        std::fs::remove_file(&target)?;
        let loopback = rate(raw::loopback(bytes)?);
        let pull = rate(receiver.pull()?);
        let text = format!(
            "pull {pull:.0} MiB/s; raw: read {read:.0}, write {write:.0}, both at once \
             {read_and_write:.0}, loopback {loopback:.0}"
        );
        progress.step(number, &text);
        rounds.push(Round { read, write, read_and_write, loopback, pull });
        Ok(())
    });
    // If a pull failed, the receiver's error says why.
    receiver.end().and(ending)
}

impl Round {
    /// Returns the median of each rate, or `None` if there are no rounds.
    fn median(rounds: &[Self]) -> Option<Self> {
        let median = |part: fn(&Self) -> f64| report::median(rounds.iter().map(part));
        Some(Self {
            read: median(|round| round.read)?,
            write: median(|round| round.write)?,
            read_and_write: median(|round| round.read_and_write)?,
            loopback: median(|round| round.loopback)?,
            pull: median(|round| round.pull)?,
        })
    }
}

fn summary(mib: u64, rounds: Vec<Round>) -> Report {
    let median = Round::median(&rounds);
    let to_least = median.map(|rates| rates.pull / rates.read.min(rates.write).min(rates.loopback));
    let to_least_at_once =
        median.map(|rates| rates.pull / rates.read_and_write.min(rates.loopback));
    Report { mib, rounds, median, to_least, to_least_at_once }
}

fn show(report: &Report) {
    let Report {
        median: Some(median),
        to_least: Some(to_least),
        to_least_at_once: Some(at_once),
        ..
    } = *report
    else {
        return report::print("no round was completed\n");
    };
    let title = format!("A snapshot of {} MiB, medians of {}", report.mib, report.rounds.len());
    let mut table = Table::new(title, &["", "MiB/s"]);
    for (name, value) in [
        ("raw read", median.read),
        ("raw write", median.write),
        ("raw read and write at once", median.read_and_write),
        ("raw loopback", median.loopback),
        ("pull", median.pull),
    ] {
        table.row([name.to_owned(), format!("{value:.0}")]);
    }
    let percent = |value: f64| format!("{:.0} %", value * 100.0);
    table.row(["pull to least of read, write, loopback".to_owned(), percent(to_least)]);
    table.row(["pull to least of both at once, loopback".to_owned(), percent(at_once)]);
    table.print();
}

/// Starts a core that serves a snapshot until the program exits or is interrupted.
fn start_sender(
    dir: PathBuf,
    mib: u64,
    cpu: Option<usize>,
) -> Fallible<(String, CoreHandle<Fallible>)> {
    let (told, address) = mpsc::channel();
    let core = spawn_core(CoreSpec::new(CORE_THREAD).pinned_to(cpu), move |env| {
        interruptible(send(env, dir, mib, told))
    })?;
    match address.recv() {
        Ok(address) => Ok((address, core)),
        Err(_) => {
            core.join()??;
            Err(ENDED.into())
        }
    }
}

async fn send(env: GlommioEnv, dir: PathBuf, mib: u64, told: mpsc::Sender<String>) -> Fallible {
    let disk = UringDisk::open(&dir, SyncMethod::Auto).await?;
    let (store, _) = SnapshotStore::open(disk, LOG_ID).await?;
    let mut writer = store.create(ID).await?;
    for number in 0..mib {
        let mut buf = writer.buffer();
        for (place, word) in buf[..CHUNK_BYTES].as_chunks_mut().0.iter_mut().enumerate() {
            let value = (number << 32 | place as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            *word = value.to_le_bytes();
        }
        writer.put(buf, CHUNK_BYTES).await?;
    }
    let lone = Configuration::of_voters([NodeId(1)]).expect("one voter is a configuration");
    writer.finish(lone).await?;
    let budget = TransferBudget::unlimited().into();
    let service = SnapshotService::new(store, budget, ServeLimits::default());
    let listener = env.listen("127.0.0.1:0").await?;
    if told.send(listener.address().to_string()).is_err() {
        return Ok(());
    }
    loop {
        let (reader, writer, from) = listener.accept().await?;
        let service = service.clone();
        env.spawn(service.serve(env.clone(), (reader, writer), BytesMut::new(), from));
    }
}

/// A core that pulls the snapshot on request, until `start` is dropped.
struct ReceiverCore {
    core: CoreHandle<Fallible>,
    start: UnboundedSender<()>,
    took: mpsc::Receiver<Duration>,
}

impl ReceiverCore {
    fn pull(&self) -> Fallible<Duration> {
        self.start.unbounded_send(()).map_err(|_| ENDED)?;
        self.took.recv().map_err(|_| ENDED.into())
    }

    fn end(self) -> Fallible {
        drop(self.start);
        self.core.join()?
    }
}

fn start_receiver(
    dir: PathBuf,
    address: String,
    args: &TransferArgs,
    cpu: Option<usize>,
) -> Fallible<ReceiverCore> {
    let (start, started) = unbounded();
    let (told, took) = mpsc::channel();
    let limits = PullLimits {
        requests_outstanding: args.window as usize,
        sync_every_bytes: args.sync_mib << 20,
        ..PullLimits::default()
    };
    let core = spawn_core(CoreSpec::new(CORE_THREAD).pinned_to(cpu), move |env| {
        interruptible(receive(env, dir, address, limits, started, told))
    })?;
    Ok(ReceiverCore { core, start, took })
}

async fn receive(
    env: GlommioEnv,
    dir: PathBuf,
    address: String,
    limits: PullLimits,
    mut started: UnboundedReceiver<()>,
    told: mpsc::Sender<Duration>,
) -> Fallible {
    let disk = UringDisk::open(&dir, SyncMethod::Auto).await?;
    let (store, _) = SnapshotStore::open(disk, LOG_ID).await?;
    while started.next().await.is_some() {
        let start = env.now();
        let pull = Pull {
            env: &env,
            store: &store,
            id: ID,
            limits,
            budget: &TransferBudget::unlimited(),
            progress: &PullProgress::default(),
            cancel: &Cancel::default(),
        };
        let connect = async || {
            let (reader, writer) = env.connect(&address, CONNECT_TIMEOUT).await?;
            Ok::<_, ConnectError>((reader, writer, BytesMut::new()))
        };
        pull.run(connect).await?;
        let took = env.now() - start;
        store.discard(ID).await?;
        if told.send(took).is_err() {
            break;
        }
    }
    Ok(())
}
