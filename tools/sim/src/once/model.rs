//! [`Model`]: the history of one [lottery](super::lottery), computed from its events in plain maps.

use std::collections::{BTreeMap, BTreeSet};

use super::lottery::{Cause, Step, View, checksum};
use crate::app::Stop;

pub(super) struct Model {
    prizes: BTreeMap<u8, u64>,
    queue: BTreeMap<u16, u64>,
    /// The state after each number of steps.
    views: Vec<View>,
    /// The steps, from the first on.
    pub(super) steps: Vec<Step>,
    /// The numbers of the steps whose timers have not fired.
    pub(super) timers: BTreeSet<u64>,
    /// The number of the step that each client's play has become.
    pub(super) plays: BTreeMap<u64, u64>,
}

impl Default for Model {
    fn default() -> Self {
        let contents = checksum(std::iter::empty(), std::iter::empty(), "");
        let views = vec![View { steps: 0, chain: 0, contents }];
        let (prizes, queue, steps, timers, plays) = Default::default();
        Self { prizes, queue, views, steps, timers, plays }
    }
}

impl Model {
    pub(super) fn len(&self) -> u64 {
        self.steps.len() as u64
    }

    /// Returns the state after this number of steps, if the history is that long.
    pub(super) fn view(&self, steps: u64) -> Option<View> {
        self.views.get(steps as usize).copied()
    }

    /// Checks that the history has the state that `witness` has seen.
    pub(super) fn check(&self, witness: &str, seen: View) -> Result<(), Stop> {
        let own = self.view(seen.steps);
        Stop::unless(own == Some(seen), || {
            format!("{witness} has seen {seen:?}, but the history has {own:?}")
        })
    }

    /// Follows the next event.
    pub(super) fn apply(&mut self, step: Step) -> Result<(), Stop> {
        let (last, number) = (self.view(self.len()), self.len() + 1);
        Stop::unless(last == Some(step.before), || format!("{step:?} follows {last:?}"))?;
        let is_first = match step.cause {
            Cause::Client(id) => self.plays.insert(id, number).is_none(),
            Cause::Timer(view) => {
                self.check("a timer", view)?;
                self.timers.remove(&view.steps)
            }
            // These need the history of another shard.
            Cause::Message { .. } | Cause::Returned { .. } => true,
        };
        Stop::unless(is_first, || format!("{step:?} has had its effect before"))?;

        let chain = step.chain();
        *self.prizes.entry(step.prize).or_default() += u64::from(step.rules);
        for _ in 0..step.takes {
            match step.takes_last {
                true => self.queue.pop_last(),
                false => self.queue.pop_first(),
            };
        }
        self.queue.extend(step.added.iter().map(|key| (*key, chain)));
        if step.sets_timer {
            self.timers.insert(number);
        }
        let prizes = self.prizes.iter().map(|(prize, amount)| (*prize, *amount));
        let queue = self.queue.iter().map(|(key, chain)| (*key, *chain));
        let contents = checksum(prizes, queue, &step.ballast());
        self.views.push(View { steps: number, chain, contents });
        self.steps.push(step);
        Ok(())
    }
}

/// Checks that each message from the shard `from` to the shard `to` has arrived or returned once, and that
/// they have arrived in order. Ends unfinished while one is on its way.
pub(super) fn check_link(
    (from, sender): (u8, &Model),
    (to, target): (u8, &Model),
) -> Result<(), Stop> {
    let (mut arrived, mut ended) = (Vec::new(), Vec::new());
    for step in &target.steps {
        if let Cause::Message { from: own, view } = step.cause
            && own == from
        {
            sender.check("a message", view)?;
            arrived.push(view.steps);
        }
    }
    Stop::unless(arrived.is_sorted(), || format!("messages to {to} have the order {arrived:?}"))?;
    for step in &sender.steps {
        if let Cause::Returned { target: own, view, refusal } = step.cause
            && own == to
        {
            sender.check("a returned message", view)?;
            if let Some(refusal) = refusal {
                target.check("the refusal of a message", refusal)?;
            }
            ended.push(view.steps);
        }
    }
    ended.extend(arrived);
    let sending = (1..).zip(&sender.steps).filter(|(_, step)| step.target == Some(to));
    let mut sent: BTreeSet<u64> = sending.map(|(number, _)| number).collect();
    for number in ended {
        Stop::unless(sent.remove(&number), || {
            format!("the message of step {number} of {from} to {to} was not sent, or is repeated")
        })?;
    }
    match sent.first() {
        Some(number) => Err(Stop::Unfinished(format!("step {number} of {from} has a message"))),
        None => Ok(()),
    }
}
