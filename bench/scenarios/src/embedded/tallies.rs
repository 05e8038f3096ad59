//! Reads from each shard how many commands it has applied.

use bytes::Bytes;
use coracle::error::ClientError;
use coracle::{Consistency, Pending};
use coracle_bench::frame::Fallible;
use coracle_bench::harness::site::Site;
use coracle_bench::wait::answer;

use super::machine::Tally;

/// Reads the tally of every shard under load from its leader.
///
/// # Errors
/// Fails if a shard does not answer within the client's timeout, or has another state machine.
pub fn read(site: &Site) -> Fallible<Vec<Tally>> {
    let client = site.client()?;
    let ask = |shard| client.query(shard, Bytes::new(), Consistency::Linearizable);
    let decode = async |call: Pending<_, _>| match call.await {
        Err(ClientError::Rejected(_)) => Ok(None),
        reply => reply.map(|bytes: Bytes| Tally::decode(&bytes)),
    };
    let foreign = "the cluster runs another state machine: start its nodes with `coracle-bench \
                   embedded serve`";
    let asked = Vec::from_iter(site.shape().shards.into_iter().map(ask));
    asked.into_iter().map(|it| Ok(answer("read a shard", decode(it))?.ok_or(foreign)?)).collect()
}

/// The change of the tallies of all shards during a run.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    /// Applied commands.
    pub applied: u64,
    /// Commands that were applied out of sequence.
    pub misplaced: u64,
}

impl Growth {
    /// Returns the difference between two readings. `before` is empty for a new cluster.
    pub fn between(before: &[Tally], after: &[Tally]) -> Self {
        let growth = |count: fn(&Tally) -> u64| {
            let sum = |tallies: &[Tally]| tallies.iter().map(count).fold(0, u64::saturating_add);
            sum(after).saturating_sub(sum(before))
        };
        Self { applied: growth(|it| it.applied), misplaced: growth(|it| it.misplaced) }
    }
}
