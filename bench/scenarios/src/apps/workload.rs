//! [`Workload`]: opens the accounts of an application, loads it, and verifies the result.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle::{Client, Shard};
use coracle_bench::driver::calls::{self, Request, Shape};
use coracle_bench::driver::{Kind, Mark, OnMark, Plan, Stats};
use coracle_bench::frame::Fallible;
use coracle_bench::harness::workload::encoded_bytes;
use coracle_bench::nodes::TIMEOUT;
use coracle_bench::wait::answer;
use fastrand::Rng;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::bank::Bank;
use super::options::{Data, Name};
use super::shop::Shop;
use super::{Application, Audit, check_equal};
use crate::embedded::check_counts;

/// Accounts that are opened at the same time.
const OPENINGS_MAX: usize = 4096;
/// Commands from which the mean size is computed.
const SAMPLES: u64 = 256;

/// The load of an application on all fixed shards of a cluster.
pub trait Workload: Send + Sync {
    /// Follows `plan`.
    fn run(&self, read_percent: u8, plan: &Plan, mark: OnMark<'_>) -> Fallible;

    /// Commits a command that changes nothing.
    fn probe(&self, shard: usize) -> Fallible;

    /// Returns the mean encoded size of a command, with ids like those that were sent so far.
    fn command_bytes(&self) -> usize;

    /// Checks that the tables and the feeds hold the acknowledged writes, and no others. Returns
    /// the number of applied writes.
    fn verify(&self) -> Fallible<u64>;
}

/// Opens the accounts that do not exist yet, and returns the load.
pub fn prepare(name: Name, data: Data, client: &Client) -> Fallible<Arc<dyn Workload>> {
    eprintln!("opening the accounts");
    Ok(match name {
        Name::Bank => Arc::new(Load::<Bank>::prepare(data, client)?),
        Name::Shop => Arc::new(Load::<Shop>::prepare(data, client)?),
    })
}

struct Load<A> {
    shards: Vec<Shard<A>>,
    /// Accounts of each shard.
    accounts: u64,
    has_feed: bool,
    /// The audit and the end of the feed of each shard before the load. A remote cluster may have
    /// the data of earlier runs.
    before: Vec<(Audit, u64)>,
    sent: Mutex<Sent>,
}

#[derive(Default)]
struct Sent {
    random: Rng,
    /// The number of each shard's latest command.
    numbers: Vec<u64>,
    stats: Stats,
}

impl<A: Application> Load<A> {
    fn prepare(Data { accounts, feed: has_feed }: Data, client: &Client) -> Fallible<Self> {
        let client = client.with_timeout(TIMEOUT);
        let shards = (0..client.shards()).map(|it| answer("open a shard", client.shard::<A>(it)));
        let shards = shards.collect::<Fallible<Vec<_>>>()?;
        let count = shards.len() as u64;
        let accounts = accounts.checked_div(count).ok_or("the cluster has no fixed shards")?.max(2);
        let mut load = Self { shards, accounts, has_feed, before: vec![], sent: Mutex::default() };
        load.before = (0..load.shards.len()).map(|it| load.audit(it)).collect::<Fallible<_>>()?;
        let numbers = Vec::from_iter(load.before.iter().map(|it| it.0.last_number));
        // The seed differs from those of earlier runs, so that random ids do not repeat.
        let random = Rng::with_seed(numbers.iter().sum());
        *load.sent() = Sent { random, numbers, stats: Stats::default() };

        let open = |n| load.shards[(n % count) as usize].write(&A::open(n / count, has_feed));
        let opened = stream::iter(0..accounts * count).map(open).buffered(OPENINGS_MAX);
        answer("open the accounts", opened.try_for_each(async |_| Ok(())))?;
        Ok(load)
    }

    fn audit(&self, index: usize) -> Fallible<(Audit, u64)> {
        // Wait for the writes that the load has abandoned.
        self.probe(index)?;
        let shard = &self.shards[index];
        let end = if self.has_feed { answer("read a feed", shard.feed_end())?.next } else { 0 };
        Ok((A::audit(shard)?, end))
    }

    fn sent(&self) -> MutexGuard<'_, Sent> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<A: Application> Workload for Load<A> {
    fn run(&self, read_percent: u8, plan: &Plan, mark: OnMark<'_>) -> Fallible {
        let Sent { random, numbers, stats } = &mut *self.sent();
        let shards = Vec::from_iter(self.shards.iter().map(|it| it.with_timeout(plan.timeout)));
        let shape = Shape { read_percent, ..Shape::new(shards.iter().map(Shard::id)) };
        let send = |Request { index, kind, .. }| match kind {
            Kind::Write => {
                numbers[index] += 1;
                shards[index].write(&A::write(random, self.accounts, numbers[index]))
            }
            Kind::Read => shards[index].read(&A::read(random.u64(..self.accounts))),
        };
        let mut count = |next| {
            if let Mark::Interval(more) | Mark::Rest(more) = &next {
                stats.add(more);
            }
            mark(next);
        };
        calls::run(&shape, plan, &mut count, send)
    }

    fn probe(&self, shard: usize) -> Fallible {
        let call = self.shards[shard].write(&A::open(0, self.has_feed));
        answer("write to the application", call).map(drop)
    }

    fn command_bytes(&self) -> usize {
        let (first, last) = (self.before[0].0.last_number, self.sent().numbers[0]);
        let numbers = (1..=SAMPLES).map(|it| first + (last - first) * it / SAMPLES);
        let random = &mut Rng::with_seed(0);
        let sizes = numbers.map(|it| encoded_bytes(&A::write(random, self.accounts, it)));
        sizes.sum::<usize>() / SAMPLES as usize
    }

    fn verify(&self) -> Fallible<u64> {
        eprintln!("checking the tables");
        let mut applied = 0;
        for (index, (old, old_end)) in self.before.iter().enumerate() {
            let (new, end) = self.audit(index)?;
            applied += new.writes.saturating_sub(old.writes);
            if self.has_feed {
                let expected = old_end + new.events.saturating_sub(old.events);
                check_equal(&format!("the end of the feed of shard {index}"), end, expected)?;
            }
        }
        let stats = &self.sent().stats;
        check_equal("the number of refused requests", stats.negative, 0)?;
        check_counts(stats.acknowledged, stats.unknown, Some(applied))?;
        Ok(applied)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use coracle::App;
    use coracle::internals::fuzzing::reencode;
    use coracle::testing::MemoryCluster;

    use super::*;

    #[test]
    fn a_second_load_continues_and_the_first_notices_its_writes() {
        use coracle::Kind;
        for (name, kind) in [(Name::Bank, Kind::of::<Bank>()), (Name::Shop, Kind::of::<Shop>())] {
            let app = App::new().fixed("app", kind, 2);
            let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
            let plan = Plan { requests: Some(30), ..Plan::unlimited(8) };
            let [first, _] = [false, true].map(|feed| {
                let load = prepare(name, Data { accounts: 6, feed }, &cluster.client()).unwrap();
                load.run(0, &plan, &mut drop).unwrap();
                // The driver also sends a probe to each shard.
                assert_eq!(load.verify().unwrap(), 32);
                load
            });
            let error = first.verify().unwrap_err().to_string();
            assert!(error.contains("64 commands are applied, but only 32"), "{error}");
        }
    }

    #[test]
    fn the_stated_size_is_that_of_the_encoding_of_the_library() {
        let (command, mut bytes) = (Shop::write(&mut Rng::with_seed(1), 10, 1), vec![1]);
        ciborium::into_writer(&command, &mut bytes).unwrap();
        let encoded = reencode::<crate::apps::shop::Command>(&bytes).unwrap();
        assert_eq!(encoded_bytes(&command), encoded.len());
    }
}
