//! Decides when a node returns freed memory to the system, after many shards have come or gone.

/// The fewest changes that are worth it. They must also be a quarter of the shards.
const CHANGES_MIN: usize = 1024;

/// The rounds after such changes in which memory is released. It repeats because replicas and log
/// entries are freed with a delay.
const RELEASE_AT_ROUNDS: [u32; 4] = [4, 12, 32, 256];

#[derive(Default)]
pub(super) struct Release {
    changes: usize,
    rounds: Option<u32>,
}

impl Release {
    /// Records a round with some `changes`, after which the cluster has this many `shards`.
    pub(super) fn is_due(&mut self, changes: usize, shards: usize) -> bool {
        self.changes += changes;
        self.rounds = self.rounds.map(|rounds| rounds.saturating_add(1));
        if self.changes >= CHANGES_MIN.max(shards / 4) {
            *self = Self { changes: 0, rounds: Some(0) };
        }
        self.rounds.is_some_and(|rounds| RELEASE_AT_ROUNDS.contains(&rounds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_changes_release_memory_and_only_a_few_times() {
        let mut release = Release::default();
        assert!(!(0..100).any(|_| release.is_due(100, 100_000)));
        let due = (0..1000).filter(|round| release.is_due(usize::from(*round == 0) * 50_000, 0));
        assert!(due.eq(RELEASE_AT_ROUNDS));
    }
}
