//! [`Outages`]: the targets that do not answer the couriers of a core.
//!
//! A link to such a target gets no courier. One probe asks for all of those links, so that they
//! hold up no others, however many they are.
//!
//! | phase | links | ends when |
//! |---|---|---|
//! | `Silent` | wait | the target answers a probe |
//! | `OnTrial` | wait, except for one | that link has taken a step. A target may answer, yet take no messages |
//! | `Over` | go on | the probe removes the record, or the target stalls again |

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_shard::services::mail::{Link, Question};
use futures_channel::mpsc;
use futures_util::StreamExt;

use super::Couriers;
use crate::client::{ClientEnv, ClientError};
use crate::limits::{OUTAGE_PROBES_MAX, OUTAGE_TIMEOUTS, OUTAGES_MAX};
use crate::shards::Calls;

/// The target of a link. Only a name needs the catalog, so the two can fail independently.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Destination {
    Shard(ShardId),
    Name(String),
}

impl Destination {
    /// Returns the shard that `link` is bound to, or else its `name`.
    pub(super) fn of(name: &str, link: &Link) -> Self {
        match link.stage.target {
            Some(target) => Self::Shard(target),
            None => Self::Name(name.to_owned()),
        }
    }
}

/// Whether a link may have a courier.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The target has no outage.
    Open,
    /// The link tests the target, and its courier must then [end the trial](Outages::end_trial).
    Trial,
    /// The link must wait, for this reason.
    Closed(Rc<str>),
}

/// The phase of an outage. The module's head has the transitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Silent,
    OnTrial {
        /// The time from which the next link is admitted. A courier can end without a result when
        /// its shard loses its leader, so a trial must expire.
        next_trial_at: Duration,
    },
    Over,
}

/// The result of a probe.
enum Probe {
    Answered,
    /// The target is still silent, for this reason.
    Unanswered(String),
}

/// The record of one target that has been silent.
struct Outage {
    phase: Phase,
    /// The last failure, which health reports for the waiting links.
    reason: Rc<str>,
    /// The last time that a link needed the target.
    wanted_at: Duration,
}

/// The targets that are due for a probe.
pub(super) type ProbeQueue = mpsc::UnboundedReceiver<Destination>;

/// The outages that a core has noticed.
pub(super) struct Outages {
    all: RefCell<BTreeMap<Destination, Outage>>,
    /// Each key of `all` is once in this queue, or is being probed.
    queue: mpsc::UnboundedSender<Destination>,
    /// How long a trial may take, and how long a record outlasts its last link.
    lifetime: Duration,
}

impl Outages {
    /// Returns an empty table, and the argument for [`probe_all`].
    pub(super) fn new(election_timeout: Duration) -> (Self, ProbeQueue) {
        let (queue, queued) = mpsc::unbounded();
        let lifetime = OUTAGE_TIMEOUTS * election_timeout;
        (Self { all: RefCell::default(), queue, lifetime }, queued)
    }

    /// Records that `destination` has kept a courier waiting in vain. If the table is full, each
    /// link finds that out for itself.
    pub(super) fn begin(&self, destination: Destination, reason: &str, now: Duration) {
        let mut all = self.all.borrow_mut();
        let outage = Outage { phase: Phase::Silent, reason: reason.into(), wanted_at: now };
        if let Some(known) = all.get_mut(&destination) {
            // Its probe is already queued or running.
            *known = outage;
        } else if all.len() < OUTAGES_MAX {
            all.insert(destination.clone(), outage);
            self.enqueue(destination);
        }
    }

    /// Decides whether a link to `destination` may have a courier.
    pub(super) fn admit(&self, destination: &Destination, now: Duration) -> Admission {
        let mut all = self.all.borrow_mut();
        let Some(outage) = all.get_mut(destination) else { return Admission::Open };
        // The record, and with it the probe, lasts for as long as links ask for the target.
        outage.wanted_at = now;
        match outage.phase {
            Phase::Over => Admission::Open,
            Phase::OnTrial { next_trial_at } if next_trial_at <= now => {
                outage.phase = Phase::OnTrial { next_trial_at: now + self.lifetime };
                Admission::Trial
            }
            Phase::Silent | Phase::OnTrial { .. } => Admission::Closed(outage.reason.clone()),
        }
    }

    /// Lets the other links follow the one that was admitted for a trial.
    pub(super) fn end_trial(&self, destination: &Destination) {
        if let Some(outage) = self.all.borrow_mut().get_mut(destination)
            && matches!(outage.phase, Phase::OnTrial { .. })
        {
            outage.phase = Phase::Over;
        }
    }

    /// Returns the phase of an outage, after removing the record if no link needs it any more.
    fn review(&self, destination: &Destination, now: Duration) -> Phase {
        let mut all = self.all.borrow_mut();
        let phase = match all.get(destination) {
            Some(outage) if now < outage.wanted_at + self.lifetime => outage.phase,
            _ => Phase::Over,
        };
        if phase == Phase::Over {
            all.remove(destination);
        }
        phase
    }

    /// Records the result of a probe.
    fn note_probe(&self, destination: &Destination, probe: Probe) {
        let mut all = self.all.borrow_mut();
        let Some(outage) = all.get_mut(destination) else { return };
        match probe {
            // The next link that asks is admitted for the trial.
            Probe::Answered => outage.phase = Phase::OnTrial { next_trial_at: Duration::ZERO },
            Probe::Unanswered(reason) => outage.reason = reason.into(),
        }
    }

    fn enqueue(&self, destination: Destination) {
        // This fails only while the core stops.
        let _ = self.queue.unbounded_send(destination);
    }
}

/// Probes the silent targets in turn, until the core stops.
pub(super) async fn probe_all(couriers: &Couriers<impl ClientEnv>, queue: ProbeQueue) {
    queue.for_each_concurrent(OUTAGE_PROBES_MAX, |destination| watch(couriers, destination)).await;
}

/// Checks on an outage once, and queues it again unless it is over.
async fn watch(couriers: &Couriers<impl ClientEnv>, destination: Destination) {
    let Couriers { env, outages, election_timeout, .. } = couriers;
    match outages.review(&destination, env.now()) {
        Phase::Over => return,
        // A link tests the target. The outage stays in the queue, because that test may fail.
        Phase::OnTrial { .. } => {}
        Phase::Silent => {
            let probe = match contact(couriers, &destination).await {
                Err(error @ ClientError::Unavailable(_)) => Probe::Unanswered(error.to_string()),
                // Any other error is an answer. The link that meets it knows what to do about it.
                Ok(()) | Err(_) => Probe::Answered,
            };
            outages.note_probe(&destination, probe);
        }
    }
    env.sleep(*election_timeout / 4).await;
    outages.enqueue(destination);
}

/// Finds `destination` as a courier would, and asks it a question that changes nothing.
async fn contact(
    couriers: &Couriers<impl ClientEnv>,
    destination: &Destination,
) -> Result<(), ClientError> {
    let carrier = &couriers.carrier;
    let target = match destination {
        Destination::Shard(target) => *target,
        Destination::Name(name) => match carrier.find(name).await? {
            Some((target, kind)) if kind.machine.calls == Calls::Typed => target,
            // No shard with this name takes messages, so the links can return theirs.
            _ => return Ok(()),
        },
    };
    carrier.query(target, Question::Summary.to_payload()).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const DOWN: Destination = Destination::Shard(ShardId(1));

    #[test]
    fn links_wait_until_a_probe_and_then_one_of_them_has_reached_the_target() {
        let (outages, _queued) = Outages::new(SECOND);
        let closed = Admission::Closed("down".into());
        outages.begin(DOWN, "down", SECOND);
        assert_eq!(outages.admit(&DOWN, SECOND), closed);
        assert_eq!(outages.admit(&Destination::Shard(ShardId(2)), SECOND), Admission::Open);

        outages.note_probe(&DOWN, Probe::Answered);
        assert_eq!(outages.admit(&DOWN, SECOND), Admission::Trial);
        assert_eq!(outages.admit(&DOWN, SECOND), closed);
        // The courier of that trial has ended without a result.
        assert_eq!(outages.admit(&DOWN, SECOND + outages.lifetime), Admission::Trial);
        outages.end_trial(&DOWN);
        assert_eq!(outages.admit(&DOWN, SECOND + outages.lifetime), Admission::Open);
    }

    #[test]
    fn a_target_has_one_probe_until_no_link_needs_it() {
        let (outages, queued) = Outages::new(SECOND);
        outages.begin(DOWN, "down", SECOND);
        outages.begin(DOWN, "still down", SECOND);
        assert_eq!(outages.review(&DOWN, outages.lifetime), Phase::Silent);
        assert_eq!(outages.review(&DOWN, SECOND + outages.lifetime), Phase::Over);
        assert!(outages.all.borrow().is_empty());
        drop(outages);
        assert_eq!(futures_executor::block_on(queued.count()), 1);
    }
}
