//! [`Survey`]: everything that a plan needs to know about one surviving node. `--describe` prints it,
//! so that each node can make the same plan without the data of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use coracle::internals::stored_node::{
    Listing, StateFiles, StoredNode, StoredNodeLock, StoredState, random_cluster_uuid,
};
use coracle::membership::{Configuration, NodeSet};
use coracle::{CoreId, LogIndex, ShardId};
use coracle_base::new_history;
use coracle_engine::log::ShardError;
use coracle_engine::snapshot::{Manifest, SnapshotId};
use coracle_engine::stored::{Depth, StoredCore, StoredEntry, StoredShard};
use coracle_raft::VotingStatus;
use coracle_shard::machine::layers::Layer;
use coracle_shard::on_disk::Applied;
use coracle_wal::mem::run_to_end;
use serde::{Deserialize, Serialize};

use super::{CtlError, unfit};
use crate::disk::FileDisk;
use crate::inspect::entry;
use crate::inspect::report::problems;
use crate::stored::Stored;

/// Number of entries at the end of a log that are searched for the latest timestamp.
const TIMED_ENTRIES: u64 = 64;

/// The layers of the key-value server, which has no feeds.
const SERVER_LAYERS: &[Layer] = &[Layer::Register, Layer::LongEntries, Layer::SessionsOverOldLog];

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Survey {
    /// The version of the tool. Another one might make another plan.
    pub version: String,
    pub directory: PathBuf,
    /// This node's part of the new cluster's uuid.
    pub random: u128,
    /// The id of the new history, unless another survey has a later one.
    pub history: u64,
    pub problems: Vec<String>,
    pub contents: Contents,
}

/// The part of a survey that stays the same while the node is stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Contents {
    pub cluster: Cluster,
    pub node: u64,
    /// The status change time of its directory, in seconds and nanoseconds. A recovery renames the
    /// directory, so that the survey cannot give its identity to a second one.
    pub changed_at: (i64, i64),
    pub members: BTreeSet<u64>,
    pub first_voters: BTreeSet<u64>,
    /// False for the key-value server, whose snapshots hold nothing but its keys.
    pub has_histories: bool,
    pub replicas: BTreeMap<u32, Replica>,
    /// The state of its replica of the catalog.
    pub catalog: Listing,
    /// Its own list of the created shards.
    pub created: Listing,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cluster {
    pub name: String,
    /// `None` until it is settled.
    pub uuid: Option<u128>,
    pub shards: u32,
}

impl Cluster {
    pub fn of(node: &StoredNode) -> Self {
        let uuid = node.cluster().filter(|it| it.settled).map(|it| it.uuid.to_bits());
        Self { name: node.cluster_id().to_owned(), uuid, shards: node.shards() }
    }

    pub fn is_same(&self, other: &Self) -> bool {
        (&self.name, self.shards) == (&other.name, other.shards)
            && self.uuid.zip(other.uuid).is_none_or(|(one, other)| one == other)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Replica {
    pub basis: Basis,
    /// Whether the files of its machine are part of its state.
    pub has_files: bool,
    pub has_damaged_feed: bool,
    /// The term and the index of the last entry that can be recovered, so that later ones compare
    /// higher.
    pub last: (u64, u64),
    /// The highest term that it has seen.
    pub term: u64,
    pub committed: u64,
    /// `None` stands for the initial voters.
    pub members: Option<Members>,
    /// Whether it had lost its data, and was still catching up.
    pub is_rebuilding: bool,
    /// The time of its last write, in milliseconds since the Unix epoch.
    pub newest_ms: Option<u64>,
}

/// The data from which a replica can continue, best last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Basis {
    #[default]
    Nothing,
    /// The log is damaged, and the files of its machine may be ahead of its snapshot.
    OpaqueFiles,
    /// The log is damaged.
    Snapshot,
    /// The files of its machine are ahead of what is left of the log.
    Files,
    /// Those files are lost, but the log has all entries.
    WholeLog,
    /// It has everything that it acknowledged.
    Intact,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Members {
    pub voters: BTreeSet<u64>,
    /// The previous voters, during a change.
    pub outgoing: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
}

impl Members {
    fn of(configuration: &Configuration) -> Self {
        let ids = |nodes: &NodeSet| BTreeSet::from_iter(nodes.iter().map(|node| node.0));
        let learners = &ids(configuration.learners()) | &ids(configuration.learners_next());
        Self {
            voters: ids(configuration.incoming()),
            outgoing: ids(configuration.outgoing()),
            learners,
        }
    }

    pub fn has_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let has_majority =
            |half: &BTreeSet<u64>| half.iter().filter(|it| counts(**it)).count() > half.len() / 2;
        has_majority(&self.voters) && (self.outgoing.is_empty() || has_majority(&self.outgoing))
    }
}

impl Replica {
    /// Returns true if the replica can take part in an election.
    pub fn votes(&self) -> bool {
        self.is_intact() && !self.is_rebuilding
    }

    pub fn is_intact(&self) -> bool {
        self.basis == Basis::Intact && !self.has_damaged_feed
    }

    /// Returns true if a node may be unable to run the replica.
    pub fn is_last_resort(&self) -> bool {
        self.basis == Basis::OpaqueFiles || self.has_damaged_feed
    }

    fn of_log(stored: &StoredShard) -> Self {
        let ((index, term), state) = (stored.last(), stored.hard_state());
        let is_intact = stored.replica.is_ok() && term <= state.term;
        Self {
            basis: if is_intact { Basis::Intact } else { Basis::Snapshot },
            last: (term.0, index.0),
            term: state.term.max(term).0,
            committed: state.commit.max(stored.committed()).0,
            members: stored.configuration().map(Members::of),
            is_rebuilding: ![VotingStatus::Member, VotingStatus::DAMAGED]
                .contains(&state.voting_status()),
            ..Self::default()
        }
    }

    /// Decides what a replica with this log and these files can continue from.
    fn of(stored: Option<&StoredShard>, files: &StateFiles, log_id: [u8; 16]) -> Self {
        let found = stored.map(Self::of_log).unwrap_or_default();
        if stored.is_some_and(|it| it.hard_state().voting_status() == VotingStatus::FREED) {
            return Self { term: found.term, ..Self::default() };
        }
        let log = stored.and_then(|it| it.replica.as_ref().ok());
        let snapshot = stored.and_then(|it| it.snapshot.as_ref());
        let is_in_log = |at: &Applied| {
            let covered = snapshot.map(|it| (it.id.index, it.id.term)).unwrap_or_default();
            let term = log.and_then(|it| it.terms.iter().rfind(|(first, _)| *first <= at.index));
            at.index.0 > 0
                && (covered.0.0..=found.last.1).contains(&at.index.0)
                && term.unwrap_or(&covered).1 == at.term
        };
        match files {
            StateFiles::Unused => found,
            StateFiles::Opaque if found.basis == Basis::Intact => Self { has_files: true, ..found },
            StateFiles::Opaque => Self { basis: Basis::OpaqueFiles, has_files: true, ..found },
            StateFiles::EndAt(at) if is_in_log(at) => Self { has_files: true, ..found },
            StateFiles::EndAt(at) if at.index.0 > found.last.1 && at.is_from(log_id) => Self {
                basis: Basis::Files,
                has_files: true,
                last: (at.term.0, at.index.0),
                term: found.term.max(at.term.0),
                committed: found.committed.max(at.index.0),
                members: Some(Members::of(&at.configuration)),
                ..found
            },
            StateFiles::DamagedFeed(at, _) => {
                let [with, without] = [at.clone(), Applied::default()]
                    .map(|at| Self::of(stored, &StateFiles::EndAt(at), log_id));
                if without.last >= with.last {
                    without
                } else {
                    Self { has_damaged_feed: true, ..with }
                }
            }
            // Only a checkpoint depends on the files.
            _ if snapshot.is_none_or(|it| !it.chunks.is_empty()) => found,
            _ if log.is_some_and(|it| it.base.0 == LogIndex(0)) => {
                Self { basis: Basis::WholeLog, ..found }
            }
            _ => Self { basis: Basis::Nothing, last: (0, 0), ..found },
        }
    }
}

/// A surviving node's data directory, locked against other processes.
pub(super) struct Survivor {
    pub stored: Stored,
    pub state: StoredState,
    _lock: StoredNodeLock,
}

impl Survivor {
    /// Locks and reads the directory of `node`.
    pub fn read(node: &StoredNode) -> Result<(Self, Survey), CtlError> {
        let lock = node.lock().map_err(unfit)?;
        let stored = Stored::read(node.path(), Depth::Whole).map_err(unfit)?;
        let mut this = Self { stored, state: StoredState::open(node).map_err(unfit)?, _lock: lock };
        let survey = this
            .replace_lost_checkpoints()
            .and_then(|()| this.survey())
            .map_err(|error| unfit(format!("cannot read {}: {error}", node.path().display())))?;
        // A checkpoint without its files must not be copied.
        for core in this.stored.logs.iter_mut().flat_map(|logs| &mut logs.found) {
            for (id, stored) in &mut core.shards {
                let replica = survey.contents.replicas.get(&id.0);
                stored.snapshot.take_if(|_| replica.is_some_and(|it| it.basis == Basis::WholeLog));
            }
        }
        Ok((this, survey))
    }

    /// Continues each log that lacks only its checkpoint from the files of its machine, as a node does.
    fn replace_lost_checkpoints(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        let node = &self.stored.node;
        for logs in &mut self.stored.logs {
            let Ok(core) = &mut logs.found else { continue };
            let (mut checkpoints, mut inherited) = (Vec::new(), BTreeSet::new());
            for (&shard, stored) in &core.shards {
                if let Err(unusable) = &stored.replica
                    && let ShardError::SnapshotMissing { base, .. } = unusable.error
                    && let StateFiles::EndAt(at) | StateFiles::DamagedFeed(at, _) =
                        self.state.examine(shard)?
                    && at.index >= base
                {
                    inherited.extend((!at.is_from(node.log_id(CoreId(0)))).then_some(shard));
                    let id = SnapshotId { shard, index: at.index, term: at.term };
                    checkpoints.push(Manifest::new(id, at.configuration, Vec::new())?);
                }
            }
            if checkpoints.is_empty() {
                continue;
            }
            let (disk, id) = (FileDisk::reading(&node.core_dir(logs.core)), node.log_id(logs.core));
            let read = StoredCore::read_with(disk, id, node.shards(), Depth::Whole, checkpoints);
            let mut before = std::mem::replace(core, run_to_end(read)?).shards;
            core.shards.retain(|id, _| before.contains_key(id));
            // Files from another data directory count only if the log has their last entry.
            inherited.retain(|shard| {
                let log = core.shards.get(shard).and_then(|it| it.replica.as_ref().ok());
                log.is_none_or(|it| it.unstored.is_some_and(|base| base.reset))
            });
            core.shards.extend(inherited.iter().filter_map(|shard| before.remove_entry(shard)));
        }
        Ok(())
    }

    fn core_of(&self, shard: ShardId) -> Option<&StoredCore<FileDisk>> {
        self.stored.core_of(shard)?.found.as_ref().ok()
    }

    fn survey(&self) -> Result<Survey, Box<dyn std::error::Error>> {
        let node = &self.stored.node;
        let mut problems = [&problems(&self.stored), self.state.problems()].concat();
        let mut shards = BTreeSet::from_iter((0..node.shards()).map(ShardId));
        shards.extend(self.stored.shards().map(|(id, ..)| id).chain(self.state.shards()));
        let mut replicas = BTreeMap::new();
        for shard in shards.into_iter().filter(|id| !node.directory().is_deleted(*id)) {
            let files = self.state.examine(shard)?;
            let stored = self.core_of(shard).and_then(|core| core.shards.get(&shard));
            let replica = Replica::of(stored, &files, node.log_id(CoreId(0)));
            if let StateFiles::Damaged(why) | StateFiles::DamagedFeed(_, why) = files {
                problems.push(format!("shard {shard}: its files are damaged: {why}"));
            } else if replica.basis == Basis::Nothing && replica.committed > 0 {
                problems
                    .push(format!("shard {shard}: its files are missing or do not match its log"));
            }
            replicas.insert(
                shard.0,
                Replica { newest_ms: self.newest_ms(shard, replica.last.1), ..replica },
            );
        }
        let has_histories = match self.state.layers(ShardId(0)) {
            Some(layers) => layers != SERVER_LAYERS,
            // The first release recorded no layers, and had no feeds.
            None => node.format() > 1,
        };
        let contents = Contents {
            cluster: Cluster::of(node),
            node: node.node().0,
            changed_at: node.path().metadata().map(|it| (it.ctime(), it.ctime_nsec()))?,
            members: node.member_table().members().map(|record| record.id.0).collect(),
            first_voters: node.first_voters().iter().map(|node| node.0).collect(),
            has_histories,
            replicas,
            catalog: self.stored.catalog()?,
            created: node.directory().into(),
        };
        let random = random_cluster_uuid()?.to_bits();
        let history = new_history(UNIX_EPOCH.elapsed()?.as_millis() as u64, random as u64).0;
        let (version, directory) = (env!("CARGO_PKG_VERSION").to_owned(), node.path().to_owned());
        Ok(Survey { version, directory, random, history, problems, contents })
    }

    /// Returns the time of a shard's last surviving write, according to the server that proposed it.
    fn newest_ms(&self, shard: ShardId, last: u64) -> Option<u64> {
        let core = self.core_of(shard).filter(|_| shard.is_fixed())?;
        let (first, mut newest) = (last.saturating_sub(TIMED_ENTRIES - 1).max(1), None);
        let mut visit = |it: StoredEntry<'_>| {
            newest = newest.max(entry::time_ms(&it));
            true
        };
        run_to_end(core.entries(shard, (LogIndex(first), LogIndex(last)), &mut visit)).ok()?;
        newest
    }
}
