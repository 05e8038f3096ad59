//! [`Wakeups`]: paces the waking of replicas, so that an event that concerns them all cannot
//! overload a core.
//!
//! An active shard costs heartbeats whether or not the core has time for them. If a node failure
//! woke 100,000 shards at once, their messages would arrive late, and cause more elections.
//!
//! A core is *crowded* when it has [`AWAKE_REPLICAS_MAX`](crate::limits::AWAKE_REPLICAS_MAX) active
//! replicas. A *sweep* goes round the inactive replicas, and activates those that need it until the
//! core is crowded. It activates a few on each tick even then, and more if few replicas hold elections.
//!
//! When a peer fails, the shards that it led are unavailable, and the others are not. A core that
//! cannot wake all its replicas at once therefore sweeps twice, and skips the leaders the first time.
//!
//! A core with created shards lowers that number while its ticks are late, because a slow or shared
//! CPU cannot serve so many, and their elections would keep it overloaded.
//!
//! | replica | what happens |
//! |---|---|
//! | active | it gets events about peers at once |
//! | inactive | it gets the events that it has missed when the sweep, a request or a message activates it |
//! | without a leader, on a crowded core | it is *parked*: it gets no ticks until it is activated in the same way, and a message does not make it campaign |
//! | a follower of a created shard whose leader is overdue, on a crowded core | it is parked too, because the leader is often just slow |
//! | a leader, on a core that is half crowded | it quiesces without waiting for a disconnected member, and during a sweep, at its first idle heartbeat; it leaves out most heartbeats while its appends are answered |
//!
//! Raft's safety does not depend on when a replica gets ticks or these events.

use std::ops::RangeInclusive;

use coracle_base::{CoreId, ShardId};
use coracle_raft as raft;
use coracle_raft::Raft;
use coracle_wal::sometimes;

use crate::limits::{
    AWAKE_REPLICAS_MAX, AWAKE_REPLICAS_MIN, EVENTS_PER_TURN_MAX, Limits, WAKEUPS_PER_TICK_MIN,
};
use crate::transport::connection::PeerCore;
use crate::transport::view::ClusterView;

/// The number of an event. Later events have higher numbers. Even at ten events per second, they
/// last for over ten years of uptime.
type EventId = u32;

/// An event about a peer core, for the shards that have a replica there.
#[derive(Debug)]
struct Published {
    id: EventId,
    peer: PeerCore,
    /// The number of fixed shards, and of the peer's cores.
    layout: (u32, u16),
    event: raft::Event,
    /// The value of `Wakeups::inspected` at which the sweep has passed all replicas.
    spread_at: usize,
}

/// The events about peers, and the progress of the sweep.
#[derive(Debug)]
pub(crate) struct Wakeups {
    /// The last event of each kind about each peer core, oldest first.
    events: Vec<Published>,
    latest: EventId,
    /// The last event that wakes every replica.
    general: EventId,
    /// The number of active replicas at which the core is crowded, and its bounds.
    awake_max: usize,
    awake_bounds: RangeInclusive<usize>,
    /// The number of active replicas at which the sweep of a crowded core waits for the next tick.
    active_max: usize,
    /// How many more elections may raise that number before the next tick.
    elections_left: usize,
    /// The slot that the sweep has inspected last.
    cursor: usize,
    /// The number of inspections so far.
    inspected: usize,
    /// The value of `inspected` at which the sweep ends.
    end: usize,
    /// The values of `inspected` at which the two passes after a failure end.
    passes: [usize; 2],
}

impl Wakeups {
    /// Creates the state of a core with this many replicas of `fixed` shards.
    pub(crate) fn new(limits: &Limits, fixed: usize) -> Self {
        // Scale with a limit that the simulator lowers.
        let scale =
            |count: usize| (count * limits.events_per_turn_max / EVENTS_PER_TURN_MAX).max(1);
        let awake_max = scale(AWAKE_REPLICAS_MAX);
        // Fixed shards that are busy with requests must not make the core half crowded.
        let awake_bounds = awake_max.min(scale(AWAKE_REPLICAS_MIN) + 2 * fixed)..=awake_max;
        let (events, latest, general, cursor, inspected, end, passes) = Default::default();
        Self {
            events,
            latest,
            general,
            awake_max,
            awake_bounds,
            active_max: awake_max,
            elections_left: 0,
            cursor,
            inspected,
            end,
            passes,
        }
    }

    pub(crate) fn latest(&self) -> EventId {
        self.latest
    }

    pub(crate) fn awake_max(&self) -> usize {
        self.awake_max
    }

    /// Returns true if some replicas may still lack an event about `peer`.
    pub(crate) fn is_informing(&self, peer: PeerCore) -> bool {
        self.events.iter().any(|it| it.peer == peer && it.spread_at > self.inspected)
    }

    /// Records an event about `peer`, for a core with this many `replicas`.
    pub(crate) fn publish(
        &mut self,
        view: &ClusterView,
        peer: PeerCore,
        event: raft::Event,
        replicas: usize,
    ) {
        let Some(cores) = view.member(peer.node).and_then(|member| member.cores) else { return };
        let kind = std::mem::discriminant(&event);
        self.events.retain(|old| (old.peer, std::mem::discriminant(&old.event)) != (peer, kind));
        self.latest += 1;
        if matches!(event, raft::Event::PeerSuspected { .. }) {
            self.put_followers_first(replicas);
        }
        self.sweep_all(replicas);
        let (id, layout, spread_at) = (self.latest, (view.shards, cores), self.end);
        self.events.push(Published { id, peer, layout, event, spread_at });
    }

    /// Begins a pass without leaders, unless they are still waiting because of the previous one.
    fn put_followers_first(&mut self, replicas: usize) {
        if replicas > self.awake_max && self.inspected >= self.passes[1] {
            self.passes = [1, 2].map(|count| self.inspected + count * replicas);
            self.sweep_all(replicas);
            let unspread = self.events.iter_mut().filter(|it| it.spread_at > self.inspected);
            unspread.for_each(|it| it.spread_at = self.end);
        }
    }

    /// Returns true if a leader at the last slot from [`next_slot`](Self::next_slot) has to wait.
    pub(crate) fn skips_leaders(&self) -> bool {
        self.inspected <= self.passes[0]
    }

    /// Records an event that wakes each of this many `replicas`.
    pub(crate) fn publish_general(&mut self, replicas: usize) {
        self.latest += 1;
        self.general = self.latest;
        self.sweep_all(replicas);
    }

    /// Returns true if an event after `seen` wakes every replica.
    pub(crate) fn has_general_after(&self, seen: EventId) -> bool {
        self.general > seen
    }

    /// Returns how many more replicas may wake now, if this many are `active`.
    pub(crate) fn room(&self, active: usize) -> usize {
        self.awake_max.saturating_sub(active).max(WAKEUPS_PER_TICK_MIN)
    }

    /// Returns the oldest event after `seen` that concerns a replica of `shard`.
    pub(crate) fn next_for(
        &self,
        seen: EventId,
        shard: ShardId,
        raft: &Raft,
    ) -> Option<(EventId, &raft::Event)> {
        let concerns = |Published { peer, layout: (shards, cores), .. }: &&Published| {
            (!raft.is_asleep() || raft.depends_on(peer.node))
                && CoreId::hosting(shard, *shards, *cores) == peer.core
        };
        let missed = &self.events[self.events.partition_point(|it| it.id <= seen)..];
        missed.iter().find(concerns).map(|it| (it.id, &it.event))
    }

    /// Makes the sweep pass all `replicas` from now on.
    pub(crate) fn sweep_all(&mut self, replicas: usize) {
        self.end = self.end.max(self.inspected.max(self.passes[0]) + replicas);
    }

    /// Extends the sweep by the slot of a new replica.
    pub(crate) fn note_inserted(&mut self) {
        let ends = self.events.iter_mut().map(|it| &mut it.spread_at).chain([&mut self.end]);
        ends.filter(|end| **end > self.inspected).for_each(|end| *end += 1);
    }

    /// Adapts the limit to whether a tick with this many `active` replicas `is_late`. It takes about
    /// five timely ticks to make up for a late one.
    pub(crate) fn adapt(&mut self, is_late: bool, active: usize) {
        let old = self.awake_max;
        // The timely ticks of an idle core do not show that it can serve many replicas.
        let may_grow = active > old / 2 || old < self.awake_bounds.end() / 4;
        let new = match is_late {
            true => old * 3 / 4,
            false if may_grow => old + old.div_ceil(16),
            false => old,
        };
        self.awake_max = new.clamp(*self.awake_bounds.start(), *self.awake_bounds.end());
        sometimes!(wakeups_slowed, self.awake_max < old);
    }

    /// Returns how many replicas may hold elections however many others are active. Otherwise busy
    /// shards would leave no room for those that have lost their leader.
    pub(crate) fn elections_min(&self) -> usize {
        self.awake_max / 8
    }

    /// Records the number of active replicas at a tick, and how many of
    /// [`elections_min`](Self::elections_min) are unused.
    pub(crate) fn on_tick(&mut self, active: usize, elections_left: usize) {
        self.active_max = active + WAKEUPS_PER_TICK_MIN.min(self.awake_max);
        self.elections_left = elections_left;
    }

    /// Records that the sweep has woken a replica that holds an election. This makes room for one
    /// more, because a failed node also wakes the leaders that it followed.
    pub(crate) fn note_election(&mut self) {
        if self.elections_left > 0 {
            self.elections_left -= 1;
            self.active_max += 2;
        }
    }

    pub(crate) fn is_sweeping(&self) -> bool {
        self.inspected < self.end
    }

    /// Returns the next slot to inspect, unless the sweep has ended or has to wait.
    pub(crate) fn next_slot(&mut self, replicas: usize, active: usize) -> Option<usize> {
        if !self.is_sweeping() {
            return None;
        } else if active >= self.active_max.max(self.awake_max) {
            sometimes!(wakeups_delayed);
            return None;
        }
        self.inspected += 1;
        self.cursor = if self.cursor + 1 < replicas { self.cursor + 1 } else { 0 };
        Some(self.cursor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_sweep_passes_every_slot_although_replicas_are_added() {
        let mut wakeups = Wakeups::new(&Limits::default(), 0);
        wakeups.sweep_all(10);
        let mut slots = BTreeSet::from_iter(wakeups.next_slot(10, 0));
        (0..3).for_each(|_| wakeups.note_inserted());
        slots.extend(std::iter::from_fn(|| wakeups.next_slot(13, 0)));
        assert!(slots.into_iter().eq(0..13));
    }

    #[test]
    fn a_crowded_core_wakes_few_replicas_but_never_stops() {
        let mut wakeups = Wakeups::new(&Limits::default(), 0);
        wakeups.sweep_all(100_000);
        let mut active = 0;
        // No replica ever quiesces.
        let mut run = |ticks| {
            for _ in 0..ticks {
                wakeups.on_tick(active, wakeups.elections_min());
                while wakeups.next_slot(100_000, active).is_some() {
                    active += 1;
                }
            }
            active
        };
        assert_eq!(run(1), AWAKE_REPLICAS_MAX);
        assert_eq!(run(400), AWAKE_REPLICAS_MAX + 400 * WAKEUPS_PER_TICK_MIN);
    }

    #[test]
    fn leaders_wait_for_one_pass_however_often_peers_fail() {
        let (mut wakeups, mut slots) = (Wakeups::new(&Limits::default(), 0), BTreeSet::new());
        for nth in 0..10_000 {
            wakeups.put_followers_first(5000);
            let slot = wakeups.next_slot(5000, 0);
            assert_eq!(wakeups.skips_leaders(), nth < 5000);
            slots.extend(slot.filter(|_| nth >= 5000));
        }
        assert!(slots.into_iter().eq(0..5000) && !wakeups.is_sweeping());
    }

    #[test]
    fn busy_shards_leave_room_for_elections() {
        let (mut wakeups, mut woken) = (Wakeups::new(&Limits::default(), 0), 0_usize);
        wakeups.sweep_all(100_000);
        wakeups.on_tick(10_000, 200);
        while wakeups.next_slot(100_000, 10_000 + woken).is_some() {
            if woken.is_multiple_of(2) {
                wakeups.note_election();
            }
            woken += 1;
        }
        assert_eq!(woken, 2 * 200 + WAKEUPS_PER_TICK_MIN);
    }

    #[test]
    fn the_limit_follows_what_the_core_can_serve_but_leaves_room_for_fixed_shards() {
        let mut wakeups = Wakeups::new(&Limits::default(), 10);
        let mut settle = |capacity, demand: usize| {
            for _ in 0..100 {
                let active = demand.min(wakeups.awake_max());
                wakeups.adapt(active > capacity, active);
            }
            wakeups.awake_max()
        };
        assert!((300..=425).contains(&settle(400, 10_000)));
        assert_eq!(settle(0, 10_000), AWAKE_REPLICAS_MIN + 20);
        assert!((512..550).contains(&settle(10_000, 0)));
        assert_eq!(settle(10_000, 10_000), AWAKE_REPLICAS_MAX);
    }
}
