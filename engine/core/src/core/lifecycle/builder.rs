//! [`ReplicaBuilder`]: builds a replica and its Raft core, at startup and at run time.

use std::rc::Rc;

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId, Term};
use coracle_raft as raft;
use coracle_raft::membership::Configuration;
use coracle_raft::{Base, HardState, Raft, RaftLog, Ready, StartError, VotingStatus};

use crate::core::config::CoreConfig;
use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::identity::Phase;
use crate::intake::backup::Seed;
use crate::limits::Limits;
use crate::log::RecoveredShard;
use crate::replica::{Replica, Scratch};
use crate::snapshot::{Manifest, SnapshotId};

/// Why a replica starts while its core runs.
#[derive(Clone, Copy)]
pub(super) enum Start {
    /// It is an initial voter of a new shard.
    Found { campaigns: bool },
    /// A leader has contacted it.
    Join,
    /// It is an initial voter, and its machine has loaded a snapshot from a backup.
    Import(Seed),
}

/// The data that a replica starts from.
pub(super) enum ShardData {
    /// The replica is added while the core runs, and has no data.
    New(Start),
    /// The log has no records of the shard.
    Blank,
    /// The shard is intact.
    Intact(RecoveredShard),
    /// The replica may have lost acknowledged data. Everything except its hard state must be
    /// rebuilt. The hard state is the one in the log, so that a lost snapshot cannot raise its
    /// commit index.
    Damaged { hard_state: HardState, reason: String },
}

impl ShardData {
    /// Returns true if the replica is damaged or freed, and so is idle until a leader contacts it.
    fn awaits_leader(&self) -> bool {
        match self {
            Self::Blank | Self::New(Start::Found { .. } | Start::Import(_)) => false,
            Self::Intact(found) => found.recorded.voting_status() == VotingStatus::FREED,
            Self::Damaged { .. } | Self::New(Start::Join) => true,
        }
    }

    /// Returns the hard state as stored in the log, or as it will be stored by the first write.
    pub(super) fn hard_state(&self) -> Option<HardState> {
        match self {
            Self::Blank | Self::New(_) => None,
            Self::Intact(found) => Some(found.recorded),
            Self::Damaged { hard_state, .. } => Some(mark_damaged(*hard_state)),
        }
    }
}

/// The parts that all replicas of a core have in common.
pub(super) struct ReplicaBuilder<'a, E> {
    pub(super) env: &'a E,
    pub(super) config: &'a CoreConfig,
    pub(super) created: &'a CreatedShards,
    pub(super) scratch: Scratch,
    pub(super) limits: Rc<Limits>,
}

impl<E: Env> ReplicaBuilder<'_, E> {
    /// Builds a replica. `snapshot` is the one that its state machine was restored from.
    pub(super) fn build(
        self,
        shard: ShardId,
        Made { machine, worker }: Made,
        data: ShardData,
        snapshot: Option<Rc<Manifest>>,
    ) -> Result<Replica, StartError> {
        let settings = self.raft_config(shard, &data, snapshot.is_some());
        let mark = data.hard_state().filter(|_| matches!(data, ShardData::Damaged { .. }));
        let (found, start) = match data {
            ShardData::Blank => (RecoveredShard::default(), None),
            ShardData::Intact(found) => (found, None),
            // A damaged log may have lost the records that followed a mark as freed.
            ShardData::Damaged { hard_state, .. } => {
                (empty_log(mark_damaged(hard_state), snapshot.as_ref().map(|it| it.id)), None)
            }
            ShardData::New(start @ Start::Found { .. }) => (RecoveredShard::default(), Some(start)),
            ShardData::New(start @ Start::Import(seed)) => {
                let mut log = empty_log(seed.hard_state(), Some(seed.id));
                log.unstored = Some(Base { index: seed.id.index, term: seed.id.term, reset: true });
                (log, Some(start))
            }
            // This node may have had a replica before, whose votes are forgotten.
            ShardData::New(start @ Start::Join) => {
                let freed = HardState::default().with_voting_status(VotingStatus::FREED);
                (empty_log(freed, None), Some(start))
            }
        };
        let (base, base_term) = found.base;
        let log = RaftLog::restore(base, base_term, found.terms, found.last, found.entries)?;
        let (applied, configuration) = match &snapshot {
            Some(newest) => (newest.id.index, newest.configuration.clone()),
            None => (base, Configuration::default()),
        };
        let mut log = log.with_configurations(applied, configuration, found.configurations);
        if let Some(Start::Import(seed)) = start {
            log.append(seed.entry());
        }
        let mut raft = Raft::new(settings, found.hard_state, log, self.env.now())?;
        let mut ready = Ready { base: found.unstored, hard_state: mark, ..Ready::default() };
        if let Some(newest) = snapshot {
            let SnapshotId { index, term, .. } = newest.id;
            let configuration = newest.configuration.clone();
            raft.handle(raft::Event::Snapshot { index, term, configuration }, &mut ready);
        }
        match start {
            Some(Start::Found { campaigns }) => raft.found(campaigns),
            Some(Start::Join) => raft.finish_freeing(),
            // Raft takes the term for durable. It is stored before the first vote or acknowledgement,
            // because either needs a later term.
            Some(Start::Import(seed)) => ready.hard_state = Some(seed.hard_state()),
            None => {}
        }
        let has_data = matches!(start, None | Some(Start::Import(_)));
        self.scratch.random.get_or_init(|| {
            let env = self.env.clone();
            Box::new(move || env.random())
        });
        self.scratch.clock.get_or_init(|| {
            let env = self.env.clone();
            Box::new(move || env.now())
        });
        self.scratch.wall_clock.get_or_init(|| {
            let env = self.env.clone();
            Box::new(move || env.unix_ms())
        });
        let mut replica = Replica::new(shard, raft, machine, applied, self.scratch, self.limits);
        // A new replica has no output yet, and borrows its buffers when it needs them.
        if has_data {
            *replica.ready = ready;
        }
        if let Some(worker) = worker {
            let applied = if has_data { worker.progress().index } else { LogIndex(0) };
            replica.make_durable(worker, applied);
        }
        Ok(replica)
    }

    fn raft_config(&self, shard: ShardId, data: &ShardData, has_snapshot: bool) -> raft::Config {
        let Self { env, config, .. } = *self;
        // Vary the seed so that the shards of a node have different election timeouts.
        let seed = env.random() ^ u64::from(shard.0);
        let limits = &config.limits;
        raft::Config {
            election_timeout: config.election_timeout,
            heartbeat_interval: config.heartbeat_interval,
            payload_bytes_max: limits.payload_bytes_max,
            append_bytes_min: limits.append_bytes_min,
            append_bytes_max: limits.append_bytes_max,
            inflight_messages_max: limits.inflight_messages_max,
            inflight_bytes_max: limits.inflight_bytes_max,
            uncommitted_bytes_max: limits.uncommitted_bytes_max,
            read_batches_max: limits.read_batches_max,
            lease: config.lease,
            priority: config.priority,
            quiesce: config.quiesce,
            blank: matches!(data, ShardData::Blank).then(|| incarnation(env)),
            founding: config.identity.is_some_and(|own| own.phase == Phase::Founding),
            damaged: data.awaits_leader().then(|| incarnation(env)),
            ..raft::Config::new(config.node, self.voters(shard, data, has_snapshot), seed)
        }
    }

    /// Returns the initial voters of a shard.
    fn voters(&self, shard: ShardId, data: &ShardData, has_snapshot: bool) -> Vec<NodeId> {
        match (shard, data) {
            (ShardId::CATALOG, ShardData::New(Start::Found { .. })) => vec![self.config.node],
            // Only the founder of the catalog can vote without having stored a configuration.
            (ShardId::CATALOG, ShardData::Intact(log))
                if log.recorded.voting_status() == VotingStatus::Member
                    && log.configurations.is_empty()
                    && !has_snapshot =>
            {
                vec![self.config.node]
            }
            _ if shard.is_fixed() => self.config.voters.clone(),
            _ => self.created.definition(shard).map(|it| it.voters()).unwrap_or_default(),
        }
    }
}

/// Returns a random id for this start of a replica. The id is never that of
/// [`VotingStatus::DAMAGED`] or [`VotingStatus::FREED`].
pub(crate) fn incarnation<E: Env>(env: &E) -> u64 {
    env.random().clamp(1, u64::MAX - 1)
}

/// Marks a hard state as damaged. The mark is stored immediately, because the evidence of damage
/// may be gone at the next start.
pub(super) fn mark_damaged(hard_state: HardState) -> HardState {
    hard_state.with_voting_status(VotingStatus::DAMAGED)
}

/// Returns an empty log that starts after `snapshot`, or at 0.
fn empty_log(hard_state: HardState, snapshot: Option<SnapshotId>) -> RecoveredShard {
    let base = snapshot.map_or((LogIndex(0), Term(0)), |id| (id.index, id.term));
    let HardState { term, vote, .. } = hard_state;
    // The vote in a lost term is unknown. The replica does not vote until its peers readmit it.
    let (term, vote) = if base.1 > term { (base.1, None) } else { (term, vote) };
    let hard_state = HardState { term, vote, commit: base.0, ..hard_state };
    RecoveredShard { hard_state, base, last: base.0, ..RecoveredShard::default() }
}
