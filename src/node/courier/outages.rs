//! [`Outages`]: the targets that do not answer the couriers of a core.
//!
//! A link to such a target gets no courier. One probe asks for all of those links, so that they hold up
//! no others, however many they are.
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

use coracle_engine::ShardId;
use coracle_engine::mail::{Link, Question};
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
    Open,
    /// It may, and must then [end the trial](Outages::end_trial).
    Trial,
    /// It must wait, for this reason.
    Closed(Rc<str>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Silent,
    /// The next link is admitted at this time. A courier can end without a result, when its shard
    /// loses its leader.
    OnTrial(Duration),
    Over,
}

struct Outage {
    phase: Phase,
    reason: Rc<str>,
    /// The last time that a link needed the target.
    wanted_at: Duration,
}

pub(super) struct Outages {
    all: RefCell<BTreeMap<Destination, Outage>>,
    /// Each key of `all` is once in this queue, or is being probed.
    queue: mpsc::UnboundedSender<Destination>,
    /// How long a trial may take, and how long a record outlasts its last link.
    lifetime: Duration,
}

impl Outages {
    /// Also returns the argument for [`probe_all`].
    pub(super) fn new(election_timeout: Duration) -> (Self, mpsc::UnboundedReceiver<Destination>) {
        let (queue, queued) = mpsc::unbounded();
        let lifetime = OUTAGE_TIMEOUTS * election_timeout;
        (Self { all: RefCell::default(), queue, lifetime }, queued)
    }

    /// Records that `destination` has kept a courier waiting in vain.
    pub(super) fn begin(&self, destination: Destination, reason: &str, now: Duration) {
        let mut all = self.all.borrow_mut();
        let outage = Outage { phase: Phase::Silent, reason: reason.into(), wanted_at: now };
        if let Some(known) = all.get_mut(&destination) {
            *known = outage;
        } else if all.len() < OUTAGES_MAX {
            all.insert(destination.clone(), outage);
            self.enqueue(destination);
        }
    }

    pub(super) fn admit(&self, destination: &Destination, now: Duration) -> Admission {
        let mut all = self.all.borrow_mut();
        let Some(outage) = all.get_mut(destination) else { return Admission::Open };
        outage.wanted_at = now;
        match outage.phase {
            Phase::Over => Admission::Open,
            Phase::OnTrial(next_at) if next_at <= now => {
                outage.phase = Phase::OnTrial(now + self.lifetime);
                Admission::Trial
            }
            Phase::Silent | Phase::OnTrial(_) => Admission::Closed(outage.reason.clone()),
        }
    }

    /// Lets the other links follow the one that was admitted for a trial.
    pub(super) fn end_trial(&self, destination: &Destination) {
        if let Some(outage) = self.all.borrow_mut().get_mut(destination)
            && matches!(outage.phase, Phase::OnTrial(_))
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

    /// Records the result of a probe. A `failure` means that the target is still silent.
    fn note_probe(&self, destination: &Destination, failure: Option<String>) {
        if let Some(outage) = self.all.borrow_mut().get_mut(destination) {
            match failure {
                Some(reason) => outage.reason = reason.into(),
                None => outage.phase = Phase::OnTrial(Duration::ZERO),
            }
        }
    }

    fn enqueue(&self, destination: Destination) {
        // This fails only while the core stops.
        let _ = self.queue.unbounded_send(destination);
    }
}

/// Probes the silent targets in turn, until the core stops.
pub(super) async fn probe_all(
    couriers: &Couriers<impl ClientEnv>,
    queued: mpsc::UnboundedReceiver<Destination>,
) {
    queued.for_each_concurrent(OUTAGE_PROBES_MAX, |destination| watch(couriers, destination)).await;
}

async fn watch(couriers: &Couriers<impl ClientEnv>, destination: Destination) {
    let Couriers { env, outages, election_timeout, .. } = couriers;
    match outages.review(&destination, env.now()) {
        Phase::Over => return,
        Phase::OnTrial(_) => {}
        Phase::Silent => {
            // Any other error is an answer. The link that meets it knows what to do about it.
            let failure = match probe(couriers, &destination).await {
                Err(error @ ClientError::Unavailable(_)) => Some(error.to_string()),
                _ => None,
            };
            outages.note_probe(&destination, failure);
        }
    }
    env.sleep(*election_timeout / 4).await;
    outages.enqueue(destination);
}

async fn probe(
    Couriers { carrier, .. }: &Couriers<impl ClientEnv>,
    destination: &Destination,
) -> Result<(), ClientError> {
    let target = match destination {
        Destination::Shard(target) => *target,
        Destination::Name(name) => match carrier.find(name).await? {
            Some((target, kind)) if kind.machine.calls == Calls::Typed => target,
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

        outages.note_probe(&DOWN, None);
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
