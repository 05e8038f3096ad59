//! Checks that a shard recovers once faults end, under one fair schedule.

use rustc_hash::FxHashSet;

use crate::NodeId;
use crate::cluster::{Cluster, Fate, Runner};
use crate::node::{Input, Node};
use crate::quorum::has_quorum;
use crate::shared::fingerprint;
use crate::violation::{Kind, Violation};

const ROUNDS_MAX: u64 = 30;
const ROUNDS_PER_TIMEOUT: u64 = 5;

/// The fingerprints of the clusters that have passed the check, with or without an excuse.
#[derive(Default)]
pub struct Progress(FxHashSet<u64>);

impl Progress {
    /// Runs `cluster` until all members can vote and have committed a new proposal.
    pub fn check(&mut self, mut cluster: Cluster, runner: &mut Runner) -> Result<(), Violation> {
        let (mut visited, mut proposal) = (Vec::new(), None);
        let is_excused = has_lost_quorum(&cluster) && !can_roll_back(&cluster);
        for round in 1..=ROUNDS_MAX {
            let (key, leader) = (fingerprint(&(&cluster, is_excused)), settled_leader(&cluster));
            let is_committed = proposal.is_some_and(|at| cluster.history.commit_index() >= at);
            if self.0.contains(&key) || leader.is_some() && is_committed {
                self.0.extend(visited);
                return Ok(());
            }
            if proposal.is_none() {
                visited.push(key);
            }
            if let Some(leader) = leader {
                proposal = Some(cluster.history.commit_index() + 1);
                cluster.run((leader, Input::Propose), &|_| Fate::Arrive, runner)?;
            }
            run_timers(&mut cluster, round, runner)?;
        }
        if !(is_excused && has_lost_quorum(&cluster)) {
            let what = "the shard makes no progress after the faults have ended";
            return Err(Kind::NoProgress.because(what));
        }
        self.0.extend(visited);
        Ok(())
    }
}

/// Lets all leaders send heartbeats. If there is none, the nodes time out in turn.
fn run_timers(cluster: &mut Cluster, round: u64, runner: &mut Runner) -> Result<(), Violation> {
    let count = cluster.nodes.len() as u64;
    if !cluster.nodes.iter().any(|node| node.leads()) {
        return cluster.run((NodeId(round % count + 1), Input::Timeout), &|_| Fate::Arrive, runner);
    }
    for id in (1..=count).map(NodeId) {
        if cluster.node(id).leads() {
            let input = match round % ROUNDS_PER_TIMEOUT {
                0 => Input::ExpireContact,
                _ => Input::Heartbeat,
            };
            cluster.run((id, input), &|_| Fate::Arrive, runner)?;
        }
    }
    Ok(())
}

/// Returns a leader whose members can all vote, and have committed its whole log.
fn settled_leader(cluster: &Cluster) -> Option<NodeId> {
    let leader =
        cluster.nodes.iter().filter(|node| node.leads()).max_by_key(|it| it.raft.term())?;
    let follows = |node: &Node| node.may_vote() && node.raft.commit() == leader.raft.last_index();
    let members = leader.raft.configuration().members();
    members.iter().all(|id| follows(cluster.node(id))).then(|| leader.id())
}

/// Returns true if a lost disk has left the most recent log without a majority that has its data.
/// Coracle promises no progress then.
fn has_lost_quorum(cluster: &Cluster) -> bool {
    let newest = cluster.nodes.iter().max_by_key(|node| node.last()).map(|node| &node.raft);
    newest.is_some_and(|it| !has_quorum(it.configuration(), |id| !cluster.lacks_data(id)))
}

/// Returns true if the leader of the newest term has an uncommitted change of its own, and a
/// majority of the previous configuration has its data.
fn can_roll_back(cluster: &Cluster) -> bool {
    let term = cluster.nodes.iter().map(|node| node.raft.term()).max();
    cluster.nodes.iter().filter(|node| node.leads()).any(|leader| {
        let log = leader.raft.log();
        let change = log.configuration_index();
        change > log.committed()
            && log.term_at(change) == term
            && has_quorum(log.configuration_at(change.prev()), |id| !cluster.lacks_data(id))
    })
}
