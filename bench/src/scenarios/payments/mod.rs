//! The scenario `payments`: messages between shards, request ids and timers, each beside the same work
//! without them. A phase ends when its last credit has been applied.

pub mod node;

use std::time::{Duration, Instant, SystemTime};

use clap::{Args, ValueEnum, value_parser};
use coracle::{Call, Error, Shard, ShardGroup};
use futures_util::{StreamExt, TryStreamExt, future, stream};
use serde::Serialize;

use self::node::{BANKS, Bank, Command};
use super::figures::Figures;
use super::storage::Storage;
use crate::frame::{self, Fallible, Limit};
use crate::nodes::{Cluster, Spec, TIMEOUT, finish};
use crate::report::{mib, peak};
use crate::scratch::{FileArgs, scratch};
use crate::usage::take_peak_rss_bytes;
use crate::wait::answer;

/// The timers that one command sets, and such commands in flight.
const TIMERS_PER_COMMAND: u64 = 1000;
const SCHEDULES_IN_FLIGHT: usize = 8;

/// Options of the scenario `payments`.
#[derive(Args, Clone, Debug)]
pub struct PaymentsArgs {
    /// What to measure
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
    /// Credits by timers, on one shard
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
    let mut run = Run { args, cluster, banks, accounts, debits: 0, credits: 0 };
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
    let (Bank { debits, credits }, sum) = run.totals(true)?;
    let is_exact = (debits, credits, sum) == (run.debits, run.credits, (credits - debits) as i64);
    targets.push(Limit::holds("each debit and credit was applied once", is_exact));
    Ok(run.cluster.check()?)
}

type Write = Call<Option<(Bank, i64)>, Error<String>>;

struct Run<'a> {
    args: &'a PaymentsArgs,
    cluster: Cluster,
    banks: ShardGroup<Bank>,
    /// The accounts of each shard.
    accounts: Vec<Vec<u32>>,
    /// What the shards must have applied in the end.
    debits: u64,
    credits: u64,
}

impl Run<'_> {
    /// Returns the rate of the transfers of `phase`, or of plain ones.
    fn transfers(&mut self, phase: Option<Phase>) -> Fallible<f64> {
        let (shards, random) = (self.banks.shards(), &mut fastrand::Rng::new());
        let calls = (0..self.args.requests).map(|_| {
            let at = random.usize(..shards.len());
            let other = (at + random.usize(1..shards.len())) % shards.len();
            let mut of = |at: usize| random.choice(&self.accounts[at]).copied().unwrap_or(0);
            let (from, to) = (of(at), of(if phase == Some(Phase::Messages) { other } else { at }));
            match phase {
                Some(Phase::Messages) => shards[at].write(&Command::Send { from, to }),
                Some(_) => shards[at]
                    .write_with_id(random.u128(..).to_le_bytes(), &Command::Move { from, to }),
                None => shards[at].write(&Command::Move { from, to }),
            }
        });
        let began = Instant::now();
        write_all(calls, self.args.in_flight.into())?;
        self.debits += self.args.requests;
        self.await_credits(self.args.requests, began)
    }

    fn timers(&mut self, figures: &mut Figures, targets: &mut Vec<Limit>) -> Fallible {
        let PaymentsArgs { requests, in_flight, accounts, timers, storage, .. } = *self.args;
        let (shard, began): (Shard<Bank>, _) = (self.banks.shards()[0].clone(), Instant::now());
        let credits =
            (0..requests).map(|_| shard.write(&Command::Credit(fastrand::u32(..accounts))));
        write_all(credits, in_flight.into())?;
        let base = self.await_credits(requests, began)?;

        // Setting a timer is usually faster than that. Otherwise fewer are held at once.
        let (began, delay) = (Instant::now(), Duration::from_secs_f64(timers as f64 / base * 1.5));
        let (due, _) = (SystemTime::now() + delay, self.take_peak_mib());
        let schedules = (0..timers).step_by(TIMERS_PER_COMMAND as usize).map(|first| {
            let numbers = first..timers.min(first + TIMERS_PER_COMMAND);
            shard.write(&Command::Schedule { numbers, accounts, due })
        });
        write_all(schedules, SCHEDULES_IN_FLIGHT)?;
        figures.add("timers_set_per_s", timers as f64 / began.elapsed().as_secs_f64());
        figures.add("timers_held", (self.credits + timers - self.totals(false)?.0.credits) as f64);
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
        self.credits += count;
        let (mut last, mut since) = (0, Instant::now());
        loop {
            match self.totals(false)?.0.credits {
                now if now >= self.credits => {
                    return Ok(count as f64 / began.elapsed().as_secs_f64());
                }
                now if now > last => (last, since) = (now, Instant::now()),
                now if since.elapsed() > TIMEOUT => {
                    Err(format!("{} credits do not arrive", self.credits - now))?
                }
                _ => {}
            }
            self.cluster.pass(Duration::from_millis(20))?;
        }
    }

    /// Returns the counts of all shards, and if asked the sum of their balances.
    fn totals(&self, sums: bool) -> Fallible<(Bank, i64)> {
        let reads = future::try_join_all(self.banks.shards().iter().map(|it| it.read(&sums)));
        let all = answer("read the totals", reads)?.into_iter().flatten();
        Ok(all.fold(Default::default(), |(total, sum): (Bank, i64), (it, more)| {
            (
                Bank { debits: total.debits + it.debits, credits: total.credits + it.credits },
                sum + more,
            )
        }))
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
