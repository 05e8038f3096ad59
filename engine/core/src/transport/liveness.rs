//! Tracks which peer cores are alive, and whether they agree with this core on which shards are
//! quiescent.
//!
//! In each heartbeat interval, a core sends one [`NodeHeartbeat`] to each connected peer core. It
//! replaces the heartbeats of all quiescent shards that the two share. One [`FailureDetector`] per
//! connection detects when messages stop arriving.
//!
//! The heartbeat carries a digest of the peer's replicas that this core's leaders consider
//! quiescent. The peer compares it with its actual quiescent replicas. The two can differ while
//! messages are in flight. If they differ in the same way in [`DIGEST_MISMATCHES_MAX`] consecutive
//! heartbeats, a message was lost or the two sides disagree about a replica's state, and the peer
//! is marked as *doubted*. Shards that keep waking can hide such a difference, so any difference
//! counts after a time that grows with the number of quiescent shards.
//!
//! After this process is paused, its peers appear to have been silent. The detectors therefore
//! restart their timers if a tick is late by more than half an election timeout. Late ticks and
//! heartbeats also lengthen the timeouts of elections (`lateness.rs`).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::{ShardId, Term};
use coracle_shard::memory::Headroom;
use coracle_wal::sometimes;

use crate::limits::{DIGEST_MISMATCHES_MAX, DIGEST_SHARDS_PER_MISMATCH};
use crate::transport::connection::{PeerConnection, PeerCore};
use crate::transport::detector::FailureDetector;
use crate::transport::lateness::{Lateness, majority_grace};
use crate::transport::wire::{NodeHeartbeat, Reserves};

/// The connections of a core.
pub(crate) type Connections = BTreeMap<PeerCore, Rc<PeerConnection>>;

/// Tracks the liveness of peer cores and the replicas that they consider quiescent.
#[derive(Debug)]
pub(crate) struct Liveness {
    watches: BTreeMap<PeerCore, Watch>,
    digests: BTreeMap<PeerCore, Digests>,
    /// When the next heartbeats are due.
    heartbeat_due: Duration,
    /// Whether this core's log is low on space.
    lacks_space: bool,
    /// The headroom under this node's memory limit, if it has one.
    memory_room: Option<u64>,
    /// The disk space and memory that only timers and messages may use.
    reserves: Reserves,
    /// The memory headroom that this core reported in its latest heartbeats.
    memory_room_sent: Option<u64>,
    looked_at: Duration,
    /// The delays of this core's ticks.
    lateness: Lateness,
}

/// The liveness state of one connection.
#[derive(Debug)]
struct Watch {
    detector: Box<dyn FailureDetector>,
    suspected: bool,
    mismatches: Mismatches,
    /// When the last heartbeat arrived, and the delays of the recent ones.
    last_heartbeat: Option<Duration>,
    lateness: Lateness,
}

/// The consecutive heartbeats in which a peer's digest of quiescent replicas differed from this
/// core's.
#[derive(Debug, Default)]
struct Mismatches {
    count: u32,
    /// The hash of the replicas that only one side had in the last of them.
    difference: u64,
    /// How many of the last ones had that difference.
    repeats: u32,
}

impl Mismatches {
    /// Compares two digests. Returns true if the peer is to be doubted.
    fn compare(&mut self, ours: NodeHeartbeat, theirs: NodeHeartbeat) -> bool {
        let difference = ours.hash ^ theirs.hash;
        let repeats = if difference == self.difference { self.repeats + 1 } else { 1 };
        *self = Self { count: self.count + 1, difference, repeats };
        let is_equal = difference == 0 && ours.count == theirs.count;
        let count_max = DIGEST_MISMATCHES_MAX + ours.count / DIGEST_SHARDS_PER_MISMATCH;
        let is_doubted = !is_equal && (repeats >= DIGEST_MISMATCHES_MAX || self.count >= count_max);
        if is_equal || is_doubted {
            *self = Self::default();
        }
        is_doubted
    }
}

/// Digests of the quiescent replicas shared between this core and a peer core.
#[derive(Clone, Copy, Debug, Default)]
struct Digests {
    /// The peer's quiescent replicas whose leaders are on this core.
    there: NodeHeartbeat,
    /// This core's quiescent replicas whose leaders are on the peer.
    here: NodeHeartbeat,
}

impl Digests {
    fn side(&mut self, leads: bool) -> &mut NodeHeartbeat {
        if leads { &mut self.there } else { &mut self.here }
    }
}

/// The peers that a liveness check found to be silent or out of sync with this core.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// Newly suspected peers, and the time of their last message.
    pub(crate) suspected: Vec<(PeerCore, Duration)>,
    /// Peers that disagree with this core on which replicas are quiescent.
    pub(crate) doubted: Vec<PeerCore>,
}

/// A shard's contribution to the digests of quiescent replicas. For a leader, it lists the peer
/// cores of its quiescent followers. For a quiescent follower, it lists the core of its leader.
#[derive(Debug, Default)]
pub(crate) struct Sleepers {
    term: Term,
    leads: bool,
    with: Box<[PeerCore]>,
}

impl Sleepers {
    /// Creates the record of a replica that is quiescent in `term` together with the peer cores
    /// `with`. `leads` says whether the replica is the leader.
    pub(crate) fn new(term: Term, leads: bool, with: impl Iterator<Item = PeerCore>) -> Self {
        Self { term, leads, with: with.collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.with.is_empty()
    }

    /// Returns `true` if `self` is equivalent to a value created from these arguments.
    pub(crate) fn is(&self, term: Term, leads: bool, with: impl Iterator<Item = PeerCore>) -> bool {
        let same_kind = self.with.is_empty() || (self.term, self.leads) == (term, leads);
        same_kind && self.with.iter().copied().eq(with)
    }
}

impl Liveness {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            watches: BTreeMap::new(),
            digests: BTreeMap::new(),
            heartbeat_due: now,
            lacks_space: false,
            memory_room: None,
            reserves: Reserves::default(),
            memory_room_sent: None,
            looked_at: now,
            lateness: Lateness::default(),
        }
    }

    /// Returns `true` if a peer core is suspected or not connected.
    pub(crate) fn suspects(&self, peer: PeerCore) -> bool {
        self.watches.get(&peer).is_none_or(|watch| watch.suspected)
    }

    /// Starts watching a newly connected peer core.
    pub(crate) fn begin_watch(&mut self, peer: PeerCore, detector: Box<dyn FailureDetector>) {
        let (suspected, mismatches, last_heartbeat, lateness) = Default::default();
        self.watches
            .insert(peer, Watch { detector, suspected, mismatches, last_heartbeat, lateness });
    }

    /// Stops watching a disconnected peer core.
    pub(crate) fn end_watch(&mut self, peer: PeerCore) {
        self.watches.remove(&peer);
    }

    /// Records that a tick is `late` by so much, and returns the grace until the next one.
    pub(crate) fn adapt_grace(&mut self, late: Duration, election_timeout: Duration) -> Duration {
        self.watches.values_mut().for_each(|watch| watch.lateness.fade());
        self.lateness.fade();
        self.lateness.record(late, election_timeout);
        let peers = majority_grace(self.watches.iter().map(|(peer, it)| (peer.node, it.lateness)));
        self.lateness.grace().max(peers)
    }

    /// Checks all connections. Called on every tick.
    pub(crate) fn look(
        &mut self,
        connections: &Connections,
        now: Duration,
        (heartbeat_interval, election_timeout): (Duration, Duration),
    ) -> Found {
        let late = now.saturating_sub(self.looked_at) > election_timeout / 2;
        self.looked_at = now;
        let mut found = Found::default();
        for (peer, connection) in connections {
            let Some(watch) = self.watches.get_mut(peer) else { continue };
            if late {
                sometimes!(detector_forgave);
                watch.detector.forgive(now);
            }
            let heard = connection.heard_at.get();
            watch.detector.heard(heard);
            if let Some((heartbeat, at)) = connection.heartbeat.take() {
                watch.detector.pulsed(at);
                let gap = at.saturating_sub(watch.last_heartbeat.replace(at).unwrap_or(at));
                // A heartbeat that is due waits for the peer's next tick.
                watch.lateness.record(gap.saturating_sub(2 * heartbeat_interval), election_timeout);
                let ours = self.digests.get(peer).map_or(NodeHeartbeat::default(), |d| d.here);
                if watch.mismatches.compare(ours, heartbeat) {
                    found.doubted.push(*peer);
                }
            }
            let suspects = watch.detector.suspects(now);
            if suspects && !watch.suspected {
                found.suspected.push((*peer, heard));
            }
            watch.suspected = suspects;
        }
        found
    }

    /// Records whether this core's log is low on space, and whether it has a reserve. If
    /// that has changed, makes the next heartbeats due immediately and returns `true`.
    pub(crate) fn note_space(&mut self, lacks_space: bool, has_reserve: bool) -> bool {
        let space = (lacks_space, lacks_space && has_reserve);
        let changed = (self.lacks_space, self.reserves.has_disk) != space;
        (self.lacks_space, self.reserves.has_disk) = space;
        if changed {
            self.heartbeat_due = Duration::ZERO;
        }
        changed
    }

    /// Records the headroom under this node's memory limit. If the headroom has shrunk by more than
    /// an eighth since it was last sent, or is no longer zero, makes the next heartbeats due
    /// immediately and returns `true`.
    pub(crate) fn note_memory_room(&mut self, headroom: Option<Headroom>) -> bool {
        let room = headroom.map(|it| it.bytes);
        (self.memory_room, self.reserves.memory) =
            (room, headroom.map_or([0; 2], |it| it.reserves));
        let [sent, room] = [self.memory_room_sent, room].map(|room| room.unwrap_or(u64::MAX));
        let is_urgent = room < sent - sent / 8 || (sent == 0 && room > 0);
        if is_urgent {
            self.heartbeat_due = Duration::ZERO;
        }
        is_urgent
    }

    /// Sends node heartbeats to all peers once per `interval`. Called on every tick.
    pub(crate) fn send_heartbeats(
        &mut self,
        connections: &Connections,
        now: Duration,
        interval: Duration,
    ) {
        if now < self.heartbeat_due {
            return;
        }
        self.heartbeat_due = now + interval;
        self.memory_room_sent = self.memory_room;
        for (peer, connection) in connections {
            let digest = self.digests.get(peer).map_or(NodeHeartbeat::default(), |d| d.there);
            let heartbeat = NodeHeartbeat { lacks_space: self.lacks_space, ..digest };
            connection.send_heartbeat(&heartbeat, self.memory_room, self.reserves);
        }
    }

    /// Updates the digests after a shard's set of quiescent replicas has changed.
    pub(crate) fn recount(&mut self, shard: ShardId, before: &Sleepers, now: &Sleepers) {
        for peer in &before.with {
            let digests = self.digests.entry(*peer).or_default();
            digests.side(before.leads).remove(shard, before.term);
        }
        for peer in &now.with {
            self.digests.entry(*peer).or_default().side(now.leads).add(shard, now.term);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of heartbeats until a peer is doubted whose digest of `shards` lacks the
    /// shard that `missing` returns for each heartbeat.
    fn heartbeats_until_doubt(shards: u32, missing: impl Fn(u32) -> Option<u32>) -> Option<u32> {
        let (mut ours, mut mismatches) = (NodeHeartbeat::default(), Mismatches::default());
        (0..shards).for_each(|shard| ours.add(ShardId(shard), Term(1)));
        (1..1000).find(|beat| {
            let mut theirs = ours;
            missing(*beat).into_iter().for_each(|shard| theirs.remove(ShardId(shard), Term(1)));
            mismatches.compare(ours, theirs)
        })
    }

    #[test]
    fn a_lasting_difference_is_doubted_soon_and_a_changing_one_rarely() {
        assert_eq!(heartbeats_until_doubt(1600, |_| Some(7)), Some(3));
        assert_eq!(heartbeats_until_doubt(1600, Some), Some(103));
        assert_eq!(heartbeats_until_doubt(8, |beat| Some(beat % 8)), Some(3));
        assert_eq!(heartbeats_until_doubt(1600, |beat| (beat % 50 > 0).then_some(beat)), None);
    }
}
