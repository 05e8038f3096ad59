//! [`Comparisons`]: compares the [digests](coracle_shard::machine::digests) of a core's replicas with those of their
//! peers.
//!
//! Each replica sends its digests to all members, so each node reaches its own verdict. A difference
//! is reported until a comparison of the whole states finds all members equal. It is stored, and
//! passed on to members that connect.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_raft::Role;
use coracle_raft::membership::NodeSet;
use coracle_shard::machine::digests::{self, Digest, Sample, Verification, odd_nodes};
use coracle_shard::machine::versions::Marker;
use smallvec::SmallVec;

use crate::core::cluster::differences::Differences;
use crate::core::cluster::peers::Peers;
use crate::core::replicas::ReplicaSet;
use crate::error::{AdminError, ProposeError};
use crate::intake::command::VerifyAnswer;
use crate::intake::metrics::MachineIssue;
use crate::limits::{SAMPLE_KEEP_TIME, SAMPLES_KEPT_MAX, VERIFICATIONS_MAX};
use crate::replica::Replica;
use crate::transport::wire::Topic;

type Key = (ShardId, LogIndex);

pub(crate) struct Comparisons {
    /// The sampled results that some members have not reported yet.
    samples: BTreeMap<Key, SmallVec<Report, 3>>,
    /// When each sample is dropped, oldest first.
    expiries: VecDeque<(Duration, Key)>,
    requests: BTreeMap<ShardId, Request>,
    differences: Differences,
    conclusions: Vec<(ShardId, Conclusion)>,
}

/// The result of a comparison of all members, for its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conclusion {
    /// All have had the same state at this index.
    Equal(LogIndex),
    /// This member must get the leader's state. Only a comparison without a caller ends so.
    Rebuild(NodeId),
}

/// A member's sample of one entry, as far as this node can compare it.
#[derive(Clone, Copy)]
struct Report {
    node: NodeId,
    outcome: Option<Digest>,
    result: Option<Digest>,
}

impl Report {
    /// Returns `None` if no part of `sample` can be compared.
    fn new(node: NodeId, sample: Sample, has_own_version: bool) -> Option<Self> {
        match sample {
            Sample::Result(_) if !has_own_version => None,
            Sample::Result(result) => Some(Self { node, outcome: None, result: Some(result) }),
            Sample::Outcome { outcome, result } => Some(Self {
                node,
                outcome: Some(Digest::from(u64::from(outcome))),
                result: has_own_version.then_some(Digest::from(u64::from(result))),
            }),
        }
    }

    /// Returns the nodes whose outcomes differ, or else those whose results do.
    fn odd_among(all: &[Self]) -> Vec<NodeId> {
        let odd = odd_nodes(all.iter().filter_map(|report| Some((report.node, report.outcome?))));
        if !odd.is_empty() {
            return odd;
        }
        odd_nodes(all.iter().filter_map(|report| Some((report.node, report.result?))))
    }
}

/// A comparison that waits for the digests of whole states.
struct Request {
    index: LogIndex,
    deadline: Duration,
    members: NodeSet,
    /// `None` for a member that has replied, but cannot be compared.
    digests: BTreeMap<NodeId, Option<Digest>>,
    /// `None` if no caller has asked for it.
    answer: Option<VerifyAnswer>,
}

impl Comparisons {
    pub(crate) fn new(differences: Differences) -> Self {
        let (samples, expiries, requests) = Default::default();
        Self { samples, expiries, requests, differences, conclusions: Vec::new() }
    }

    /// Sends the digests that a replica's machine has produced to all members, including this one.
    /// Returns true if one covers the whole state, which means that a caller is waiting.
    pub(crate) fn publish<E: Env>(
        &mut self,
        replica: &Replica,
        peers: &Peers<E>,
        now: Duration,
    ) -> bool {
        let (own, machine) = (replica.raft.config().id, replica.machine());
        let (samples, state) = machine.take_digests();
        let samples = samples.into_iter().map(|(index, sample)| Topic::Sample(index, sample));
        for topic in samples.chain(state.map(|(index, digest)| Topic::State(index, digest))) {
            peers.broadcast_note(replica, topic);
            self.receive(replica, (own, machine.supported_version()), topic, now);
        }
        state.is_some()
    }

    /// Handles a note from the node `from`, whose program has `version`.
    pub(crate) fn receive(
        &mut self,
        replica: &Replica,
        (from, version): (NodeId, u32),
        topic: Topic,
        now: Duration,
    ) {
        let shard = replica.id;
        let is_comparable = version == replica.machine().supported_version();
        match topic {
            Topic::Sample(index, sample) => {
                let Some(report) = Report::new(from, sample, is_comparable) else { return };
                let members = replica.raft.configuration();
                let count = members.incoming().len() + members.learners().len();
                self.add_sample((shard, index), report, count, now);
            }
            Topic::State(index, digest) => {
                if let Some(request) = self.requests.get_mut(&shard).filter(|it| it.index == index)
                {
                    request.digests.insert(from, digest.filter(|_| is_comparable));
                }
            }
            Topic::Odd(index, node) if replica.raft.configuration().is_member(node) => {
                let (first, mut odd) =
                    self.differences.get(shard).cloned().unwrap_or((index, Vec::new()));
                if let (true, Err(at)) = (first == index, odd.binary_search(&node)) {
                    odd.insert(at, node);
                    self.differences.set(shard, Some((index, odd)));
                }
            }
            Topic::Verified(index) => self.clear((shard, index)),
            _ => {}
        }
    }

    /// Sends the known differences to a node that has connected, and may have restarted.
    pub(crate) fn remind<E: Env>(
        &mut self,
        to: NodeId,
        replicas: &ReplicaSet<E>,
        peers: &Peers<E>,
    ) {
        self.prune(replicas);
        for (shard, (index, odd)) in self.differences.iter() {
            if let Some(slot) = replicas.slot_of(*shard) {
                odd.iter().for_each(|node| {
                    peers.send_note(to, &replicas[slot], Topic::Odd(*index, *node))
                });
            }
        }
    }

    fn add_sample(&mut self, key: Key, sample: Report, members: usize, now: Duration) {
        let mut entry = match self.samples.entry(key) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(_) if members < 2 => return,
            Entry::Vacant(entry) => {
                entry.insert(SmallVec::inline([sample]));
                self.expiries.push_back((now + SAMPLE_KEEP_TIME, key));
                return self.expire(now);
            }
        };
        let all = entry.get_mut();
        all.retain(|earlier| earlier.node != sample.node);
        all.push(sample);
        let odd = Report::odd_among(all);
        if all.len() >= members {
            entry.remove();
        }
        // The first difference is closest to the cause. Further digests may show who is odd.
        let is_better = |odd: &Vec<_>| {
            let known = self.differences.get(key.0);
            known.is_none_or(|(index, known)| *index == key.1 || odd.len() == 1 && known.len() > 1)
        };
        if !odd.is_empty() && is_better(&odd) {
            self.report(key, odd);
        }
    }

    fn expire(&mut self, now: Duration) {
        while let Some(&(time, key)) = self.expiries.front()
            && (time <= now || self.expiries.len() > SAMPLES_KEPT_MAX)
        {
            self.expiries.pop_front();
            self.samples.remove(&key);
        }
    }

    fn report(&mut self, (shard, index): Key, odd: Vec<NodeId>) {
        if self.differences.get(shard).is_none() {
            coracle_wal::log_error!(
                %shard, %index,
                "the replicas of this shard differ, because its state machine is not deterministic \
                 or a change does not wait for a new version; run `coraclectl verify`"
            );
        }
        self.differences.set(shard, Some((index, odd)));
    }

    fn clear(&mut self, (shard, verified): Key) {
        if self.differences.get(shard).is_some_and(|(index, _)| *index < verified) {
            self.differences.set(shard, None);
        }
    }

    /// Asks all members of a shard that `replica` leads for a digest of their state.
    pub(crate) fn verify(
        &mut self,
        replica: &mut Replica,
        deadline: Duration,
        answer: VerifyAnswer,
    ) {
        // A caller's comparison takes the place of one without a caller.
        let has_caller = self.requests.get(&replica.id).is_some_and(|it| it.answer.is_some());
        let is_busy = self.requests.len() >= VERIFICATIONS_MAX || has_caller;
        let appended = if is_busy {
            Err(AdminError::Overloaded("other comparisons of replicas are running"))
        } else {
            replica.append_marker(Marker::Verify).map_err(AdminError::of_comparison)
        };
        match appended {
            Ok(index) => {
                self.requests
                    .insert(replica.id, Request::new(replica, index, deadline, Some(answer)));
            }
            Err(error) => drop(answer.send(Err(error))),
        }
    }

    /// Returns true if no whole states are being compared.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns the shards whose replicas are known to differ.
    pub(crate) fn differing(&self) -> impl Iterator<Item = ShardId> {
        self.differences.iter().map(|(shard, _)| *shard)
    }

    /// Returns true if `replica` logs outcomes, and is known to have another state than the most common one,
    /// and should give way to that.
    #[inline]
    pub(crate) fn is_outvoted(&self, replica: &Replica) -> bool {
        let Some((_, odd)) = self.differences.get(replica.id) else { return false };
        let has_common_state =
            replica.raft.configuration().members().iter().any(|node| !odd.contains(&node));
        has_common_state
            && odd.contains(&replica.raft.config().id)
            && replica.logs_outcomes()
            && !replica.has_only_sound_state()
    }

    pub(crate) fn take_conclusions(&mut self) -> Vec<(ShardId, Conclusion)> {
        std::mem::take(&mut self.conclusions)
    }

    /// Like [`Self::verify`], without a caller. A difference shows in the issues.
    pub(crate) fn verify_unasked(
        &mut self,
        replica: &mut Replica,
        deadline: Duration,
    ) -> Result<(), ProposeError> {
        let index = replica.append_marker(Marker::Verify)?;
        self.requests.insert(replica.id, Request::new(replica, index, deadline, None));
        Ok(())
    }

    /// Drops old samples, and answers the callers that have nothing more to wait for.
    pub(crate) fn advance<E: Env>(
        &mut self,
        own: NodeId,
        replicas: &ReplicaSet<E>,
        peers: &Peers<E>,
        now: Duration,
    ) {
        self.expire(now);
        if self.samples.is_empty() {
            self.expiries = VecDeque::new();
        }
        let is_finished = |shard: &ShardId, request: &mut Request| {
            let is_led_here = || {
                replicas
                    .slot_of(*shard)
                    .is_some_and(|slot| replicas[slot].raft.role() == Role::Leader)
            };
            let is_awaited =
                |node| !request.digests.contains_key(&node) && (node == own || peers.reaches(node));
            now >= request.deadline
                || request.answer.as_ref().map_or_else(|| !is_led_here(), VerifyAnswer::is_canceled)
                || !request.members.iter().any(is_awaited)
        };
        for (shard, request) in self.requests.extract_if(.., is_finished).collect::<Vec<_>>() {
            let works = replicas.slot_of(shard).map(|slot| &replicas[slot]).is_none_or(|replica| {
                replica.has_state() && replica.worker().is_none_or(|it| !it.has_failed_digest.get())
            });
            if works && request.digests.get(&own) == Some(&None) {
                request.finish(Err(AdminError::NoDigest(shard)));
                continue;
            }
            let (result, key) = (request.result(shard), (shard, request.index));
            if !result.odd.is_empty() {
                self.report(key, result.odd.clone());
                if let Some(slot) = replicas.slot_of(shard) {
                    let notes = result.odd.iter().map(|node| Topic::Odd(request.index, *node));
                    notes.for_each(|note| peers.broadcast_note(&replicas[slot], note));
                    if let Some(node) = request.next_to_rebuild(own, &result)
                        && !self.is_outvoted(&replicas[slot])
                    {
                        self.conclusions.push((shard, Conclusion::Rebuild(node)));
                    }
                }
            } else if let Some(slot) = replicas.slot_of(shard).filter(|_| result.is_consistent()) {
                self.clear(key);
                self.conclusions.push((shard, Conclusion::Equal(request.index)));
                peers.broadcast_note(&replicas[slot], Topic::Verified(request.index));
            }
            request.finish(Ok(result));
        }
    }

    fn prune<E: Env>(&mut self, replicas: &ReplicaSet<E>) {
        self.differences.prune(|shard| {
            let raft = replicas.slot_of(shard).map(|slot| &replicas[slot].raft);
            raft.is_some_and(|raft| raft.configuration().is_member(raft.config().id))
        });
    }

    /// Returns the differences, and forgets those of shards that have left this node.
    pub(crate) fn issues<E: Env>(
        &mut self,
        replicas: &ReplicaSet<E>,
    ) -> impl Iterator<Item = MachineIssue> + use<'_, E> {
        self.prune(replicas);
        self.differences.iter().map(|(&shard, (index, odd))| MachineIssue::Diverged {
            shard,
            index: *index,
            odd: odd.clone(),
        })
    }
}

impl Request {
    fn new(
        replica: &Replica,
        index: LogIndex,
        deadline: Duration,
        answer: Option<VerifyAnswer>,
    ) -> Self {
        let members = replica.raft.configuration().members();
        Self { index, deadline, members, digests: BTreeMap::new(), answer }
    }

    fn finish(self, result: Result<Verification, AdminError>) {
        if let Some(answer) = self.answer {
            let _ = answer.send(result);
        }
    }

    /// Returns a member that needs the state of the leader `own`. A missing one might decide who is odd.
    fn next_to_rebuild(&self, own: NodeId, result: &Verification) -> Option<NodeId> {
        if self.answer.is_some() || !result.missing.is_empty() {
            return None;
        }
        self.members.iter().find(|node| self.digests.get(node) != self.digests.get(&own))
    }

    fn result(&self, shard: ShardId) -> Verification {
        let digests = self.digests.iter().filter_map(|(node, digest)| Some((*node, (*digest)?)));
        let odd = odd_nodes(digests);
        let others = self.members.iter().filter(|node| !odd.contains(node));
        let (equal, missing) =
            others.partition(|node| matches!(self.digests.get(node), Some(Some(_))));
        digests::verification(shard, self.index, [equal, odd, missing])
    }
}
