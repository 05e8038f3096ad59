//! The logs that the shards of a run keep for readers: their settings, directories and faults.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_shard::feed::Retention;
use fastrand::Rng;

use super::log_directory::Directory;
use crate::settings::{Settings, log_uniform};

/// Value sizes with which a log gets several places in a table, and sometimes fills a segment. They
/// fit into the smallest buffer of the write-ahead log.
const LARGE_VALUES: RangeInclusive<u64> = 2500..=3500;

/// The logs of all nodes.
pub(crate) struct Logs {
    /// The retention in each node's configuration.
    pub(crate) retention: Retention,
    /// The sizes of the values that clients write, if they are larger than in the plan.
    pub(crate) large_values: Option<RangeInclusive<u64>>,
    pub(super) stores_unflushed_commits: bool,
    /// Whether machines that lose unflushed commits flush on their own, and sync their logs first.
    /// Otherwise they run on the core.
    pub(super) syncs_logs: bool,
    directories: BTreeMap<(NodeId, ShardId), Directory>,
    rng: Rng,
}

impl Logs {
    /// Draws the settings, or returns `None` for a run without logs.
    pub(super) fn draw(mut rng: Rng, settings: &Settings) -> Option<Self> {
        if rng.bool() {
            return None;
        }
        let large_values = (rng.u8(..4) == 0).then_some(LARGE_VALUES);
        let retention = match large_values {
            Some(_) => Retention::new().max_bytes(rng.u64(100 << 10..400 << 10)),
            None => draw_retention(&mut rng, settings),
        };
        let stores_unflushed_commits = rng.u8(..3) > 0;
        let syncs_logs = !stores_unflushed_commits && rng.u8(..3) == 0;
        let directories = BTreeMap::new();
        Some(Self {
            retention,
            large_values,
            stores_unflushed_commits,
            syncs_logs,
            directories,
            rng,
        })
    }

    pub(super) fn directory(&mut self, place: (NodeId, ShardId)) -> &mut Directory {
        self.directories.entry(place).or_default()
    }

    /// Cuts the power of a node, and returns the names of the effects.
    pub(super) fn cut_power(&mut self, node: NodeId) -> Vec<&'static str> {
        let own = self.directories.iter_mut().filter(|((owner, _), _)| *owner == node);
        own.flat_map(|(_, directory)| directory.cut_power(&mut self.rng)).collect()
    }

    pub(super) fn wipe(&mut self, node: NodeId) {
        self.directories.retain(|(owner, _), _| *owner != node);
    }

    /// In half of the calls, removes or truncates a file and returns its number.
    pub(super) fn tamper(&mut self, place: (NodeId, ShardId), removes: bool) -> Option<u64> {
        let directory = self.directories.get_mut(&place).filter(|_| self.rng.bool())?;
        directory.tamper(removes, &mut self.rng)
    }

    /// Keeps or removes a log whose machine is removed or rolled back.
    ///
    /// An old machine may describe other content under a reused file number. Only a read finds that
    /// damage, at a time that the fault budget cannot foresee, so such a log is always removed.
    pub(super) fn outlive_machine(&mut self, place: (NodeId, ShardId)) {
        if self.rng.u8(..4) == 0 || self.directory(place).has_reused_numbers() {
            self.directory(place).remove_all();
        }
    }
}

/// Draws a retention whose limits, if it has any, are reached within a run.
pub(crate) fn draw_retention(rng: &mut Rng, settings: &Settings) -> Retention {
    let bytes = log_uniform(rng, 50, 20 * settings.value_bytes_max as u64);
    let age = Duration::from_millis(log_uniform(rng, 100, settings.chaos_ms / 2));
    match rng.u8(..6) {
        0..2 => Retention::new(),
        2 => Retention::new().max_bytes(bytes),
        3..5 => Retention::new().max_age(age),
        _ => Retention::new().max_bytes(bytes).max_age(age),
    }
}
