//! Writes a node's part of the plan into a new data directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;

use coracle::internals::stored_node::{Inherited, StoredNode};
use coracle::membership::Configuration;
use coracle::{CoreId, LogIndex, NodeId, ShardId, Term};
use coracle_engine::snapshot::SnapshotId;
use coracle_engine::stored::{Rebuild, RebuildError, Start};
use coracle_raft::EntryKind;
use coracle_shard::machine::layers::Layer;
use coracle_shard::machine::versions::Marker;
use coracle_wal::Options;
use coracle_wal::mem::run_to_end;
use futures_util::future::{Either, select};

use super::Recovery;
use super::plan::ShardPlan;
use super::survey::{Basis, Replica};
use crate::disk::FileDisk;

/// Range of segment sizes for a new log. The node creates later segments with its configured size.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 16 << 20..=64 << 20;

/// The most voters that a new catalog starts with. It adds more itself if the cluster needs them.
const CATALOG_VOTERS: usize = 3;

/// The outcome for a shard on this node.
#[derive(Clone, Copy)]
enum Fate<'r> {
    /// Its replica stays as it is.
    Kept(&'r Replica),
    /// The node becomes its only voter, with the newest replica if there is one.
    Recovered,
    /// The node has no data of it until a leader sends some. Its replica had reached this term.
    Absent(Term),
}

fn fate<'r>(recovery: &'r Recovery, shard: &ShardPlan) -> Fate<'r> {
    let (node, members) = (recovery.first().node(), recovery.members());
    let own = members.iter().find(|it| it.contents.node == node.0);
    let own = own.and_then(|it| it.contents.replicas.get(&shard.shard.0));
    let absent = Fate::Absent(Term(own.map_or(0, |it| it.term)));
    if recovery.leaves_alone(shard) {
        return own.filter(|it| it.is_intact()).map_or(absent, Fate::Kept);
    }
    let any = NodeId(members[shard.shard.0 as usize % members.len()].contents.node);
    if shard.from.filter(|_| recovery.is_shared).unwrap_or(any) == node {
        Fate::Recovered
    } else {
        absent
    }
}

/// Fills the directory `dir`, durably.
pub(super) fn node(recovery: &Recovery, dir: &Path) -> Result<(), String> {
    let Recovery { survivors, plan, .. } = recovery;
    let successor =
        recovery.first().begin_successor_among(dir, plan.cluster, &recovery.member_ids());
    let successor = successor.map_err(|error| error.to_string())?;
    for core in (0..recovery.first().cores()).map(CoreId) {
        write_core(recovery, successor.node(), core).map_err(|error| {
            format!("cannot write the new data of core {core} to {}: {error}", dir.display())
        })?;
    }
    let inherited = plan.shards.iter().filter_map(|shard| {
        let (from, replica) = match fate(recovery, shard) {
            Fate::Kept(replica) => (&survivors[0], replica),
            Fate::Recovered => (
                survivors.iter().find(|it| Some(it.stored.node.node()) == shard.from)?,
                &shard.replica,
            ),
            Fate::Absent(_) => return None,
        };
        Some(Inherited { shard: shard.shard, from: &from.state, has_files: replica.has_files })
    });
    let alone = Vec::from_iter(plan.shards.iter().filter_map(|shard| only_copy(recovery, shard)));
    successor
        .finish_with(&Vec::from_iter(inherited), &alone, &plan.created)
        .map_err(|it| it.to_string())
}

/// Returns `shard` if this node is its only voter, and the shard may have files.
fn only_copy(recovery: &Recovery, shard: &ShardPlan) -> Option<ShardId> {
    let is_alone = match fate(recovery, shard) {
        Fate::Recovered => true,
        Fate::Kept(_) => shard.voters == [recovery.first().node()].into(),
        Fate::Absent(_) => false,
    };
    let layers = recovery.survivors.iter().find_map(|it| it.state.layers(shard.shard));
    let is_durable = layers.map_or(!shard.shard.is_fixed(), |it| it.contains(&Layer::Durable));
    (is_alone && (is_durable || shard.replica.has_files)).then_some(shard.shard)
}

fn write_core(recovery: &Recovery, node: &StoredNode, core: CoreId) -> Result<(), RebuildError> {
    let logs = recovery.survivors.iter().flat_map(|it| &it.stored.logs).flat_map(|it| &it.found);
    let known = logs.map(|found| found.log().segment_bytes()).max().unwrap_or(0);
    let mut options = Options::default();
    options.log_id = node.log_id(core);
    options.segment_bytes = known.clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end());
    run_to_end(async {
        let disk = FileDisk::writing(&node.core_dir(core));
        let (rebuild, driver) = Rebuild::begin(disk, options, recovery.plan.cluster).await?;
        let work = async {
            write_shards(recovery, core, &rebuild).await?;
            if let Some(catalog) = recovery.plan.catalog.as_ref().filter(|it| hosts(node, core, it))
            {
                write_catalog(recovery, catalog, &rebuild).await?;
            }
            rebuild.close().await
        };
        match select(pin!(work), pin!(driver.run())).await {
            Either::Left((done, _)) => done,
            // The driver has closed the log or failed, and `work` receives the outcome.
            Either::Right((_, work)) => work.await,
        }
    })
}

fn hosts(node: &StoredNode, core: CoreId, shard: &ShardPlan) -> bool {
    CoreId::hosting(shard.shard, node.shards(), node.cores()) == core
}

fn start(shard: &ShardPlan, voters: &[NodeId]) -> Start {
    let configuration = Configuration::of_voters(voters.iter().copied()).unwrap_or_default();
    Start { term: shard.term, commit: shard.committed, configuration }
}

async fn write_shards(
    recovery: &Recovery,
    core: CoreId,
    to: &Rebuild<FileDisk>,
) -> Result<(), RebuildError> {
    let (alone, mut kept, mut recovered) = ([recovery.first().node()], Vec::new(), Vec::new());
    for shard in recovery.plan.shards.iter().filter(|it| hosts(recovery.first(), core, it)) {
        match fate(recovery, shard) {
            Fate::Kept(_) => kept.push(shard.shard),
            Fate::Recovered => recovered.push(shard),
            Fate::Absent(term) if shard.shard.is_fixed() => to.free(shard.shard, term).await?,
            Fate::Absent(_) => {}
        }
    }
    if let Ok(own) = &recovery.survivors[0].stored.logs[usize::from(core.0)].found {
        to.keep(own, &kept).await?;
    }
    let has_log = |shard: &ShardPlan| !matches!(shard.replica.basis, Basis::Nothing | Basis::Files);
    for stored in recovery.survivors.iter().map(|survivor| &survivor.stored) {
        for logs in &stored.logs {
            let Ok(from) = &logs.found else { continue };
            let taken = recovered.iter().filter(|it| {
                has_log(it)
                    && it.from == Some(stored.node.node())
                    && hosts(&stored.node, logs.core, it)
            });
            to.take(from, &BTreeMap::from_iter(taken.map(|it| (it.shard, start(it, &alone)))))
                .await?;
        }
    }
    for plan in recovered {
        let (shard, index, term) = (plan.shard, plan.last, Term(plan.replica.last.0));
        if !has_log(plan) {
            to.start_after(SnapshotId { shard, index, term }, &start(plan, &alone)).await?;
        }
        let marker =
            recovery.plan.history.map(|id| (EntryKind::Noop, Marker::History(id, shard).encode()));
        to.extend(shard, (index.next(), plan.term), Vec::from_iter(marker)).await?;
    }
    Ok(())
}

/// Writes the same log on each voter of the new catalog.
async fn write_catalog(
    recovery: &Recovery,
    catalog: &ShardPlan,
    to: &Rebuild<FileDisk>,
) -> Result<(), RebuildError> {
    let voters = Vec::from_iter(recovery.member_ids().into_iter().take(CATALOG_VOTERS));
    if !voters.contains(&recovery.first().node()) {
        return Ok(());
    }
    let empty = SnapshotId { shard: ShardId::CATALOG, index: LogIndex(0), term: Term(0) };
    to.start_after(empty, &start(catalog, &voters)).await?;
    let commands = recovery.plan.created.commands().map(|command| (EntryKind::Normal, command));
    to.extend(empty.shard, (empty.index.next(), catalog.term), commands.collect()).await
}
