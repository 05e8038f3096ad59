//! The scenario `payments`: messages between shards, request ids and timers, each beside the same work
//! without them. A phase ends when its last credit has been applied.

pub mod node;

use std::time::{Duration, Instant, SystemTime};

use clap::{Args, ValueEnum, value_parser};
use coracle::{Call, Error, Shard, ShardGroup};
use coracle_bench::frame::{self, Fallible, Limit};
use coracle_bench::nodes::{Cluster, Spec, TIMEOUT, finish};
use coracle_bench::report::{mib, peak};
use coracle_bench::scratch::{FileArgs, scratch};
use coracle_bench::usage::take_peak_rss_bytes;
use coracle_bench::wait::answer;
use futures_util::{StreamExt, TryStreamExt, future, stream};
use serde::Serialize;

use self::node::{BANKS, Bank, Command, Transfer};
use super::figures::Figures;
use super::storage::Storage;

/// The timers that one command sets, and such commands in flight.
const TIMERS_PER_COMMAND: u64 = 1000;
const SCHEDULES_IN_FLIGHT: usize = 8;

/// Options of the scenario `payments`.
#[derive(Args, Clone, Debug)]
pub struct PaymentsArgs {
    /// The phases to run
    #[arg(long, value_enum, value_delimiter = ',', default_value = "messages,ids,timers")]
    phases: Vec<Phase>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=5))]
    nodes: u16,
    /// Requests for each rate
    #[arg(long, default_value_t = 2_000_000, value_parser = value_parser!(u64).range(1..=1 << 40))]
    requests: u64,
    /// Requests in flight at the same time
    #[arg(long, default_value_t = 8192, value_parser = value_parser!(u16).range(1..))]
    in_flight: u16,
    /// Number of accounts
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1000..=1_000_000))]
    accounts: u32,
    /// Timers that one shard holds, and then fires
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..=1 << 30))]
    timers: u64,
    /// Only change the accounts, and store no transfers
    #[arg(long)]
    bare: bool,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    files: FileArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Phase {
    /// Transfers between shards
    Messages,
    /// Transfers within a shard, with random request ids
    Ids,
    /// Transfers by timers, on one shard
    Timers,
}

#[derive(Default, Serialize)]
struct Outcome {
    #[serde(flatten)]
    figures: Figures,
    targets: Vec<Limit>,
}

/// Runs the scenario.
pub fn run(args: &PaymentsArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let mut outcome = Outcome::default();
    let ending = measure(args, &mut outcome);
    outcome.figures.print(format!("nodes={} shards={}", args.nodes, BANKS.size));
    frame::conclude(&outcome, ending.and_then(|()| frame::judge(&outcome.targets)))
}

fn measure(args: &PaymentsArgs, Outcome { figures, targets }: &mut Outcome) -> Fallible {
    let dir = scratch(&args.files.dir)?;
    let spec = Spec::own(&args.storage.child_command("payments"), args.nodes, 1, 0);
    let cluster = Cluster::start(&spec, dir.path())?;
    let client = finish(cluster.client().connect())??;
    let banks: ShardGroup<Bank> = answer("create the shards", client.create_group(BANKS.name))?;
    let mut accounts = vec![Vec::new(); banks.shards().len()];
    for account in 0..args.accounts {
        let id = banks.by_key(account.to_le_bytes()).id();
        banks
            .shards()
            .iter()
            .position(|it| it.id() == id)
            .inspect(|at| accounts[*at].push(account));
    }
    let mut run = Run { args, cluster, banks, accounts, transfers: 0 };
    let mut local = None;
    for &phase in &args.phases {
        if phase == Phase::Timers {
            run.timers(figures, targets)?;
            continue;
        }
        let base = match local {
            Some(rate) => rate,
            None => *local.insert(run.transfers(None).and_then(|_warm_up| run.transfers(None))?),
        };
        let key = if phase == Phase::Ids { "with_ids_per_s" } else { "between_shards_per_s" };
        figures.add_beside(key, run.transfers(Some(phase))?, ("within a shard", base));
        figures.add(&key.replace("per_s", "memory_mib"), run.take_peak_mib());
    }
    let Bank { debits, credits } = run.totals(true)?;
    let is_exact = [debits, credits] == [run.transfers; 2];
    targets.push(Limit::holds("each debit and credit was applied once", is_exact));
    Ok(run.cluster.check()?)
}

type Write = Call<Option<Bank>, Error<String>>;

struct Run<'a> {
    args: &'a PaymentsArgs,
    cluster: Cluster,
    banks: ShardGroup<Bank>,
    /// The accounts of each shard.
    accounts: Vec<Vec<u32>>,
    /// The number that the shards must have applied in the end.
    transfers: u64,
}

impl Run<'_> {
    /// Returns the rate of the transfers of `phase`, or of plain ones.
    fn transfers(&mut self, phase: Option<Phase>) -> Fallible<f64> {
        let (shards, random) = (self.banks.shards(), &mut fastrand::Rng::new());
        let calls = (0..self.args.requests).map(|_| {
            let at = random.usize(..shards.len());
            let other = (at + random.usize(1..shards.len())) % shards.len();
            let mut of = |at: usize| random.choice(&self.accounts[at]).copied().unwrap_or(0);
            let accounts = (of(at), of(if phase == Some(Phase::Messages) { other } else { at }));
            let transfer = Transfer::new(accounts, !self.args.bare, random);
            match phase {
                Some(Phase::Messages) => shards[at].write(&Command::Send(transfer)),
                Some(_) => shards[at]
                    .write_with_id(random.u128(..).to_le_bytes(), &Command::Move(transfer)),
                None => shards[at].write(&Command::Move(transfer)),
            }
        });
        let began = Instant::now();
        write_all(calls, self.args.in_flight.into())?;
        self.await_credits(self.args.requests, began)
    }

    fn timers(&mut self, figures: &mut Figures, targets: &mut Vec<Limit>) -> Fallible {
        let PaymentsArgs { requests, in_flight, accounts, timers, bare, storage, .. } = *self.args;
        let (shard, began): (Shard<Bank>, _) = (self.banks.shards()[0].clone(), Instant::now());
        let random = &mut fastrand::Rng::new();
        let moves = (0..requests).map(|_| Command::Move(Transfer::among(accounts, !bare, random)));
        write_all(moves.map(|it| shard.write(&it)), in_flight.into())?;
        let base = self.await_credits(requests, began)?;

        // Setting the timers usually takes less than this. Otherwise fewer are held at once.
        let (began, delay) = (Instant::now(), Duration::from_secs_f64(timers as f64 / base * 1.5));
        let (due, _) = (SystemTime::now() + delay, self.take_peak_mib());
        let schedules = (0..timers).step_by(TIMERS_PER_COMMAND as usize).map(|first| {
            let numbers = first..timers.min(first + TIMERS_PER_COMMAND);
            shard.write(&Command::Schedule { numbers, accounts, is_stored: !bare, due })
        });
        write_all(schedules, SCHEDULES_IN_FLIGHT)?;
        figures.add("timers_set_per_s", timers as f64 / began.elapsed().as_secs_f64());
        figures.add("timers_held", (self.transfers + timers - self.totals(false)?.credits) as f64);
        self.cluster.pass(delay.saturating_sub(began.elapsed()))?;
        let rate = self.await_credits(timers, began + delay)?;
        figures.add_beside("timers_fired_per_s", rate, ("from a client", base));
        let peak_mib = self.take_peak_mib();
        figures.add("timers_memory_mib", peak_mib);
        let limit = |budget| {
            Limit::at_most("peak memory of a node with timers", peak_mib, budget as f64, "MiB")
        };
        targets.extend(storage.budget_mib().map(limit));
        Ok(())
    }

    /// Waits for `count` more credits, and returns their rate.
    fn await_credits(&mut self, count: u64, began: Instant) -> Fallible<f64> {
        self.transfers += count;
        let (mut last, mut since) = (0, Instant::now());
        loop {
            match self.totals(false)?.credits {
                now if now >= self.transfers => {
                    return Ok(count as f64 / began.elapsed().as_secs_f64());
                }
                now if now > last => (last, since) = (now, Instant::now()),
                now if since.elapsed() > TIMEOUT => {
                    Err(format!("{} credits do not arrive", self.transfers - now))?
                }
                _ => {}
            }
            self.cluster.pass(Duration::from_millis(20))?;
        }
    }

    /// Returns the counts of all shards.
    fn totals(&self, reads_rows: bool) -> Fallible<Bank> {
        let reads = self.banks.shards().iter().map(|it| it.read(&reads_rows));
        Ok(answer("read the totals", future::try_join_all(reads))?.into_iter().flatten().sum())
    }

    /// Returns the most memory that a node has had since the last call.
    fn take_peak_mib(&self) -> f64 {
        peak(self.cluster.pids().filter_map(take_peak_rss_bytes).map(mib))
    }
}

fn write_all(calls: impl Iterator<Item = Write>, in_flight: usize) -> Fallible {
    answer(
        "write",
        stream::iter(calls).buffer_unordered(in_flight).try_for_each(|_| future::ok(())),
    )
}
