//! The typed counter of the README, for `--via typed`.

use coracle::{App, Context, Kind, Machine, Shard, Tables};
use coracle_bench::driver::calls::LEADERS_WITHIN;
use coracle_bench::frame::Fallible;
use coracle_bench::harness::options::RunArgs;
use coracle_bench::harness::site::Site;
use coracle_bench::harness::workload;

use super::tallies::Growth;

/// The command of the load.
pub const INCREMENT: u64 = 1;

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Counter(u64);

impl Machine for Counter {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, String> {
        self.0 = self.0.checked_add(amount).ok_or("overflow")?;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

/// Defines an application with `shards` counters.
pub fn app(shards: u32) -> App {
    App::new().fixed("counter", Kind::of::<Counter>(), shards)
}

/// Returns a handle to each counter.
pub fn open(args: &RunArgs, site: &Site) -> Fallible<Vec<Shard<Counter>>> {
    workload::open(args, site, site.shape().shards, ("", 0))
}

/// Adds up the counters of a new cluster, if all shards answer.
pub(super) fn growth(args: &RunArgs, site: &Site) -> Option<Growth> {
    let read = |it: &Shard<Counter>| it.with_timeout(LEADERS_WITHIN).read(&()).wait().ok();
    let applied = open(args, site).ok()?.iter().map(read).sum::<Option<_>>()?;
    Some(Growth { applied, misplaced: 0 })
}
