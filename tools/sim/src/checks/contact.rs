//! Checks that only a candidate starts a term, and that a leader without a quorum steps down.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::{NodeId, ShardId, Term};
use coracle_raft::HardState;
use coracle_raft::membership::Configuration;

use super::members::decides;
use super::violation::{Checked, Invariant, Violation, fail};

/// Tracks contact between nodes, how long leaders have lacked a quorum, and the latest terms.
#[derive(Debug)]
pub struct Contact {
    /// The latest term of each shard.
    terms: BTreeMap<ShardId, Term>,
    election_timeout: Duration,
    /// Time of the last message received, by receiver, sender and shard.
    heard: BTreeMap<(NodeId, NodeId, ShardId), Duration>,
    /// Time of the last node heartbeat received, by receiver and sender. It covers the sender's
    /// quiescent replicas.
    heartbeats: BTreeMap<(NodeId, NodeId), Duration>,
    /// Time at which each leader was first seen without a majority.
    alone: BTreeMap<(NodeId, ShardId), Duration>,
    /// The last time at which each node resumed after a pause or got a late heartbeat.
    delayed: BTreeMap<NodeId, Duration>,
}

impl Contact {
    /// Creates a tracker with no recorded contact.
    #[must_use]
    pub fn new(election_timeout: Duration) -> Self {
        Self {
            terms: BTreeMap::new(),
            election_timeout,
            heard: BTreeMap::new(),
            heartbeats: BTreeMap::new(),
            alone: BTreeMap::new(),
            delayed: BTreeMap::new(),
        }
    }

    /// Records that `to` received a message from `from`.
    pub fn heard(&mut self, from: NodeId, to: NodeId, shard: ShardId, now: Duration) {
        self.heard.insert((to, from, shard), now);
    }

    /// Records that `to` received a node heartbeat from `from`.
    pub fn note_heartbeat(&mut self, from: NodeId, to: NodeId, now: Duration) {
        let last = self.heartbeats.insert((to, from), now).unwrap_or(now);
        if now - last > self.election_timeout * 2 / 3 {
            self.note_delay(to, now);
        }
    }

    /// Records that `node` has a reason to lengthen its timeouts.
    pub(crate) fn note_delay(&mut self, node: NodeId, now: Duration) {
        self.delayed.insert(node, now);
    }

    /// Records that a node started or resumed after a pause. Its leaders get a new grace period to
    /// notice that they have no quorum.
    pub fn resumed(&mut self, node: NodeId) {
        self.alone.retain(|(of, _), _| *of != node);
    }

    /// Checks a replica's term and vote after a turn.
    ///
    /// # Errors
    /// Fails if the replica is the first to reach its term but has not voted for itself.
    pub fn term(&mut self, node: NodeId, shard: ShardId, state: HardState) -> Checked {
        let latest = self.terms.entry(shard).or_default();
        if state.term <= *latest {
            return Ok(());
        }
        *latest = state.term;
        if state.vote == Some(node) {
            return Ok(());
        }
        let seen = format!("{:?}", state.vote);
        let violation = Violation::new(Invariant::TermOrigin, "its own vote", seen);
        fail(violation.on(node, shard).term(state.term))
    }

    /// Checks after a turn that a leader is in contact with a quorum of `configuration`.
    ///
    /// # Errors
    /// Fails if the replica leads but has had no contact with a majority for three election
    /// timeouts. The bound is wide because any received message counts, not only replies, and
    /// because clocks may run slow. It starts later after a delay.
    pub fn look(
        &mut self,
        (node, shard): (NodeId, ShardId),
        leads: bool,
        configuration: &Configuration,
        now: Duration,
    ) -> Checked {
        let is_heard = |from: NodeId| {
            let heartbeat = self.heartbeats.get(&(node, from));
            let last = self.heard.get(&(node, from, shard)).max(heartbeat);
            let heard = last.is_some_and(|last| now.saturating_sub(*last) <= self.election_timeout);
            from == node || heard
        };
        if !leads || decides(configuration, is_heard) {
            self.alone.remove(&(node, shard));
            return Ok(());
        }
        let since = *self.alone.entry((node, shard)).or_insert(now);
        let excused = self.delayed.get(&node).map(|at| *at + 4 * self.election_timeout);
        if now <= since.max(excused.unwrap_or_default()) + 2 * self.election_timeout {
            return Ok(());
        }
        let expected = "a leader without contact to a majority to step down";
        let seen =
            format!("it is still the leader {:?} later", now - since + self.election_timeout);
        fail(Violation::new(Invariant::CheckQuorum, expected, seen).on(node, shard))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_a_candidate_begins_a_term() {
        let mut contact = Contact::new(Duration::from_millis(100));
        let mut is_fine = |node, term, vote: Option<u64>| {
            let state =
                HardState { term: Term(term), vote: vote.map(NodeId), ..HardState::default() };
            contact.term(NodeId(node), ShardId(0), state).is_ok()
        };
        assert!(is_fine(1, 0, None) && is_fine(1, 1, Some(1)) && is_fine(2, 1, Some(1)));
        assert!(is_fine(3, 1, None) && !is_fine(2, 2, None) && !is_fine(2, 3, Some(1)));
    }

    #[test]
    fn a_leader_may_be_alone_for_a_while_only() {
        let (one, two, shard) = (NodeId(1), NodeId(2), ShardId(0));
        let mut contact = Contact::new(Duration::from_millis(100));
        let both = Configuration::of_voters([one, two]).unwrap();
        let look = |contact: &mut Contact, leads, ms| {
            contact.look((one, shard), leads, &both, Duration::from_millis(ms)).is_ok()
        };
        contact.heard(two, one, shard, Duration::from_millis(10));
        assert!(look(&mut contact, true, 110), "heard");
        assert!(look(&mut contact, true, 120) && look(&mut contact, true, 320), "in time");
        assert!(!look(&mut contact, true, 321), "too late");
        contact.resumed(one);
        assert!(look(&mut contact, true, 400), "it has just woken up");
        assert!(
            look(&mut contact, false, 900) && look(&mut contact, true, 1000),
            "a new leadership term"
        );
    }
}
