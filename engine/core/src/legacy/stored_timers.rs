//! [`StoredTimers`]: lets the record of a shard decide whether its entries have the header of timers.
//!
//! Until 0.4, a program could wrap its machine in `Timers`. No kind says so
//! any more, but the shard keeps the format permanently. A replica that missed this would give the
//! headers to its machine, and differ from the others without any error.
//!
//! | a replica that | learns of the timers from |
//! |---|---|
//! | has run before, or was restored with its cluster | the node's record |
//! | is fixed, and has no record | the members that respond at its start |
//! | is added at run time | the running replica that admits it |
//! | is imported | its backup |
//!
//! If no member responds, a node cannot tell a new cluster from one that is down, and starts without
//! timers. Nodes therefore also compare a [`property`] when they connect. A peer of protocol 9 has no
//! such property, and is asked for its layers instead (`transport/manager/protocol_9.rs`).

use coracle_base::ShardId;
use coracle_shard::StateMachine;
use coracle_shard::host::Wrap;
use coracle_shard::machine::layers::{Layer, LayerMap};
use coracle_shard::wrappers::{Sessions, Timers};

use crate::transport::wire::{CLIENT_TIMERS_PROPERTY, Property};

/// The timers in the layers of a shard, and the sessions that the program had put inside them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredTimers {
    pub(crate) layer: Layer,
    inner_sessions: Option<Layer>,
}

impl StoredTimers {
    /// Finds the timers in `layers`, which are ordered outermost first.
    pub(crate) fn find(layers: &[Layer]) -> Option<Self> {
        let at = layers.iter().position(|layer| layer.kind() == Layer::Timers)?;
        let inner_sessions = layers.get(at + 1).copied().filter(|layer| layer.is_sessions());
        Some(Self { layer: layers[at], inner_sessions })
    }

    /// Returns the layers that [`Self::wrap`] adds, outermost first.
    pub(crate) fn layers(self) -> Vec<Layer> {
        [self.layer].into_iter().chain(self.inner_sessions).collect()
    }

    /// Returns the function that wraps a machine in memory as its program once did.
    ///
    /// The applier has timers of its own, for machines on disk. It looks for a request id inside their
    /// header, whereas a shard in memory has always had the id outside, so they cannot replace this.
    pub(crate) fn wrap(self) -> Wrap {
        match (self.layer.is_strict(), self.inner_sessions.map(Layer::is_strict)) {
            (true, None) => |machine| strict(machine),
            (true, Some(true)) => |machine| strict(Sessions::new(machine)),
            (true, Some(false)) => |machine| strict(Sessions::over_old_log(machine)),
            (false, None) => |machine| optional(machine),
            (false, Some(true)) => |machine| optional(Sessions::new(machine)),
            (false, Some(false)) => |machine| optional(Sessions::over_old_log(machine)),
        }
    }
}

fn strict(machine: impl StateMachine) -> Box<dyn StateMachine> {
    Box::new(Timers::new(machine))
}

fn optional(machine: impl StateMachine) -> Box<dyn StateMachine> {
    Box::new(Timers::over_old_log(machine))
}

/// Returns true if a shard with the layers `stored` has timers that a machine with `layers` lacks.
pub(crate) fn are_missing(stored: &[Layer], layers: &[Layer]) -> bool {
    StoredTimers::find(stored).is_some() && StoredTimers::find(layers).is_none()
}

/// Returns those of the `shards` fixed shards that have timers in any of the maps that the members have
/// `reported`. One report is enough, because a member without them may have guessed.
pub(crate) fn among_members(reported: &[LayerMap], shards: u32) -> LayerMap {
    let mut timed = LayerMap::default();
    for shard in 0..shards {
        for map in reported {
            if let Some(layers) = map.get(ShardId(shard))
                && StoredTimers::find(layers).is_some()
            {
                timed.push(shard..=shard, layers);
                break;
            }
        }
    }
    timed
}

/// Describes which of a node's `fixed` shards have timers, for its peers to compare.
pub(crate) fn property<'a>(fixed: impl Iterator<Item = (ShardId, &'a [Layer])>) -> Property {
    let timed = fixed.filter_map(|(shard, all)| Some((shard, StoredTimers::find(all)?.layers())));
    let mut ranges = Vec::new();
    for (shards, layers) in LayerMap::from_iter(timed).runs() {
        let names = Vec::from_iter(layers.iter().map(|layer| layer.name())).join(", ");
        ranges.push(format!("shards {} to {} ({names})", shards.start(), shards.end()));
    }
    let value = if ranges.is_empty() { "no shard".to_owned() } else { ranges.join(" and ") };
    (CLIENT_TIMERS_PROPERTY.to_owned(), value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle_shard::apply::StandIn;
    use coracle_shard::machine::layers::Layer::{Durable, SessionsOverOldLog, TimersOverOldLog};
    use coracle_shard::wrappers::observe::observe;

    use super::*;

    #[test]
    fn a_machine_gets_the_wrappers_that_are_recorded() {
        for timers in [Layer::Timers, TimersOverOldLog] {
            for inner in [None, Some(Layer::Sessions), Some(SessionsOverOldLog)] {
                let recorded = Vec::from_iter([timers].into_iter().chain(inner));
                let found = StoredTimers::find(&recorded).unwrap();
                let machine = Box::new(StandIn { frees_space: |_| false, reply: Vec::new() });
                let (_machine, wrappers) = observe(|| found.wrap()(machine));
                assert_eq!((&wrappers, &found.layers()), (&recorded, &recorded));
            }
        }
    }

    #[test]
    fn the_property_is_stable_and_ignores_the_layers_of_kinds() {
        let value = |all: &[&[Layer]]| property((0..).map(ShardId).zip(all.iter().copied())).1;
        assert_eq!(value(&[&[], &[Layer::Sessions, Durable]]), "no shard");
        let timed: [&[Layer]; 4] = [
            &[Layer::Timers],
            &[Layer::Sessions, Layer::Timers, Durable],
            &[],
            &[TimersOverOldLog, Layer::Sessions],
        ];
        assert_eq!(
            value(&timed),
            "shards 0 to 1 (timers) and shards 3 to 3 (timers-over-old-log, sessions)"
        );
    }
}
