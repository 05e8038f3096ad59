//! [`ClusterClock`]: the time that a core may put into entries, and decide by.
//!
//! A core reads the wall clocks of its peers, and keeps an *agreed time* that runs on its own monotonic
//! clock. Whenever it needs the time, it uses its wall clock if that is within [`CLOCK_TOLERANCE_MS`] of
//! the agreed time, and otherwise the agreed time itself. A wall clock that jumps is thus never used, not
//! even before the next comparison, and a shard that only this node can lead keeps the right time.
//!
//! # Rules
//! 1. The agreed time moves only as far as the wall clocks of a majority of the members demand. One
//!    clock therefore never moves it.
//! 2. Nodes pass on their agreed times, so that one that has just started needs only one peer.
//! 3. If no node has an agreed time yet, it takes two clocks that agree, or the median of three or more.
//!
//! | situation | time |
//! |---|---|
//! | the cluster has one member | its wall clock |
//! | a node has just started | none until a peer replies. A query is the first frame on a connection, so the reply precedes every vote |
//! | no peer connects in time, or only peers of older releases do | its wall clock, because a shard with one voter must not depend on other nodes |
//! | all peers are lost later | as before |
//! | two clocks differ, and a node has an agreed time | that time |
//! | two clocks differ, and neither node has one | none: the time is *disputed* until a clock is corrected or a third node replies |
//! | the agreed times differ, as after a virtual machine was frozen, and no majority settles it | disputed too |
//! | a dispute, while a peer of an older release is connected | its wall clock, or the time that it has had. The older node could not settle the dispute |
//!
//! All times in this module are *offsets*: milliseconds since the Unix epoch, minus this node's monotonic
//! clock. An offset stays valid as time passes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::NodeId;
use coracle_base::env::Env;

use crate::limits::{
    CLOCK_READING_LIFETIME, CLOCK_ROUND_TRIP_MAX, CLOCK_TOLERANCE_MS, CLOCK_WAIT_TIMEOUTS,
};
use crate::transport::wire::{ClockQuery, ClockReply};

/// A problem with the time on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClockProblem {
    /// The node's clock is far from the cluster's time. The node declines leadership, and uses the
    /// cluster's time.
    Wrong {
        /// How far the clock is ahead. Negative if it is behind.
        ahead_ms: i64,
    },
    /// The node and another disagree, and no majority decides. The node refuses what needs the time.
    Disputed {
        /// The other node.
        other: NodeId,
    },
}

/// Both clocks of this node at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnClocks {
    pub(crate) wall_ms: u64,
    pub(crate) monotonic: Duration,
}

impl OwnClocks {
    pub(crate) fn read(env: &impl Env) -> Self {
        Self { wall_ms: env.unix_ms(), monotonic: env.now() }
    }

    fn offset(self) -> i64 {
        offset_of(self.wall_ms, self.monotonic)
    }

    /// Returns the milliseconds since the Unix epoch that `offset` stands for now.
    fn time_ms(self, offset: i64) -> u64 {
        millis(self.monotonic).saturating_add_signed(offset)
    }
}

/// The other nodes with which a core could compare its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Company {
    /// The node is the only member of its cluster.
    Sole,
    /// The node has no cluster yet, or only peers of older releases are connected.
    Unable,
    /// Peers of this release and of an older one are connected.
    Mixed,
    /// No peer is connected.
    Absent,
    /// A peer that replies to queries is connected, or the node does not accept peers yet.
    Expected,
}

/// Where a core's time comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The wall clock, which all nodes share.
    Shared,
    /// The wall clock of the only member, with its last offset.
    Sole(i64),
    /// The wall clock, for lack of another.
    Unchecked,
    /// None, until a peer replies or the monotonic clock reaches this time.
    Waiting(Duration),
    Agreed(i64),
    /// None. The node keeps reporting the time that it has `agreed` on, so that both sides see the dispute.
    Disputed {
        agreed: Option<i64>,
        other: NodeId,
    },
}

/// The clocks of one node.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall: i64,
    agreed: Option<i64>,
    taken: Duration,
}

/// A core's comparison of the nodes' clocks. See the [module](self) documentation.
#[derive(Debug)]
pub(crate) struct ClusterClock {
    node: NodeId,
    source: Cell<Source>,
    /// The latest reading of each peer.
    readings: RefCell<BTreeMap<NodeId, Reading>>,
    election_timeout: Cell<Duration>,
    /// Whether the core has regained the time since [`Self::take_regained`] was last called.
    regained: Cell<bool>,
    /// Whether the company is [mixed](Company::Mixed).
    is_mixed: Cell<bool>,
}

impl ClusterClock {
    /// Creates a clock that uses the wall clock until [`Self::require_comparison`] is called.
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            source: Cell::new(Source::Unchecked),
            readings: RefCell::default(),
            election_timeout: Cell::default(),
            regained: Cell::new(false),
            is_mixed: Cell::new(false),
        }
    }

    /// Withholds the time until the first comparison.
    pub(crate) fn require_comparison(&self, election_timeout: Duration) {
        self.election_timeout.set(election_timeout);
        self.source.set(Source::Waiting(Duration::MAX));
    }

    /// Starts the limited wait for a peer. Called when the core begins to run.
    pub(crate) fn begin(&self, company: Company, own: OwnClocks) {
        if let Source::Waiting(_) = self.source.get() {
            self.source.set(self.waiting_from(own.monotonic));
        }
        self.note_company(company, own);
    }

    /// Ends all comparisons, because all nodes read the same clock.
    pub(crate) fn share(&self) {
        self.set_source(Source::Shared);
    }

    /// Returns false while the core must not put a time into an entry, or decide by one.
    #[inline]
    pub(crate) fn has_time(&self) -> bool {
        !matches!(self.source.get(), Source::Waiting(_) | Source::Disputed { .. })
    }

    /// Returns the cluster's time, or just `wall_ms` unless the core [has one](Self::has_time).
    #[inline]
    pub(crate) fn correct(&self, wall_ms: u64, monotonic: impl FnOnce() -> Duration) -> u64 {
        let Source::Agreed(agreed) = self.source.get() else { return wall_ms };
        let own = OwnClocks { wall_ms, monotonic: monotonic() };
        if are_close(own.offset(), agreed) { wall_ms } else { own.time_ms(agreed) }
    }

    /// Like [`Self::correct`], with the clocks of `env`.
    #[inline]
    pub(crate) fn read(&self, env: &impl Env) -> u64 {
        self.correct(env.unix_ms(), || env.now())
    }

    pub(crate) fn problem(&self, own: OwnClocks) -> Option<ClockProblem> {
        match self.source.get() {
            Source::Agreed(agreed) if !are_close(own.offset(), agreed) => {
                Some(ClockProblem::Wrong { ahead_ms: own.offset().saturating_sub(agreed) })
            }
            Source::Disputed { other, .. } => Some(ClockProblem::Disputed { other }),
            _ => None,
        }
    }

    /// Returns true, once, after a period without a time has ended.
    pub(crate) fn take_regained(&self) -> bool {
        self.regained.take()
    }

    pub(crate) fn query(now: Duration) -> ClockQuery {
        ClockQuery { asked_ms: millis(now) }
    }

    pub(crate) fn reply(&self, query: ClockQuery, own: OwnClocks) -> ClockReply {
        let agreed_ms = self.agreed().map(|agreed| own.time_ms(agreed));
        ClockReply { query, wall_ms: own.wall_ms, agreed_ms }
    }

    /// Records a peer's reply, in a cluster with so many `members`.
    pub(crate) fn record(&self, from: NodeId, reply: ClockReply, own: OwnClocks, members: usize) {
        let asked = Duration::from_millis(reply.query.asked_ms);
        let Some(round_trip) = own.monotonic.checked_sub(asked) else { return };
        // A reply that was held up, for example while this process was paused, would look like a
        // clock that is behind.
        if round_trip > CLOCK_ROUND_TRIP_MAX.max(self.election_timeout.get()) {
            return;
        }
        let answered = asked + round_trip / 2;
        let reading = Reading {
            wall: offset_of(reply.wall_ms, answered),
            agreed: reply.agreed_ms.map(|agreed_ms| offset_of(agreed_ms, answered)),
            taken: own.monotonic,
        };
        self.readings.borrow_mut().insert(from, reading);
        if self.source.get() != Source::Shared {
            self.compare(own, members);
        }
    }

    /// Decides whether the core may use its own clock without a comparison. Called on each tick, and
    /// when a peer connects.
    pub(crate) fn note_company(&self, company: Company, own: OwnClocks) {
        let now = own.monotonic;
        self.is_mixed.set(company == Company::Mixed);
        let source = match (self.source.get(), company) {
            (Source::Shared, _) => return,
            (_, Company::Sole) => Source::Sole(own.offset()),
            // The shards have had this time so far, so a new member's clock must not dispute it.
            (Source::Sole(offset), _) => Source::Agreed(offset),
            (Source::Disputed { agreed, .. }, Company::Unable | Company::Mixed) => {
                unsettled(agreed)
            }
            (Source::Agreed(_) | Source::Disputed { .. }, _) => return,
            (_, Company::Expected) => self.waiting_from(now),
            (Source::Waiting(until), Company::Absent | Company::Mixed) if now < until => return,
            (_, Company::Absent | Company::Unable | Company::Mixed) => Source::Unchecked,
        };
        self.set_source(source);
    }

    fn compare(&self, own: OwnClocks, members: usize) {
        let mut readings = self.readings.borrow_mut();
        readings.retain(|_, reading| own.monotonic < reading.taken + CLOCK_READING_LIFETIME);
        let mut all = readings.clone();
        let reading = Reading { wall: own.offset(), agreed: self.agreed(), taken: own.monotonic };
        all.insert(self.node, reading);
        if all.len() < 2 {
            return;
        }
        self.set_source(match decide(self.node, &all, members) {
            Source::Disputed { agreed, .. } if self.is_mixed.get() => unsettled(agreed),
            source => source,
        });
    }

    fn agreed(&self) -> Option<i64> {
        match self.source.get() {
            Source::Sole(offset) | Source::Agreed(offset) => Some(offset),
            Source::Disputed { agreed, .. } => agreed,
            Source::Shared | Source::Unchecked | Source::Waiting(_) => None,
        }
    }

    fn waiting_from(&self, now: Duration) -> Source {
        Source::Waiting(now + self.election_timeout.get() * CLOCK_WAIT_TIMEOUTS)
    }

    fn set_source(&self, source: Source) {
        let had_time = self.has_time();
        self.source.set(source);
        if !had_time && self.has_time() {
            self.regained.set(true);
        }
    }
}

/// Returns the source of a node in a dispute that only a node of an older release could settle. That never
/// replies, so waiting for it would stop a healthy cluster in the middle of its upgrade.
fn unsettled(agreed: Option<i64>) -> Source {
    agreed.map_or(Source::Unchecked, Source::Agreed)
}

/// Applies the rules to two or more `readings`, which include that of the node `own`.
fn decide(own: NodeId, readings: &BTreeMap<NodeId, Reading>, members: usize) -> Source {
    let mut walls = Vec::from_iter(readings.values().map(|reading| reading.wall));
    walls.sort_unstable();
    let heard = walls.len();
    let majority = (members.max(heard) / 2 + 1).min(heard);
    // A majority says that it is at least `earliest`, and a majority that it is at most `latest`.
    let (earliest, latest) = (walls[heard - majority], walls[majority - 1]);
    let hears_majority = 2 * heard > members;
    let follow = |time: i64| if hears_majority { time.clamp(earliest, latest) } else { time };
    let agreed_of = |reading: &Reading| reading.agreed.map(follow);

    let known = Vec::from_iter(readings.values().filter_map(agreed_of));
    // All nodes follow the lowest id, so that their monotonic clocks cannot drift apart.
    let has_support = |time: &&i64| {
        let supporters = known.iter().filter(|other| are_close(**time, **other));
        2 * supporters.count() > known.len()
    };
    if let Some(time) = known.iter().find(has_support) {
        return Source::Agreed(*time);
    }
    if known.is_empty() && (heard > 2 || are_close(earliest, latest)) {
        return Source::Agreed(walls[(heard - 1) / 2]);
    }
    let own_reading = readings[&own];
    let peers = readings.iter().filter(|(node, _)| **node != own);
    let farthest = peers.max_by_key(|(_, reading)| reading.wall.abs_diff(own_reading.wall));
    let other = farthest.map_or(own, |(node, _)| *node);
    Source::Disputed { agreed: agreed_of(&own_reading), other }
}

fn are_close(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= CLOCK_TOLERANCE_MS
}

fn offset_of(time_ms: u64, monotonic: Duration) -> i64 {
    i64::try_from(time_ms).unwrap_or(i64::MAX).saturating_sub_unsigned(millis(monotonic))
}

#[inline]
fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

#[cfg(test)]
mod tests;
