//! Checks the proposals of a turn against the [memory limit](crate::memory), and measures the state machine.

use bytes::Bytes;

use super::{Incoming, Replica, refuse};
use crate::ProposeError;
use crate::client::status::CoreCounters;
use crate::limits::ENTRY_COST_BYTES;
use crate::memory::{Budget, Verdict};
use crate::raft::Role;

/// Proposals and piggybacked reads that wait for a later turn, in order.
#[must_use = "they go back to the replica with `Replica::resume`"]
pub(crate) struct Deferred {
    payloads: Vec<Bytes>,
    incoming: Vec<Incoming>,
}

/// The result of [`Replica::admit`].
pub(crate) struct Admission {
    /// Total growth of the admitted proposals.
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
        self.has_incoming() && self.raft.role() == Role::Leader && !self.raft.holds_clients()
    }

    /// Returns whether this leader has yet to apply entries of earlier terms, whose growth it has not counted.
    pub(crate) fn has_uncounted_entries(&self) -> bool {
        let next = self.raft.log().term_at(self.applied.next());
        next.is_some_and(|term| term < self.raft.term())
    }

    /// Returns the total growth of this turn's proposals, or `None` if it exceeds `max`.
    pub(crate) fn growth_within(&self, max: u64) -> Option<u64> {
        if self.restoring {
            return None;
        }
        self.payloads.iter().try_fold(0_u64, |sum, payload| {
            sum.checked_add(self.machine.memory_growth(payload)).filter(|sum| *sum <= max)
        })
    }

    /// Decides about each proposal of this turn, in order. The first one that has to wait is taken out together with
    /// all later ones, so that none overtakes it.
    pub(crate) fn admit(&mut self, mut budget: Budget, counters: &mut CoreCounters) -> Admission {
        let mut payloads = std::mem::take(&mut self.payloads).into_iter();
        let mut incoming = std::mem::take(&mut self.incoming).into_iter();
        let mut admission = Admission { growth: 0, refused_any: false, deferred: None };
        while let Some(mut one) = incoming.next() {
            if one.rider.is_some() {
                if self.payloads.is_empty() {
                    // The proposal that was to carry this read was refused, so the read needs its own entry.
                    self.payloads.extend(one.rider.take());
                }
                self.incoming.push(one);
                continue;
            }
            let Some(payload) = payloads.next() else {
                unreachable!("each proposal has a payload")
            };
            // A state machine must not be called while it is being restored.
            let growth = (!self.restoring).then(|| self.machine.memory_growth(&payload));
            match growth.map_or(Verdict::Wait, |growth| budget.decide(growth)) {
                Verdict::Admit => {
                    admission.growth = admission.growth.saturating_add(growth.unwrap_or(0));
                    self.payloads.push(payload);
                    self.incoming.push(one);
                }
                Verdict::Refuse => {
                    admission.refused_any = true;
                    counters.refused += 1;
                    refuse(one, ProposeError::OUT_OF_MEMORY);
                }
                Verdict::Wait => {
                    let mut deferred = Deferred {
                        payloads: std::iter::once(payload).chain(payloads).collect(),
                        incoming: std::iter::once(one).chain(incoming).collect(),
                    };
                    self.bound(&mut deferred, counters);
                    admission.deferred = Some(deferred);
                    break;
                }
            }
        }
        admission
    }

    /// Refuses the newest deferred requests if there are too many.
    fn bound(&self, deferred: &mut Deferred, counters: &mut CoreCounters) {
        let cost = |payload: &Bytes| payload.len() + ENTRY_COST_BYTES;
        let mut bytes: usize = deferred.payloads.iter().map(cost).sum();
        while (bytes > self.limits.uncommitted_bytes_max
            || deferred.incoming.len() > self.limits.queries_per_shard_max)
            && deferred.incoming.len() > 1
            && let Some(last) = deferred.incoming.pop()
        {
            if last.rider.is_none() {
                bytes -= deferred.payloads.pop().as_ref().map_or(0, cost);
            }
            counters.refused += 1;
            refuse(last, ProposeError::Overloaded("too many proposals wait for memory"));
        }
    }

    /// Queues deferred requests again, after the admitted ones have been submitted.
    pub(crate) fn resume(&mut self, deferred: Deferred) {
        self.payloads.extend(deferred.payloads);
        self.incoming.extend(deferred.incoming);
    }
}
