//! [`Tenants`]: loads the shards, writes to them, and checks their data.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use coracle::{Client, Shard, ShardId, ShardSpec};
use coracle_bench::frame::{Fallible, Limit};
use coracle_bench::nodes::call_all;
use coracle_bench::wait::answer;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, future, stream};

use super::NODES;
use super::node::{Command, KIND, Ledger, Query, expected_hashes, sum};

/// The rows that one command opens, or that one query reads on average.
const PAGE_ROWS: u64 = 2000;
/// The calls in flight for loading and checking one shard, and all shards.
const CALLS_PER_SHARD: usize = 16;
const CALLS_MAX: usize = 1024;
/// The comparisons of replicas in flight. A core allows no more.
const VERIFICATIONS: usize = 64;
/// Time for a comparison, which reads all rows.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(1800);

/// Shards that all have the same number of accounts.
pub struct Tenants {
    shards: Vec<Shard<Ledger<2>>>,
    rows: u64,
    /// The number of acknowledged deposits.
    pub written: AtomicU64,
    /// Set to stop the writers, or by the writers if they fail.
    pub is_stopped: AtomicBool,
}

impl Tenants {
    /// Creates the shards, each with `rows` accounts.
    pub fn load(client: &Client, shards: u32, rows: u64) -> Fallible<Self> {
        let spec = ShardSpec::new(KIND).replicas(NODES.into());
        let create = |nth| client.create::<Ledger<2>>(format!("tenant-{nth}"), spec.clone());
        let shards = call_all(CALLS_MAX, (0..shards).map(create))?;
        let all = Self { shards, rows, written: 0.into(), is_stopped: false.into() };
        all.for_each_page(|shard, page| {
            shard.write(&Command::Open(page * PAGE_ROWS..rows.min((page + 1) * PAGE_ROWS)))
        })?;
        Ok(all)
    }

    pub fn first(&self) -> ShardId {
        self.shards[0].id()
    }

    fn pages(&self) -> u64 {
        self.rows.div_ceil(PAGE_ROWS)
    }

    /// Makes a call for each page of each shard. Returns the sum of the replies for each shard.
    fn for_each_page<F: Future<Output = Result<u64, coracle::Error<String>>>>(
        &self,
        call: impl Fn(&Shard<Ledger<2>>, u64) -> F,
    ) -> Fallible<Vec<u64>> {
        let pages = self.shards.iter().flat_map(|it| (0..self.pages()).map(move |page| (it, page)));
        let calls = pages.map(|(shard, page)| call(shard, page).map_err(|it| it.to_string()));
        let replies = call_all(CALLS_MAX.min(CALLS_PER_SHARD * self.shards.len()), calls)?;
        Ok(replies.chunks(self.pages() as usize).map(|it| sum(it.iter().copied())).collect())
    }

    /// Makes deposits to random accounts until it is stopped. Returns their number for each account.
    pub fn write(&self, in_flight: usize) -> Fallible<Vec<u32>> {
        let rows = self.rows as usize;
        let accounts = self.shards.len() * rows;
        if in_flight == 0 {
            return Ok(vec![0; accounts]);
        }
        let next = || (!self.is_stopped.load(Relaxed)).then(|| fastrand::usize(..accounts));
        let calls = stream::iter(std::iter::from_fn(next)).map(|at| {
            self.shards[at / rows].write(&Command::Deposit((at % rows) as u64)).map_ok(move |_| at)
        });
        let counts =
            calls.buffer_unordered(in_flight).try_fold(vec![0; accounts], |mut all, at| {
                all[at] += 1;
                self.written.fetch_add(1, Relaxed);
                future::ok(all)
            });
        answer("make a deposit", counts).inspect_err(|_| self.is_stopped.store(true, Relaxed))
    }

    /// Compares the tables with the acknowledged `deposits`, and the replicas with each other.
    pub fn check(&self, deposits: &[u32]) -> Fallible<[Limit; 3]> {
        let of_shard = |counts: &[u32]| {
            let hashes = || (0..).zip(counts).map(|(id, count)| expected_hashes(id, *count));
            (sum(hashes().map(|it| it.0)), sum(hashes().map(|it| it.1)))
        };
        let expected: (Vec<_>, Vec<_>) = deposits.chunks(self.rows as usize).map(of_shard).unzip();
        let accounts = self.for_each_page(|shard, page| {
            shard.read(&Query::Accounts(page * PAGE_ROWS..(page + 1) * PAGE_ROWS))
        })?;
        let start = |page: u64| (page << u32::BITS) / self.pages();
        let index = self.for_each_page(|shard, page| {
            shard.read(&Query::Owners(start(page) as u32, (start(page + 1) - 1) as u32))
        })?;
        let calls = self.shards.iter().map(|it| it.with_timeout(VERIFY_TIMEOUT).verify());
        let compared = call_all(VERIFICATIONS, calls.map(|it| it.map_err(|it| it.to_string())))?;
        let unequal = compared.iter().find(|it| !it.is_consistent());
        unequal.inspect(|it| eprintln!("{it:?}"));
        Ok([
            Limit::holds("each row has its writes, and was converted once", accounts == expected.0),
            Limit::holds("the index matches the rows", index == expected.1),
            Limit::holds("all replicas are equal", unequal.is_none()),
        ])
    }
}
