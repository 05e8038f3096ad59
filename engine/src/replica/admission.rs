//! Checks the proposals of a turn against the [memory limit](crate::memory), and measures the state
//! machine.

use super::{Incoming, Replica};
use crate::ProposeError;
use crate::client::status::CoreCounters;
use crate::memory::{Budget, Verdict};
use crate::raft::Role;

/// Proposals and piggybacked reads that wait for a later turn, in order.
#[must_use = "pass the proposals back to the replica with `Replica::resume`"]
pub(crate) struct Deferred(Vec<Incoming>);

/// The result of [`Replica::admit`].
pub(crate) struct Admission {
    /// Total estimated memory growth of the admitted proposals.
    pub(crate) growth: u64,
    pub(crate) refused_any: bool,
    pub(crate) deferred: Option<Deferred>,
}

impl Replica {
    /// Returns the size of the state machine, unless it has stopped or is being restored.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        if self.restoring { None } else { self.machine.memory_bytes().ok() }
    }

    /// Returns whether [`Replica::submit`] would append proposals now.
    pub(crate) fn is_about_to_append(&self) -> bool {
        self.has_incoming() && self.raft.role() == Role::Leader && !self.holds_proposals()
    }

    /// Returns whether this leader has yet to apply entries of earlier terms. No memory is reserved
    /// for those entries.
    pub(crate) fn has_uncounted_entries(&self) -> bool {
        let next = self.raft.log().term_at(self.applied.next());
        next.is_some_and(|term| term < self.raft.term())
    }

    /// Returns the estimated memory growth of this turn's proposals, or `None` if it exceeds `max`.
    pub(crate) fn growth_within(&self, max: u64) -> Option<u64> {
        if self.restoring {
            return None;
        }
        self.incoming.iter().try_fold(0_u64, |sum, incoming| {
            sum.checked_add(incoming.growth(&self.machine)).filter(|sum| *sum <= max)
        })
    }

    /// Admits, refuses or defers each proposal of this turn, in order. The first deferred proposal
    /// defers all later ones, so that none overtakes it.
    pub(crate) fn admit(&mut self, mut budget: Budget, counters: &mut CoreCounters) -> Admission {
        self.split_rounds();
        let mut incoming = std::mem::take(&mut self.incoming).into_iter();
        let mut admission = Admission { growth: 0, refused_any: false, deferred: None };
        while let Some(one) = incoming.next() {
            if one.is_read() {
                self.incoming.push(if self.incoming.is_empty() { one.alone() } else { one });
                continue;
            }
            // A state machine must not be called while it is being restored.
            let growth = (!self.restoring).then(|| one.growth(&self.machine));
            match growth.map_or(Verdict::Wait, |growth| budget.decide(growth)) {
                Verdict::Admit => {
                    admission.growth = admission.growth.saturating_add(growth.unwrap_or(0));
                    self.incoming.push(one);
                }
                Verdict::Refuse => {
                    admission.refused_any = true;
                    counters.refused += 1;
                    one.refuse(ProposeError::OUT_OF_MEMORY);
                }
                Verdict::Wait => {
                    let mut deferred = std::iter::once(one).chain(incoming).collect();
                    self.bound(&mut deferred, counters);
                    admission.deferred = Some(Deferred(deferred));
                    break;
                }
            }
        }
        admission
    }

    /// Refuses the newest deferred requests if there are too many.
    fn bound(&self, deferred: &mut Vec<Incoming>, counters: &mut CoreCounters) {
        let mut bytes: usize = deferred.iter().map(Incoming::cost).sum();
        while (bytes > self.limits.uncommitted_bytes_max
            || deferred.len() > self.limits.queries_per_shard_max)
            && deferred.len() > 1
            && let Some(last) = deferred.pop()
        {
            bytes -= last.cost();
            counters.refused += 1;
            last.refuse(ProposeError::Overloaded("too many proposals are waiting for memory"));
        }
    }

    /// Queues deferred requests again, after the admitted ones have been submitted.
    pub(crate) fn resume(&mut self, deferred: Deferred) {
        self.incoming_bytes += deferred.0.iter().map(Incoming::cost).sum::<usize>();
        self.incoming.extend(deferred.0);
    }
}
