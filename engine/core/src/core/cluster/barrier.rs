//! [`Barrier`]: keeps all shards at their versions until the whole cluster has rehearsed.
//!
//! One switch ends the way back for the whole program. A core that leads a shard whose program is
//! ahead therefore *polls* all nodes. It asks one core of each, which collects the
//! [stages](super::stages) of its node. Only the replies of one poll count together, and
//! nothing is stored, so restarts, moves and nodes that go back need no bookkeeping.
//!
//! | a poll finds | a shard with data | an unused shard |
//! |---|---|---|
//! | that its kind's version is *final* | switches | switches |
//! | no old program, and no data that has yet to switch | | switches, even if a node is silent |
//! | a silent node, an old program, two builds of a version, or a replica that has not passed | waits | waits |
//! | that all have passed | waits, while the next polls have changed shards repeat their trial | waits |
//! | that those trials have passed | switches | switches |
//!
//! A version is final once a shard has switched to it or taken a step towards it. So are then the
//! versions of other kinds that the barrier has opened for together with it. If all nodes restart
//! before a shard of such a kind has switched, that kind passes the barrier again.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::task::race::within;
use coracle_base::{NodeId, Permits, ShardId, join_all};

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::event_queue::{Event, EventQueue};
use crate::intake::mailbox::RemoteCore;
use crate::intake::metrics::UpgradeWait;
use crate::limits::BARRIER_POLLS_MAX;
use crate::transport::connection::PeerConnection;
use crate::transport::wire::{Note, Stage, Stages, Topic};

/// A [kind](super::stages::kind_id), and one of its versions.
pub(crate) type KindVersion = (u64, u32);

#[derive(Default)]
pub(crate) struct Barrier {
    finals: BTreeSet<KindVersion>,
    /// The versions that had passed when the barrier was last about to open.
    passed: BTreeSet<KindVersion>,
    poll: Option<Poll>,
    polls: u32,
    next_poll_at: Duration,
    /// The result of the last poll, and when it is too old.
    verdict: Option<(Verdict, Duration)>,
    wanted_until: Duration,
    /// Until then, a shard here waits for nothing but the barrier.
    awaited_until: Duration,
    answers: Permits<BARRIER_POLLS_MAX>,
}

struct Poll {
    id: u32,
    repeats_trials: bool,
    ends: Duration,
    /// The nodes that were asked, with the facts that have arrived so far.
    awaited: BTreeMap<NodeId, Stages>,
    /// `None` for a node that has not replied.
    replies: BTreeMap<NodeId, Option<Stages>>,
}

/// The result of a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) wait: Option<UpgradeWait>,
    pub(crate) is_open: bool,
    /// Whether there is an old program to go back to.
    pub(crate) is_rollout: bool,
}

impl Verdict {
    /// Returns true if the barrier waits for more than rehearsals.
    pub(crate) fn is_blocked(self) -> bool {
        !matches!(self.wait, None | Some(UpgradeWait::Rehearsal(..)))
    }
}

impl Barrier {
    pub(crate) fn is_final(&self, version: KindVersion) -> bool {
        self.finals.contains(&version)
    }

    pub(crate) fn note_final(&mut self, version: KindVersion) {
        if self.finals.insert(version) && self.passed.contains(&version) {
            self.finals.append(&mut self.passed);
        }
    }

    /// Adds the final versions to the facts of this core.
    pub(crate) fn add_finals(&self, facts: &mut Stages) {
        let fact = |&(kind, version)| ((kind, version, Stage::Final), ShardId(0));
        facts.extend(self.finals.iter().map(fact));
    }

    pub(crate) fn verdict(&self, now: Duration) -> Option<Verdict> {
        self.verdict.filter(|(_, until)| now < *until).map(|(verdict, _)| verdict)
    }

    /// Keeps the polls going, for a shard that may be ready in all other respects.
    pub(crate) fn want(&mut self, is_ready: bool, until: Duration) {
        self.wanted_until = until;
        if is_ready {
            self.awaited_until = until;
        }
    }

    /// Ends a poll that is complete or overdue, and starts one that is due. Returns true if there is a
    /// new verdict that may let shards switch.
    pub(crate) fn advance<E: Env>(
        &mut self,
        env: &E,
        config: &CoreConfig,
        peers: &Peers<E>,
        events: &Rc<EventQueue>,
    ) -> bool {
        let now = env.now();
        let is_gone = |node: &NodeId| *node != config.node && !peers.reaches(*node);
        let ended = self.poll.take_if(|it| now >= it.ends || it.awaited.keys().all(is_gone));
        if let Some(poll) = &ended {
            let mut verdict = self.judge(&poll.replies, poll.repeats_trials);
            verdict.is_rollout |= poll.awaited.contains_key(&config.node);
            self.verdict = Some((verdict, now.min(poll.ends) + config.election_timeout));
            self.next_poll_at = match verdict.wait {
                None if !poll.repeats_trials && now < self.awaited_until => now,
                _ if verdict.is_blocked() => now + config.election_timeout / 4,
                _ => now + config.heartbeat_interval / 4,
            };
        }
        if self.poll.is_none() && (self.next_poll_at..self.wanted_until).contains(&now) {
            self.begin_poll(env, config, peers, events);
        }
        ended.and(self.verdict(now)).is_some_and(|it| it.is_open || !it.is_rollout)
    }

    fn begin_poll<E: Env>(
        &mut self,
        env: &E,
        config: &CoreConfig,
        peers: &Peers<E>,
        events: &Rc<EventQueue>,
    ) {
        let now = env.now();
        self.polls = self.polls.wrapping_add(1);
        let id = self.polls;
        let has_passed = self.verdict(now).is_some_and(|it| it.wait.is_none());
        let repeats_trials = has_passed && now < self.awaited_until;
        let topic = Topic::BarrierQuery { poll: id, repeats_trials };
        let mut awaited = BTreeMap::from([(config.node, Stages::new())]);
        for connection in peers.connections() {
            if peers.is_responsive(connection.peer)
                && awaited.insert(connection.peer.node, Stages::new()).is_none()
            {
                connection.send_note(Note { shard: ShardId(0), version: 0, topic });
                connection.flush_notes();
            }
        }
        let done = events.report(Event::NodeStages);
        self.collect(env, config, repeats_trials, move |facts| done.send((id, facts)));
        let replies = peers.cluster.view.borrow().members.iter().map(|it| (it.id, None)).collect();
        let ends = now + config.election_timeout;
        self.poll = Some(Poll { id, repeats_trials, ends, awaited, replies });
    }

    /// Passes the facts of this node to `then`, unless one of its cores does not answer.
    fn collect(
        &self,
        env: &impl Env,
        config: &CoreConfig,
        repeats_trials: bool,
        then: impl FnOnce(Stages) + 'static,
    ) {
        let Some(permit) = self.answers.try_take() else { return };
        let cores: Vec<_> = config.mailboxes.iter().cloned().map(RemoteCore::new).collect();
        let (clock, timeout) = (env.clone(), config.election_timeout);
        env.spawn(async move {
            let _permit = permit;
            let all = join_all(cores.iter().map(|core| core.stages(repeats_trials)));
            let all = within(&clock, timeout, all).await;
            if let Some(all) = all.and_then(Option::<Vec<_>>::from_iter) {
                then(all.into_iter().flatten().collect());
            }
        });
    }

    /// Handles a peer's note. Returns false if it is about one shard, and so not for the barrier.
    pub(crate) fn on_note(
        &mut self,
        env: &impl Env,
        config: &CoreConfig,
        connection: &Rc<PeerConnection>,
        note: Note,
    ) -> bool {
        let from = connection.peer.node;
        match note.topic {
            Topic::BarrierQuery { poll, repeats_trials } => {
                let connection = connection.clone();
                self.collect(env, config, repeats_trials, move |it| reply(&connection, poll, it));
            }
            Topic::BarrierFact { poll: id, count, kind, stage } => {
                let poll = self.poll.as_mut().filter(|poll| poll.id == id);
                if let Some(facts) = poll.and_then(|poll| poll.awaited.get_mut(&from)) {
                    facts.insert((kind, note.version, stage), note.shard);
                    if facts.len() >= count.into() {
                        let facts = std::mem::take(facts);
                        self.on_reply(from, (id, facts));
                    }
                }
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn on_reply(&mut self, from: NodeId, (id, facts): (u32, Stages)) {
        if let Some(poll) = self.poll.as_mut().filter(|poll| poll.id == id) {
            poll.awaited.remove(&from);
            poll.replies.insert(from, Some(facts));
        }
    }

    fn judge(
        &mut self,
        replies: &BTreeMap<NodeId, Option<Stages>>,
        repeats_trials: bool,
    ) -> Verdict {
        let facts = replies.iter().flat_map(|(&node, facts)| {
            facts
                .iter()
                .flatten()
                .map(move |(&(kind, version, stage), &shard)| (node, (kind, version), stage, shard))
        });
        // A node's versions of a kind are in ascending order, so its highest one stays.
        let mut declared = BTreeMap::<u64, BTreeMap<NodeId, u32>>::new();
        let (mut builds, mut odd_build) = (BTreeMap::new(), None);
        for (node, (kind, version), stage, _) in facts.clone() {
            match stage {
                Stage::Built => {
                    let (first, fingerprint) = *builds.entry(kind).or_insert((node, version));
                    if first != node && fingerprint != version {
                        odd_build.get_or_insert(UpgradeWait::OtherBuild(first, node));
                    }
                }
                Stage::Final => self.note_final((kind, version)),
                Stage::Declared => _ = declared.entry(kind).or_default().insert(node, version),
                _ => {}
            }
        }
        let oldest = declared.values().filter_map(|versions| {
            let newest = versions.values().max()?;
            versions.iter().find(|(_, version)| *version < newest)
        });
        let mut waits = BTreeSet::from_iter(oldest.map(|(node, _)| UpgradeWait::OldProgram(*node)));
        waits.extend(odd_build);
        let (mut is_rollout, mut is_stale, mut rising) =
            (!waits.is_empty(), false, BTreeSet::new());
        waits.extend(
            replies.iter().filter(|it| it.1.is_none()).map(|it| UpgradeWait::Silent(*it.0)),
        );
        for (node, version, stage, shard) in facts.clone() {
            match stage {
                Stage::Declared | Stage::Final | Stage::Built => continue,
                // The new program may be the cause, even if this kind's version does not rise.
                Stage::Unusable => _ = waits.insert(UpgradeWait::Unusable(node, shard)),
                _ if self.is_final(version) => {}
                Stage::Unused | Stage::Passed => {}
                Stage::Stale => is_stale = true,
                Stage::Rehearsing => _ = waits.insert(UpgradeWait::Rehearsal(node, shard)),
                Stage::Failed => _ = waits.insert(UpgradeWait::Failed(node, shard)),
            }
            if version.1 > 0 && !self.is_final(version) {
                rising.insert(version);
                is_rollout |= stage != Stage::Unused;
            }
        }
        // A replica that did not open may have data at an older version.
        let mut unusable = facts.filter(|(_, _, stage, _)| *stage == Stage::Unusable);
        is_rollout |= unusable.any(|(_, (kind, _), ..)| rising.iter().any(|it| it.0 == kind));
        if waits.is_empty() {
            self.passed = rising;
        }
        let is_open = waits.is_empty() && repeats_trials && !is_stale;
        Verdict { wait: waits.first().copied(), is_open, is_rollout }
    }
}

fn reply(connection: &PeerConnection, poll: u32, mut facts: Stages) {
    // A node without replicas must still send a note.
    facts.insert((0, 0, Stage::Declared), ShardId(0));
    let Ok(count) = facts.len().try_into() else { return };
    for ((kind, version, stage), shard) in facts {
        let topic = Topic::BarrierFact { poll, count, kind, stage };
        connection.send_note(Note { shard, version, topic });
    }
    connection.flush_notes();
}

#[cfg(test)]
mod tests {
    use super::Stage::{
        Built, Declared, Failed, Final, Passed, Rehearsing, Stale, Unusable, Unused,
    };
    use super::*;

    const BANK: u64 = 1;
    const SHOP: u64 = 2;
    const BUILD: u64 = 3;
    const OTHER: NodeId = NodeId(2);
    const SHARD: ShardId = ShardId(7);

    /// Judges a node with an unused bank at version 2, and another with these facts.
    fn judge(barrier: &mut Barrier, other: Option<&[(u64, u32, Stage)]>, repeats: bool) -> Verdict {
        let facts = |all: &[_]| all.iter().map(|fact| (*fact, SHARD)).collect();
        let own = facts(&[(BANK, 2, Declared), (BANK, 2, Unused), (BUILD, 7, Built)]);
        barrier.judge(&[(NodeId(1), Some(own)), (OTHER, other.map(facts))].into(), repeats)
    }

    #[test]
    fn every_node_and_every_kind_can_hold_up_the_first_switch() {
        let cases: [(Option<&[_]>, _, _); 12] = [
            (Some(&[(BUILD, 7, Built)]), None, false),
            (Some(&[(BUILD, 8, Built)]), Some(UpgradeWait::OtherBuild(NodeId(1), OTHER)), true),
            (Some(&[]), None, false),
            (None, Some(UpgradeWait::Silent(OTHER)), false),
            (Some(&[(BANK, 1, Declared)]), Some(UpgradeWait::OldProgram(OTHER)), true),
            (Some(&[(BANK, 1, Declared), (BANK, 2, Declared)]), None, false),
            (Some(&[(SHOP, 5, Passed)]), None, true),
            (Some(&[(SHOP, 5, Rehearsing)]), Some(UpgradeWait::Rehearsal(OTHER, SHARD)), true),
            (
                Some(&[(SHOP, 4, Final), (SHOP, 5, Failed)]),
                Some(UpgradeWait::Failed(OTHER, SHARD)),
                true,
            ),
            (Some(&[(SHOP, 5, Final), (SHOP, 5, Failed)]), None, false),
            (Some(&[(SHOP, 0, Unusable)]), Some(UpgradeWait::Unusable(OTHER, SHARD)), false),
            (Some(&[(BANK, 0, Unusable)]), Some(UpgradeWait::Unusable(OTHER, SHARD)), true),
        ];
        for (other, wait, is_rollout) in cases {
            let expected = Verdict { wait, is_open: wait.is_none(), is_rollout };
            assert_eq!(judge(&mut Barrier::default(), other, true), expected, "{other:?}");
        }
    }

    #[test]
    fn the_barrier_opens_only_after_the_repeated_trials() {
        let barrier = &mut Barrier::default();
        let polls = [(Passed, false), (Stale, true), (Passed, true)];
        let opens =
            polls.map(|(it, repeats)| judge(barrier, Some(&[(SHOP, 5, it)]), repeats).is_open);
        assert_eq!(opens, [false, false, true]);
    }

    #[test]
    fn a_switch_releases_the_kinds_that_passed_with_it() {
        for (stage, is_released) in [(Passed, true), (Failed, false)] {
            let barrier = &mut Barrier::default();
            judge(barrier, Some(&[(SHOP, 5, stage)]), true);
            barrier.note_final((SHOP, 4));
            assert!(!barrier.is_final((SHOP, 5)));
            judge(barrier, Some(&[(BANK, 2, Final)]), false);
            assert_eq!(barrier.is_final((SHOP, 5)), is_released);
        }
    }
}
