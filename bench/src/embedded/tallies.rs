//! Reads from each shard how many commands it has applied.

use bytes::Bytes;
use coracle::Consistency;

use super::machine::Tally;
use crate::harness::error::HarnessError;
use crate::harness::site::{Site, answer};

/// Reads the tally of every shard under load from its leader.
///
/// # Errors
/// Fails if a shard does not answer within the client's timeout, or has another state machine.
pub fn read(site: &Site) -> Result<Vec<Tally>, HarnessError> {
    let client = site.client()?;
    let ask = |index| client.query(site.shard(index), Bytes::new(), Consistency::Linearizable);
    let asked = Vec::from_iter((0..site.shards() as usize).map(ask));
    let foreign = || {
        let advice = "start its nodes with `coracle-bench embedded serve`";
        HarnessError::Options(format!("the cluster runs another state machine: {advice}"))
    };
    let decode = |reply| match reply {
        Err(HarnessError::Connect(coracle::ClientError::Rejected(_))) => Err(foreign()),
        reply => reply.and_then(|bytes: Bytes| Tally::decode(&bytes).ok_or_else(foreign)),
    };
    asked.into_iter().map(answer).map(decode).collect()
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
