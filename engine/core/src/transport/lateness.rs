//! [`Lateness`]: how far a core has recently fallen behind its schedule.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::NodeId;

use crate::limits::{GRACE_PER_LATENESS, GRACE_TIMEOUTS_MAX};

/// The extra time that a core's messages may need, judging by its recent delays.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Lateness {
    grace: Duration,
}

impl Lateness {
    /// Records that a tick or a heartbeat was `late` by so much.
    pub(super) fn record(&mut self, late: Duration, election_timeout: Duration) {
        let needed = late.saturating_mul(GRACE_PER_LATENESS);
        self.grace = needed.min(election_timeout * GRACE_TIMEOUTS_MAX).max(self.grace);
    }

    /// Takes a twentieth off the grace. Called on each tick.
    pub(super) fn fade(&mut self) {
        self.grace = self.grace * 19 / 20;
    }

    pub(super) fn grace(self) -> Duration {
        self.grace
    }
}

/// Returns the grace that enough of the nodes of these peer `cores` need to form a majority with
/// this one. A slow minority gets none, so it still loses its shards to faster nodes.
pub(super) fn majority_grace(cores: impl Iterator<Item = (NodeId, Lateness)>) -> Duration {
    let mut nodes = BTreeMap::<NodeId, Duration>::new();
    for (node, core) in cores {
        let grace = nodes.entry(node).or_default();
        *grace = core.grace.max(*grace);
    }
    let mut graces = Vec::from_iter(nodes.into_values());
    graces.sort_unstable();
    graces.get(graces.len().saturating_sub(1) / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(500);

    fn late_by(ms: u64) -> Lateness {
        let mut lateness = Lateness::default();
        lateness.record(Duration::from_millis(ms), TIMEOUT);
        lateness
    }

    #[test]
    fn the_grace_is_bounded_and_fades() {
        assert_eq!(late_by(100).grace(), Duration::from_millis(400));
        let mut lateness = late_by(3_600_000);
        assert_eq!(lateness.grace(), 10 * TIMEOUT);
        (0..125).for_each(|_| lateness.fade());
        assert!(lateness.grace() < Duration::from_millis(10));
    }

    #[test]
    fn a_slow_minority_gets_no_grace() {
        let cores =
            [(1, 300), (1, 300), (1, 300), (2, 0)].map(|(id, ms)| (NodeId(id), late_by(ms)));
        assert_eq!(majority_grace(cores.into_iter()), Duration::ZERO);
        let grace = |peers: &[u64]| {
            majority_grace((1..).map(NodeId).zip(peers.iter().copied().map(late_by))).as_millis()
        };
        assert_eq!([grace(&[]), grace(&[100, 0]), grace(&[100, 0, 200, 0])], [0; 3]);
        assert_eq!([grace(&[100]), grace(&[200, 100]), grace(&[300, 0, 200, 100])], [400; 3]);
    }
}
