//! [`Reporter`]: tells the [barrier](super::barrier) how far a core's replicas are from a switch.
//!
//! The size of a report depends on the number of kinds, and not on that of shards.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions::schema;

use crate::core::cluster::exclusions::Exclusions;
use crate::core::config::CoreConfig;
use crate::core::leadership::hints::LeaderHints;
use crate::core::lifecycle::created::LifecycleState;
use crate::core::lifecycle::kinds::CreatedShards;
use crate::core::replicas::ReplicaSet;
use crate::limits::STAGES_TIME_PER_REPLICA;
use crate::replica::Replica;
use crate::transport::wire::{Stage, Stages};

/// Returns the number that stands for a kind in a report.
pub(crate) fn kind_id(name: &str) -> u64 {
    Digest::of(name).into()
}

/// Like [`kind_id`], but tells apart the typed machines that the parameters of one kind select.
pub(crate) fn machine_id(shards: &CreatedShards, replica: &Replica) -> u64 {
    let name = shards.kind_of(replica.id);
    let is_selected = !shards.declared_versions.contains_key(name)
        && shards.definition(replica.id).is_some_and(|it| !it.parameters.is_empty());
    is_selected.then(|| typed_id(name, replica)).flatten().unwrap_or_else(|| kind_id(name))
}

/// Returns the number that stands for a typed machine within the kind of this `name`.
fn typed_id(name: &str, replica: &Replica) -> Option<u64> {
    let schema = replica.machine().schema();
    schema::is_typed(&schema).then(|| Digest::of(name).and(schema::machine_name(&schema)).into())
}

pub(crate) struct Reporter<E: Env> {
    pub(crate) exclusions: Rc<Exclusions<E::Disk>>,
    /// The last report, and its end. All cores of the cluster may ask at about the same time.
    cached: (Stages, Duration),
    /// Until then, a poll that asks for new trials belongs to the attempt that has caused the last ones.
    attempt_until: Duration,
}

impl<E: Env> Reporter<E> {
    pub(crate) fn new(exclusions: Rc<Exclusions<E::Disk>>) -> Self {
        Self { exclusions, cached: Default::default(), attempt_until: Duration::ZERO }
    }

    /// Has the changed replicas repeat their trials, once for each attempt to open the barrier.
    pub(crate) fn repeat_trials(
        &mut self,
        config: &CoreConfig,
        replicas: &mut [Replica],
        now: Duration,
    ) {
        if now >= std::mem::replace(&mut self.attempt_until, now + 2 * config.election_timeout) {
            replicas.iter_mut().for_each(Replica::repeat_trial);
            self.cached.1 = now;
        }
    }

    pub(crate) fn report(
        &mut self,
        config: &CoreConfig,
        replicas: &ReplicaSet<E>,
        (lifecycle, hints): (&LifecycleState, &LeaderHints),
        now: Duration,
    ) -> Stages {
        if now < self.cached.1 {
            return self.cached.0.clone();
        }
        let (shards, mut facts) = (&lifecycle.shards, Stages::new());
        for (kind, version) in &shards.declared_versions {
            facts.insert((kind_id(kind), *version, Stage::Declared), ShardId(0));
        }
        let stays = |shard| shard != ShardId::CATALOG && !lifecycle.ending.contains(&shard);
        for replica in replicas.iter().filter(|it| stays(it.id)) {
            let (shard, machine) = (replica.id, replica.machine());
            let (name, version) = (shards.kind_of(shard), machine.supported_version());
            let kind = machine_id(shards, replica);
            let is_known = !machine.has_failed_to_open();
            if is_known {
                // Parameters may select another machine, which not all nodes have a replica of.
                let is_plain = shards.definition(shard).is_none_or(|it| it.parameters.is_empty());
                // A kind's name does not tell its machines apart, and that of a type may change.
                let ids = [is_plain.then_some(kind), typed_id(name, replica)];
                for id in ids.into_iter().flatten() {
                    facts.entry((id, version, Stage::Declared)).or_insert(shard);
                }
            }
            if let Some(fingerprint) =
                schema::fingerprint(&machine.schema()).filter(|_| machine.is_ahead())
            {
                let one = typed_id(name, replica).filter(|_| name.is_empty()).unwrap_or(kind);
                let release = u64::from(Digest::from(one).and(version.to_le_bytes()));
                facts.entry((release, fingerprint, Stage::Built)).or_insert(shard);
            }
            let mut add = |version, it| _ = facts.entry((kind, version, it)).or_insert(shard);
            if !replica.raft.configuration().is_member(config.node)
                || replica.raft.is_freed()
                || hints.is_excluded_from(shard)
            {
                continue;
            }
            let known = is_known.then_some(version).or(shards.declared_versions.get(name).copied());
            let rises_to = if machine.is_ahead() { version } else { 0 };
            match replica.stage() {
                None => {}
                Some(_) if self.exclusions.contains(shard, known) => add(rises_to, Stage::Passed),
                Some(stage) => add(rises_to, stage),
            }
        }
        for &shard in replicas.failed.reasons.keys().filter(|shard| stays(**shard)) {
            let name = shards.kind_of(shard);
            if !self.exclusions.contains(shard, shards.declared_versions.get(name).copied()) {
                facts.entry((kind_id(name), 0, Stage::Unusable)).or_insert(shard);
            }
        }
        let lifetime = STAGES_TIME_PER_REPLICA * replicas.len() as u32;
        self.cached = (facts.clone(), now + lifetime.max(config.heartbeat_interval / 4));
        facts
    }
}
