//! [`Switches`]: follows the replicas through their versions, and checks them against the processes.
//!
//! A leader *closes the way back* when it releases a switch, or the first step towards one. The entry
//! need not be committed, because a later leader may commit it.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_engine::core::{ShardView, UpgradeState};
use coracle_raft::{EntryKind, EntryRun, Role};
use coracle_shard::machine::versions::Marker;

use super::program::UNKNOWN_FEATURE;
use super::{Release, Wrong};
use crate::settings::Settings;
use crate::world::World;

/// The counter of a suspension, by the first of these texts that its reason contains.
const CAUSES: [(&str, &str); 5] = [
    (UNKNOWN_FEATURE, "release.suspended_at_command"),
    ("it fills tables", "release.suspended_at_fill"),
    ("cannot read entry", "release.suspended_at_switch"),
    ("cannot read its state", "release.suspended_at_files"),
    ("needs machine version", "release.suspended_at_snapshot"),
];

pub(super) struct Switches {
    world: World,
    election_timeout: Duration,
    nodes: u64,
    /// Whether the application makes no mistake that could suspend a replica.
    keeps_way_back: bool,
    /// Whether any node was asked to exclude the shard for which a faulty release fails.
    pub(super) has_exclusion: bool,
    /// Whether the faults have ended.
    pub(super) is_calm: bool,
    /// All processes, oldest first.
    pub(super) processes: Vec<Process>,
    /// The replicas of the running processes.
    pub(super) replicas: BTreeMap<(NodeId, ShardId), Seen>,
    shards: BTreeMap<ShardId, Shard>,
    /// The leader that has appended the last step, and when.
    pub(super) last_step: Option<((NodeId, ShardId), Duration)>,
}

pub(super) struct Process {
    pub(super) node: NodeId,
    pub(super) release: Release,
    pub(super) ended: Option<Duration>,
}

/// A replica after its last turn.
#[derive(Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) in_effect: u32,
    pub(super) suspended_since: Option<Duration>,
    switching_since: Option<Duration>,
    upgrade: Option<UpgradeState>,
    term: Term,
    last: LogIndex,
    applied: LogIndex,
}

#[derive(Default)]
struct Shard {
    /// The highest version to which the way back is closed: in this shard, and in any shard when
    /// this one was created.
    closed: u32,
    closed_at_creation: u32,
    /// The term of its last step or switch.
    term: Term,
    /// Whether a command is known to be committed.
    is_used: bool,
    /// The last command that a leader has appended.
    command: Option<(LogIndex, Term)>,
}

impl Switches {
    pub(super) fn new(world: &World, settings: &Settings, keeps_way_back: bool) -> Self {
        Self {
            world: world.clone(),
            election_timeout: settings.election_timeout(),
            nodes: settings.nodes.into(),
            keeps_way_back,
            has_exclusion: false,
            is_calm: false,
            processes: Vec::new(),
            replicas: BTreeMap::new(),
            shards: BTreeMap::new(),
            last_step: None,
        }
    }

    /// Returns the release of a node's latest process.
    pub(super) fn release_on(&self, node: NodeId) -> Option<Release> {
        self.processes.iter().rfind(|it| it.node == node).map(|it| it.release)
    }

    /// Returns the version of the oldest program that can still run all shards.
    pub(super) fn closed(&self) -> u32 {
        self.shards.values().map(|shard| shard.closed).fold(1, u32::max)
    }

    /// Checks a replica after a turn.
    pub(super) fn after_turn(&mut self, node: NodeId, replica: ShardView<'_>) -> Result<(), Wrong> {
        let (place, raft, time) = ((node, replica.id()), replica.raft(), self.world.now());
        let before = self.replicas.get(&place).copied().unwrap_or_default();
        let now = Seen {
            in_effect: replica.version_in_effect(),
            suspended_since: replica.suspended().map(|_| before.suspended_since.unwrap_or(time)),
            switching_since: replica.is_switching().then(|| before.switching_since.unwrap_or(time)),
            upgrade: Some(replica.upgrade_state()),
            term: raft.term(),
            last: raft.log().last_released(),
            applied: replica.applied(),
        };
        self.replicas.insert(place, now);
        let shard = self.shard(place.1);
        shard.is_used |= shard.command.is_some_and(|(index, term)| {
            index <= raft.commit() && raft.log().term_at(index) == Some(term)
        });
        self.check_state(node, replica, before)?;
        if raft.role() != Role::Leader {
            return Ok(());
        }
        let checked = if before.term == now.term { before.last } else { LogIndex(0) };
        let runs = raft.log().runs(checked.next().max(raft.log().first_in_memory()), now.last);
        let mut appended = runs.filter(|run| run.term() == now.term);
        appended.try_for_each(|run| self.check_appended(node, replica, before, &run))
    }

    fn shard(&mut self, id: ShardId) -> &mut Shard {
        if !self.shards.contains_key(&id) {
            let closed_at_creation = self.closed();
            let is_ahead =
                |it: &Process| it.ended.is_none() && it.release.program.0 > closed_at_creation;
            if !id.is_fixed() && self.processes.iter().any(is_ahead) {
                self.world.count("release.created_in_rollout");
            }
            self.shards.insert(id, Shard { closed_at_creation, ..Shard::default() });
        }
        self.shards.entry(id).or_default()
    }

    /// Checks a suspension or a failed rehearsal that has just begun.
    fn check_state(&self, node: NodeId, replica: ShardView<'_>, before: Seen) -> Result<(), Wrong> {
        let (shard, release) = (replica.id(), self.release_on(node).unwrap_or(Release::FIRST));
        if let Some(reason) = replica.suspended().filter(|_| before.suspended_since.is_none()) {
            let cause = CAUSES.iter().find(|(text, _)| reason.contains(text));
            cause.inspect(|(_, counter)| self.world.count(counter));
            let own = release.program.0;
            // No leader asks a replica that has left the shard.
            let was_overlooked =
                release.fails_for == Some(shard) && !replica.raft().configuration().is_member(node);
            if self.keeps_way_back && own >= self.closed() && !was_overlooked {
                return Err(("way_back", format!("program {own} is suspended: {reason}")));
            }
        }
        match replica.upgrade_state() {
            state if before.upgrade == Some(state) => {}
            UpgradeState::Failed if release.fails_for != Some(shard) => {
                return Err(("false_alarm", format!("the rehearsal of {release:?} fails")));
            }
            UpgradeState::Failed => self.world.count("release.rehearsal_failed"),
            UpgradeState::Working if before.upgrade.is_none() => {
                self.world.count("release.opened_between_steps");
            }
            UpgradeState::Working if before.applied < replica.raft().log().base_index() => {
                self.world.count("release.restored_between_steps");
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks and counts entries that a leader has just appended.
    fn check_appended(
        &mut self,
        node: NodeId,
        replica: ShardView<'_>,
        before: Seen,
        run: &EntryRun,
    ) -> Result<(), Wrong> {
        let stays_suspended = before.suspended_since.and(replica.suspended()).is_some();
        let is_working = replica.upgrade_state() == UpgradeState::Working;
        let (world, shard) = (self.world.clone(), self.shard(replica.id()));
        let is_filling = shard.closed > replica.version_in_effect();
        let count = |filling, cleaning| world.count(if is_filling { filling } else { cleaning });
        let mut target = None;
        match (run.kind(), run.payloads().next().and_then(Marker::decode)) {
            (
                EntryKind::Noop,
                Some(Marker::Switch(version) | Marker::SwitchAfter { version, .. }),
            ) => {
                (shard.term, target) = (run.term(), Some(version));
            }
            (EntryKind::Noop, Some(Marker::Step)) => {
                let is_new_leader = std::mem::replace(&mut shard.term, run.term()) != run.term();
                self.last_step = Some(((node, replica.id()), world.now()));
                match (is_working, is_new_leader) {
                    (false, _) => target = self.release_on(node).map(|it| it.program.0),
                    (_, true) => count("release.fill_resumed", "release.cleanup_resumed"),
                    (_, false) => count("release.fill_step", "release.cleanup_step"),
                }
            }
            (EntryKind::Normal, _) if stays_suspended => {
                return Err(("suspended", "a suspended leader appends a command".to_owned()));
            }
            (EntryKind::Normal, _) => {
                shard.command = Some((run.first(), run.term()));
                if is_working {
                    count("release.write_in_fill", "release.write_in_cleanup");
                }
            }
            _ if stays_suspended => world.count("release.suspended_leader"),
            (kind, _) if kind != EntryKind::Noop && is_working => {
                world.count("release.move_between_steps");
            }
            _ => {}
        }
        let decided = before.switching_since.unwrap_or(world.now());
        target.map_or(Ok(()), |version| self.close(node, replica, version, decided))
    }

    /// Checks that a leader may close the way back from `version`, as it `decided` at that time.
    fn close(
        &mut self,
        node: NodeId,
        replica: ShardView<'_>,
        version: u32,
        decided: Duration,
    ) -> Result<(), Wrong> {
        let (id, is_first) = (replica.id(), version > self.closed());
        self.world.story(|| format!("node {node} takes shard {id} to version {version}"));
        let shard = self.shard(id);
        shard.closed = shard.closed.max(version);
        let Shard { is_used, closed_at_creation, .. } = *shard;
        // A survey takes one election timeout by the leader's clock, which may be slow. So does a
        // poll of the barrier, whose result lasts for another.
        let lacks = |node: &NodeId, timeouts: u32| {
            let began = decided.saturating_sub(self.election_timeout * timeouts * 5 / 4);
            let recent = self.processes.iter().filter(|it| it.ended.is_none_or(|end| end >= began));
            recent.filter(|it| it.node == *node).all(|it| it.release.program.0 < version)
        };
        let explain =
            |node| format!("it goes to version {version}, which node {node} does not run");
        let needs_members = id.is_fixed() || is_used && version > closed_at_creation;
        let members = replica.raft().configuration().members();
        if let Some(node) = members.iter().find(|it| needs_members && lacks(it, 1)) {
            return Err(("switch", explain(node)));
        }
        if let Some(node) =
            (1..=self.nodes).map(NodeId).find(|it| is_first && is_used && lacks(it, 2))
        {
            return Err(("barrier", explain(node)));
        }
        let is_sound = |it: &Process| it.release.program.0 > 1 && it.release.fails_for.is_none();
        if let Some(odd) = self.release_on(node).and_then(|it| it.fails_for)
            && !self.processes.iter().any(is_sound)
        {
            if odd == id || !self.has_exclusion {
                return Err((
                    "barrier",
                    format!("it switches, but the rehearsal of shard {odd} fails"),
                ));
            }
            self.world.count("release.switch_beside_excluded");
        }
        if !self.is_calm {
            self.world.count("release.switch_under_faults");
            if is_used && version > replica.version_in_effect() + 1 {
                self.world.count("release.jump");
            }
        }
        Ok(())
    }
}
