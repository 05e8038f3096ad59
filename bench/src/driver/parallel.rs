//! Spreads a load over senders on other threads, and adds up their measurements.

use std::sync::mpsc;

use super::plan::Plan;
use super::stats::{Mark, OnMark, Stats};
use crate::frame::Fallible;

/// One sender's part of a load.
pub struct Job {
    /// This sender's part of the load.
    pub plan: Plan,
    marks: mpsc::Sender<Fallible<Mark>>,
}

impl Job {
    /// Reports a mark.
    pub fn mark(&self, mark: Mark) {
        if let Mark::Interval(_) | Mark::Rest(_) = mark {
            // The receiver is gone if another sender has failed.
            drop(self.marks.send(Ok(mark)));
        }
    }

    /// Reports how the sender has ended.
    pub fn end(&self, result: Fallible) {
        if let Err(error) = result {
            drop(self.marks.send(Err(error)));
        }
    }
}

/// Passes `count` equal parts of `plan` to `start`, and waits until they have ended. Omits
/// [`Mark::Begin`] and [`Mark::End`].
pub fn spread(
    plan: &Plan,
    count: u32,
    mark: OnMark<'_>,
    mut start: impl FnMut(u32, Job) -> Fallible,
) -> Fallible {
    let start = |index| {
        let (marks, received) = mpsc::channel();
        start(index, Job { plan: plan.part(index, count), marks }).map(|()| received)
    };
    let senders: Fallible<_> = (0..count).map(start).collect();
    senders.and_then(|senders| gather(senders, mark)).inspect_err(|_| plan.stop.request())
}

fn gather(mut senders: Vec<mpsc::Receiver<Fallible<Mark>>>, mark: OnMark<'_>) -> Fallible {
    while !senders.is_empty() {
        let mut sum = Box::<Stats>::default();
        for sender in std::mem::take(&mut senders) {
            let next = sender.recv().map_err(|_| "a load generator stopped during the run")??;
            if let Mark::Interval(stats) | Mark::Rest(stats) = &next {
                sum.add(stats);
            }
            senders.extend(matches!(next, Mark::Interval(_)).then_some(sender));
        }
        mark(if senders.is_empty() { Mark::Rest(sum) } else { Mark::Interval(sum) });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_continue_after_a_sender_has_ended() {
        let (one, mut seen) = (|| Box::new(Stats { ok: 1, ..Stats::default() }), Vec::new());
        let mut mark =
            |mark| seen.push(if let Mark::Interval(it) = mark { Some(it.ok) } else { None });
        let result = spread(&Plan::unlimited(2), 2, &mut mark, |index, job| {
            (0..2 * index).for_each(|_| job.mark(Mark::Interval(one())));
            job.mark(Mark::Rest(one()));
            Ok(())
        });
        assert!(result.is_ok() && seen == [Some(2), Some(1), None], "{seen:?}");
    }
}
