//! [`Outages`]: a core's record of how often each other node has failed recently.
//!
//! A node that keeps failing should not lead, because each failure costs its shards an election.
//!
//! - A node **fails** when one of its cores has been silent or all are disconnected for an election
//!   timeout, or when it reconnects as a new process. Shorter interruptions cause no election, and
//!   do not count. An outage counts once, however many connections it affects.
//! - Silence counts only if this core is running and in contact with a majority of the members.
//!   Otherwise the fault is probably here.
//! - From a node's second failure, the core **backs off**: neither the balancer nor priorities move
//!   leadership to the node until it has stayed up for [`BACK_OFF_TIMEOUTS_MIN`]. That time doubles
//!   with each further failure, up to [`BACK_OFF_TIMEOUTS_MAX`].
//! - A node's failures are forgotten [`FAILURES_KEPT_TIMEOUTS`] after it last failed or returned.
//!
//! The record is kept in memory. Rolling restarts therefore do not add up: between two restarts of
//! one node, the other nodes restart too.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::NodeId;

use crate::limits::{
    BACK_OFF_TIMEOUTS_MAX, BACK_OFF_TIMEOUTS_MIN, FAILURES_KEPT_TIMEOUTS, FLAPPING_FAILURES_MIN,
};

/// The state of a core's connections to a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contact {
    /// The time of the last message on the connection that has been silent longest.
    pub(crate) heard: Duration,
    /// The identifier of the process at the other end of that connection.
    pub(crate) instance: u128,
}

/// A change in the back-off from a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackOff {
    /// The node has failed again, and must now stay up for the given time.
    Began(Duration),
    /// The node has failed during the back-off.
    Extended,
    Ended,
}

/// The recent failures of the other members.
#[derive(Debug)]
pub(crate) struct Outages {
    election_timeout: Duration,
    observed_at: Duration,
    /// The members that have been connected at some time.
    nodes: BTreeMap<NodeId, OutageRecord>,
}

/// The recent failures of one node.
#[derive(Debug)]
struct OutageRecord {
    last: Contact,
    state: State,
    failures: u32,
    /// When the node last failed, or returned from a failure.
    changed_at: Duration,
    backs_off: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Up,
    /// The node is in an outage that has been counted.
    Failed,
    /// This core was paused or cut off, and has not been in contact with the node since.
    Unknown,
}

impl Outages {
    pub(crate) fn new(election_timeout: Duration, now: Duration) -> Self {
        Self { election_timeout, observed_at: now, nodes: BTreeMap::new() }
    }

    /// Updates the record, and returns the changes in back-offs. `members` lists all other members,
    /// with `None` for those that are not connected. Called on each tick.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        members: impl Iterator<Item = (NodeId, Option<Contact>)> + Clone,
    ) -> Vec<(NodeId, BackOff)> {
        let timeout = self.election_timeout;
        let is_recent = |time: Duration| now.saturating_sub(time) <= timeout / 2;
        let was_paused = !is_recent(std::mem::replace(&mut self.observed_at, now));
        let is_live = |contact: Option<Contact>| contact.is_some_and(|it| is_recent(it.heard));
        let has_majority = || {
            let live = members.clone().filter(|(_, contact)| is_live(*contact)).count();
            2 * (live + 1) > members.clone().count() + 1
        };

        let mut changes = Vec::new();
        self.nodes.retain(|node, history| {
            let is_member = members.clone().any(|(member, _)| member == *node);
            changes.extend((!is_member && history.backs_off).then_some((*node, BackOff::Ended)));
            is_member
        });
        for (node, contact) in members.clone() {
            let Some(history) = self.nodes.get_mut(&node) else {
                self.nodes.extend(contact.map(|contact| (node, OutageRecord::new(contact))));
                continue;
            };
            let before = history.last;
            history.last = contact.unwrap_or(before);
            let mut change = None;
            if history.state == State::Up {
                let is_silent = now.saturating_sub(history.last.heard) >= timeout;
                if was_paused || (is_silent && !has_majority()) {
                    history.state = State::Unknown;
                } else if is_silent || history.last.instance != before.instance {
                    change = history.fail(now, timeout);
                }
            }
            if is_live(contact) && std::mem::replace(&mut history.state, State::Up) == State::Failed
            {
                history.changed_at = now;
            }
            changes.extend(change.or_else(|| history.expire(now, timeout)).map(|it| (node, it)));
        }
        changes
    }

    /// Returns the nodes with at least [`FLAPPING_FAILURES_MIN`] recent failures, and their number.
    pub(crate) fn flapping(&self, now: Duration) -> Vec<(NodeId, u32)> {
        let recent = self.nodes.iter().filter(|(_, it)| !it.is_old(now, self.election_timeout));
        let failures = recent.map(|(node, history)| (*node, history.failures));
        failures.filter(|(_, failures)| *failures >= FLAPPING_FAILURES_MIN).collect()
    }
}

impl OutageRecord {
    fn new(last: Contact) -> Self {
        Self { last, state: State::Up, failures: 0, changed_at: last.heard, backs_off: false }
    }

    /// Counts a failure.
    fn fail(&mut self, now: Duration, timeout: Duration) -> Option<BackOff> {
        (self.state, self.changed_at) = (State::Failed, now);
        self.failures = self.failures.saturating_add(1);
        let uptime = self.required_uptime(timeout)?;
        let backed_off = std::mem::replace(&mut self.backs_off, true);
        Some(if backed_off { BackOff::Extended } else { BackOff::Began(uptime) })
    }

    /// Forgets old failures, and ends the back-off if it has lasted long enough.
    fn expire(&mut self, now: Duration, timeout: Duration) -> Option<BackOff> {
        if self.is_old(now, timeout) {
            self.failures = 0;
        }
        let is_over = self.required_uptime(timeout).is_none_or(|uptime| {
            self.state == State::Up && now.saturating_sub(self.changed_at) >= uptime
        });
        (is_over && std::mem::take(&mut self.backs_off)).then_some(BackOff::Ended)
    }

    /// Returns the time for which the node must stay up, or `None` if it has failed at most once.
    fn required_uptime(&self, timeout: Duration) -> Option<Duration> {
        let factor = 2u32.saturating_pow(self.failures.checked_sub(2)?);
        Some(timeout * BACK_OFF_TIMEOUTS_MIN.saturating_mul(factor).min(BACK_OFF_TIMEOUTS_MAX))
    }

    fn is_old(&self, now: Duration, timeout: Duration) -> bool {
        now.saturating_sub(self.changed_at) >= timeout * FAILURES_KEPT_TIMEOUTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);
    const TICKS_PER_SECOND: u32 = 10;

    /// An event in a test. Durations are in ticks.
    #[derive(Clone, Copy)]
    enum Event {
        /// The node's connections stay open, but deliver nothing.
        Silent(u64, u32),
        Disconnected(u64, u32),
        /// The node is disconnected, and returns as a new process.
        Restarted(u64, u32),
        Removed(u64),
        /// The observing core gets no ticks.
        Paused(u32),
    }
    use Event::{Disconnected, Paused, Removed, Restarted, Silent};

    /// The second of each change, with the node that it concerns.
    type Changes = Vec<(u64, u64, BackOff)>;

    /// Observes nodes 2 to `nodes` from node 1 until the second `end`. Returns the changes, and the
    /// nodes that are flapping at the end.
    fn run(nodes: u64, events: &[(u32, Event)], end: u32) -> (Changes, Vec<(NodeId, u32)>) {
        let mut outages = Outages::new(TIMEOUT, Duration::ZERO);
        let mut changes = Vec::new();
        let time = |tick: u32| TIMEOUT * tick / TICKS_PER_SECOND;
        for tick in 0..=end * TICKS_PER_SECOND {
            let live = Some(Contact { heard: time(tick), instance: 0 });
            let mut members: BTreeMap<_, _> = (2..=nodes).map(|node| (node, live)).collect();
            let mut is_paused = false;
            for (second, event) in events {
                let start = second * TICKS_PER_SECOND;
                let Some(age) = tick.checked_sub(start) else { continue };
                let mut change = |node, to: &dyn Fn(Contact) -> Option<Contact>| {
                    members.entry(node).and_modify(|contact| *contact = contact.and_then(to));
                };
                match *event {
                    Silent(node, ticks) if age < ticks => {
                        change(node, &|it| Some(Contact { heard: time(start), ..it }));
                    }
                    Disconnected(node, ticks) | Restarted(node, ticks) if age < ticks => {
                        change(node, &|_| None);
                    }
                    Restarted(node, _) => {
                        change(node, &|it| Some(Contact { instance: it.instance + 1, ..it }));
                    }
                    Removed(node) => drop(members.remove(&node)),
                    Paused(ticks) => is_paused |= age < ticks,
                    Silent(..) | Disconnected(..) => {}
                }
            }
            if !is_paused {
                let members = members.iter().map(|(node, contact)| (NodeId(*node), *contact));
                let found = outages.observe(time(tick), members).into_iter();
                changes.extend(found.map(|(node, it)| (time(tick).as_secs(), node.0, it)));
            }
        }
        (changes, outages.flapping(TIMEOUT * end))
    }

    /// Returns `events` at each of `seconds`.
    fn at(seconds: &[u32], events: &[Event]) -> Vec<(u32, Event)> {
        seconds.iter().flat_map(|at| events.iter().map(|event| (*at, *event))).collect()
    }

    #[test]
    fn only_outages_that_are_the_fault_of_the_node_and_cost_an_election_count() {
        let cases: [(&str, u64, &[Event], &[u64]); 11] = [
            ("a freeze", 3, &[Silent(2, 30)], &[2]),
            ("a lost connection", 3, &[Disconnected(2, 30)], &[2]),
            ("a slow restart", 3, &[Restarted(2, 30)], &[2]),
            ("a fast restart", 3, &[Restarted(2, 2)], &[2]),
            ("all signs of one outage", 3, &[Silent(2, 50), Restarted(2, 20)], &[2]),
            ("a short silence", 3, &[Silent(2, 9)], &[]),
            ("a fast reconnect", 3, &[Disconnected(2, 2)], &[]),
            ("this core is cut off", 3, &[Disconnected(2, 30), Silent(3, 60)], &[]),
            ("this core is paused", 3, &[Paused(30), Silent(3, 50)], &[]),
            ("this core is in a minority", 5, &[Silent(2, 30), Silent(3, 30), Silent(4, 30)], &[]),
            ("this core is in the majority", 5, &[Silent(2, 30), Silent(3, 30)], &[2, 3]),
        ];
        for (name, nodes, events, blamed) in cases {
            let (changes, flapping) = run(nodes, &at(&[10, 20, 30], events), 40);
            let expected: Vec<_> = blamed.iter().map(|node| (NodeId(*node), 3)).collect();
            assert_eq!(flapping, expected, "{name}");
            assert_eq!(changes.len(), 2 * blamed.len(), "{name}: {changes:?}");
        }
    }

    #[test]
    fn the_back_off_begins_with_the_second_failure_and_doubles_up_to_a_limit() {
        let began = |second, uptime| (second, 2, BackOff::Began(TIMEOUT * uptime));
        let extended = |second| (second, 2, BackOff::Extended);
        let ended = |second| (second, 2, BackOff::Ended);
        // Each outage counts after one second, and ends after three.
        let fails = |seconds: &[u32]| at(seconds, &[Silent(2, 30)]);
        let cases = [
            ("one failure", fails(&[10]), vec![]),
            ("two", fails(&[10, 20]), vec![began(21, 20), ended(43)]),
            ("three", fails(&[10, 20, 30]), vec![began(21, 20), extended(31), ended(73)]),
            (
                "a failure after the back-off",
                fails(&[10, 20, 100]),
                vec![began(21, 20), ended(43), began(101, 40), ended(143)],
            ),
            ("just within the window", fails(&[10, 1210]), vec![began(1211, 20), ended(1233)]),
            ("outside the window", fails(&[10, 1220]), vec![]),
            (
                "downtime is no uptime",
                [fails(&[10]), at(&[20], &[Disconnected(2, 1000)])].concat(),
                vec![began(20, 20), ended(140)],
            ),
            (
                "a removed node",
                [fails(&[10, 20]), at(&[30], &[Removed(2)])].concat(),
                vec![began(21, 20), ended(30)],
            ),
        ];
        for (name, events, expected) in cases {
            assert_eq!(run(3, &events, 1240).0, expected, "{name}");
        }
        let often: Vec<u32> = (1..=40).map(|nth| 10 * nth).collect();
        assert_eq!(run(3, &fails(&often), 1100).0.last(), Some(&ended(403 + 640)));
    }

    #[test]
    fn a_node_is_flapping_from_its_third_failure_until_its_failures_are_forgotten() {
        let thrice = at(&[10, 20, 30], &[Silent(2, 30)]);
        let removed = [thrice.clone(), at(&[40], &[Removed(2)])].concat();
        let stays_down = [thrice.clone(), at(&[40], &[Disconnected(2, u32::MAX)])].concat();
        for (events, end, failures) in [
            (&thrice, 29, None),
            (&thrice, 31, Some(3)),
            (&thrice, 1232, Some(3)),
            (&thrice, 1233, None),
            (&removed, 41, None),
            (&stays_down, 50, Some(4)),
            (&stays_down, 1250, None),
        ] {
            let expected = Vec::from_iter(failures.map(|failures| (NodeId(2), failures)));
            assert_eq!(run(3, events, end).1, expected, "at {end}");
        }
    }
}
