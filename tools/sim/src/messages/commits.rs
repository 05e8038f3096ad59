//! [`Commits`]: finds out which of the commands that leaders have run ahead are committed.
//!
//! Each such run writes a row with its own *tag*. The tag is then in the entry that has the run's outcome.

use std::collections::{BTreeMap, BTreeSet};

use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::core::ShardView;

const TAG_PREFIX: &str = "#run:";
const TAG_DIGITS: usize = 8;

/// Returns the tag of the run with this number.
pub(super) fn tag(run: usize) -> String {
    format!("{TAG_PREFIX}{run:0TAG_DIGITS$}")
}

/// Returns the number of the run whose tag is in `entry`. The tag is the last row, so the search starts at the end.
fn run_in(entry: &[u8]) -> Option<usize> {
    let mut windows = entry.windows(TAG_PREFIX.len() + TAG_DIGITS).rev();
    let digits = windows.find_map(|window| window.strip_prefix(TAG_PREFIX.as_bytes()))?;
    str::from_utf8(digits).ok()?.parse().ok()
}

/// The entries of one shard.
#[derive(Default)]
struct Log {
    committed: LogIndex,
    /// The entries that were searched for a tag.
    searched: BTreeSet<(LogIndex, Term)>,
    runs: BTreeMap<(LogIndex, Term), usize>,
}

#[derive(Default)]
pub(super) struct Commits(BTreeMap<ShardId, Log>);

impl Commits {
    /// Returns the numbers of the runs that `replica` is the first to have committed, in their order.
    pub(super) fn observe(&mut self, replica: ShardView<'_>) -> Vec<usize> {
        let (own, log) = (self.0.entry(replica.id()).or_default(), replica.raft().log());
        // A leader has an entry in memory at least until the turn after its release.
        let first = own.committed.next().max(log.first_in_memory());
        for entries in log.runs(first, log.last_released()) {
            for (index, payload) in (entries.first().0..).zip(entries.payloads()) {
                let place = (LogIndex(index), entries.term());
                if own.searched.insert(place)
                    && let Some(run) = run_in(payload)
                {
                    own.runs.insert(place, run);
                }
            }
        }
        let mut committed = Vec::new();
        while own.committed < log.committed() {
            own.committed = own.committed.next();
            let place = log.term_at(own.committed).map(|term| (own.committed, term));
            committed.extend(place.and_then(|place| own.runs.remove(&place)));
        }
        committed
    }
}
