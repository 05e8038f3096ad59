//! Which of the peers' cores are alive, and whether they agree with this core about the shards that sleep.
//!
//! In each heartbeat interval a core sends one [`NodeHeartbeat`] to each connected peer core. It stands for all quiescent
//! shards that the two share. A [`FailureDetector`] per connection notices when no message arrives any more.
//!
//! The heartbeat carries a digest of the peer's replicas that this core's leaders believe to sleep. The peer compares it
//! with those that do. The two differ while messages are under way; if they differ in [`PULSES_UNLIKE_MAX`] heartbeats in
//! a row, something was lost, or somebody is not what the other takes it for: the peer is *doubted*.
//!
//! After a pause of the process the peers seem to have been silent. So if a tick comes late by more than half an
//! election timeout, the detectors begin to wait anew.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::limits::PULSES_UNLIKE_MAX;
use crate::transport::connection::{PeerConnection, PeerCore};
use crate::transport::detector::FailureDetector;
use crate::transport::wire::NodeHeartbeat;
use crate::{ShardId, Term};

/// The connections of a core.
pub(crate) type Connections = BTreeMap<PeerCore, Rc<PeerConnection>>;

/// Watches the cores of the peers: whether they live, and which replicas they believe to sleep.
#[derive(Debug)]
pub(crate) struct Liveness {
    watches: BTreeMap<PeerCore, Watch>,
    digests: BTreeMap<PeerCore, Digests>,
    /// When the next heartbeats go.
    heartbeat_due: Duration,
    /// This core's log runs out of space.
    lacks_space: bool,
    /// The room under this node's memory limit, if it has one.
    memory_room: Option<u64>,
    /// The room in the latest heartbeats.
    memory_room_sent: Option<u64>,
    looked_at: Duration,
}

/// One connection.
#[derive(Debug)]
struct Watch {
    detector: Box<dyn FailureDetector>,
    suspected: bool,
    /// Heartbeats in a row whose digest is not ours.
    unlike: u32,
}

/// Which replicas sleep between this core and a peer's.
#[derive(Clone, Copy, Debug, Default)]
struct Digests {
    /// There, behind leaders here.
    there: NodeHeartbeat,
    /// Here, behind leaders there.
    here: NodeHeartbeat,
}

impl Digests {
    fn side(&mut self, leads: bool) -> &mut NodeHeartbeat {
        if leads { &mut self.there } else { &mut self.here }
    }
}

/// What a look at the connections found.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// Peers that are silent since now, and when they were heard last.
    pub(crate) suspected: Vec<(PeerCore, Duration)>,
    /// Peers that do not agree with this core about which replicas sleep.
    pub(crate) doubted: Vec<PeerCore>,
}

/// What a shard counts for in the digests: the cores of its replicas that sleep behind a leader.
#[derive(Debug, Default)]
pub(crate) struct Sleepers {
    term: Term,
    leads: bool,
    with: Box<[PeerCore]>,
}

impl Sleepers {
    /// Those of a replica that leads or follows in `term`.
    pub(crate) fn new(term: Term, leads: bool, with: impl Iterator<Item = PeerCore>) -> Self {
        Self { term, leads, with: with.collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.with.is_empty()
    }

    /// Whether it would be the same with these.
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
            memory_room_sent: None,
            looked_at: now,
        }
    }

    /// Whether nothing was heard of a peer's core for a while.
    pub(crate) fn suspects(&self, peer: PeerCore) -> bool {
        self.watches.get(&peer).is_none_or(|watch| watch.suspected)
    }

    /// A connection to a peer's core has come up.
    pub(crate) fn begin_watch(&mut self, peer: PeerCore, detector: Box<dyn FailureDetector>) {
        self.watches.insert(peer, Watch { detector, suspected: false, unlike: 0 });
    }

    /// It is gone.
    pub(crate) fn end_watch(&mut self, peer: PeerCore) {
        self.watches.remove(&peer);
    }

    /// With each tick: looks at the connections.
    pub(crate) fn look(
        &mut self,
        connections: &Connections,
        now: Duration,
        election_timeout: Duration,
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
                let ours = self.digests.get(peer).map_or(NodeHeartbeat::default(), |d| d.here);
                let is_like = (heartbeat.count, heartbeat.hash) == (ours.count, ours.hash);
                watch.unlike = if is_like { 0 } else { watch.unlike + 1 };
                if watch.unlike >= PULSES_UNLIKE_MAX {
                    watch.unlike = 0;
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

    /// Notes whether this core's log runs out of space. If that has changed, the next heartbeats go at once.
    pub(crate) fn note_space(&mut self, lacks_space: bool) -> bool {
        let changed = std::mem::replace(&mut self.lacks_space, lacks_space) != lacks_space;
        if changed {
            self.heartbeat_due = Duration::ZERO;
        }
        changed
    }

    /// Records the room under this node's memory limit. Returns whether heartbeats are due at once, because the room has
    /// shrunk by more than an eighth since the last ones, or is no longer zero.
    pub(crate) fn note_memory_room(&mut self, room: Option<u64>) -> bool {
        self.memory_room = room;
        let [sent, room] = [self.memory_room_sent, room].map(|room| room.unwrap_or(u64::MAX));
        let is_urgent = room < sent - sent / 8 || (sent == 0 && room > 0);
        if is_urgent {
            self.heartbeat_due = Duration::ZERO;
        }
        is_urgent
    }

    /// With each tick: lets the peers hear from this core, once in each `interval`.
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
            connection.send_heartbeat(&heartbeat, self.memory_room);
        }
    }

    /// Other replicas of a shard sleep than before.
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
