//! The world outside the [machine](super::lottery): what it must not use if it were replayed, and who may run it.
//!
//! A machine has no constructor, so all this belongs to the thread of the run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, DefaultHasher, Hasher};

use coracle_base::{LogIndex, ShardId};
use coracle_engine::core::CoreView;
use coracle_raft::Role;
use fastrand::Rng;

use crate::replays::runs_ahead;
use crate::world::{World, derive};

thread_local! {
    static OUTSIDE: RefCell<Option<Outside>> = const { RefCell::new(None) };
}

struct Outside {
    world: World,
    rng: Rng,
    /// By the name of the process, and the shard.
    roles: BTreeMap<(String, ShardId), LastSeen>,
    wrong: Option<String>,
}

/// A replica after its last turn.
#[derive(Clone, Copy, Default)]
struct LastSeen {
    leads: bool,
    /// The last entry that it has held as a leader. A job on disk may run that after the leader is deposed.
    last_held: LogIndex,
}

fn with<T>(use_it: impl FnOnce(&mut Outside) -> T) -> Option<T> {
    OUTSIDE.with_borrow_mut(|outside| outside.as_mut().map(use_it))
}

pub(super) fn begin(world: &World) {
    let (world, rng) = (world.clone(), world.rng_for("draws"));
    OUTSIDE.set(Some(Outside { world, rng, roles: BTreeMap::new(), wrong: None }));
}

pub(super) fn end() {
    OUTSIDE.take();
}

/// Records that the machine has got a call that no run of it should get.
pub(super) fn report(wrong: String) {
    with(|outside| _ = outside.wrong.get_or_insert(wrong));
}

/// Takes the first call that the machine should not have got.
pub(super) fn take_wrong() -> Option<String> {
    with(|outside| outside.wrong.take())?
}

/// Returns a random number, which differs in each run of a command.
pub(super) fn random() -> u64 {
    with(|outside| outside.rng.u64(..)).unwrap_or(0)
}

/// Stands for the real clock.
pub(super) fn clock_ns() -> u64 {
    with(|outside| outside.world.now().as_nanos() as u64).unwrap_or(0)
}

pub(super) fn after_turn(core: &CoreView<'_>) {
    with(|Outside { world, roles, .. }| {
        for replica in core.touched() {
            let raft = replica.raft();
            let seen = roles.entry((world.speaker(), replica.id())).or_default();
            seen.leads = raft.role() == Role::Leader;
            if raft.first_held().is_some() {
                seen.last_held = raft.last_index();
            }
        }
    });
}

/// Checks that the running process may call `apply` for the entry of `shard` at `index`.
pub(super) fn check_caller(shard: ShardId, index: LogIndex) {
    with(|Outside { world, roles, wrong, .. }| {
        let place = (world.speaker(), shard);
        let LastSeen { leads, last_held } = roles.get(&place).copied().unwrap_or_default();
        let flaw = if !runs_ahead() {
            "after the commit"
        } else if leads {
            return;
        } else if index <= last_held {
            return world.count("once.run_after_deposition");
        } else {
            "without leading"
        };
        wrong.get_or_insert(format!("{}runs entry {index} of shard {shard} {flaw}", place.0));
    });
}

/// Like the keys of a usual hash map, these differ between maps. They follow from the seed.
#[derive(Clone)]
pub(super) struct HashKeys(u64);

impl Default for HashKeys {
    fn default() -> Self {
        // This draws nothing, because caches decide how often the types of a machine are explored.
        let own = with(|outside| derive(outside.world.seed(), &outside.world.speaker()));
        Self(own.unwrap_or(0) ^ clock_ns())
    }
}

impl BuildHasher for HashKeys {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}
