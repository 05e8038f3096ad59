//! `coraclectl recover`: rebuilds a cluster that has permanently lost its majority, from the disks
//! of the surviving nodes.
//!
//! ```text
//! data directories of the survivors, locked -> plan: the newest replica of each shard -> shown, confirmed
//!    -> a new data directory beside the old one: one node, alone in a new cluster -> both change places in one step
//! ```
//!
//! Only **one node** is recovered: the survivor whose directory is listed first. It takes the
//! newest replica of each shard, including from copies of other survivors' directories. All other
//! nodes join as new nodes (`coraclectl add`). This yields a single history and needs no agreement
//! between machines that have lost quorum. Durable shards come from the first directory only,
//! because their files may be shared and must match the log.
//!
//! The new cluster has a new identity, so it rejects nodes of the old cluster that come back.
//!
//! # Crash safety
//! The old directories are never written to. The new directory's identity file is written last, and
//! the two directories are then swapped with an atomic rename. After a power failure at any point,
//! the path therefore holds either all of the old data or all of the new, and the old data still
//! exists unmodified. Unfinished work is left in a directory `NAME.recovering-*`, which may be
//! deleted.

mod plan;
mod report;
mod write;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, IsTerminal as _, Write};
use std::path::PathBuf;

use coracle::stored_node::{StoredNode, StoredNodeLock};
use coracle::{ClusterUuid, LogIndex, NodeId, ShardId};
use coracle_engine::stored::{Depth, StoredEntry};
use coracle_wal::mem::run_to_end;
use serde_json::json;

use super::CtlError;
use super::inspect::entry;
use super::stdio::directory;
use super::stored::Stored;
use plan::{Candidate, ShardPlan};

/// Number of entries at the end of a log that are searched for the latest timestamp.
const TIMED_ENTRIES: u64 = 64;

/// The arguments of `recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Data directory of the surviving node, which must be stopped.
    #[arg(value_name = "DIR", value_parser = directory())]
    pub dir: PathBuf,
    /// Copies of the data directories of other survivors; read-only.
    #[arg(value_name = "COPY", value_parser = directory())]
    pub copies: Vec<PathBuf>,
    /// Write the new data directory here and leave the old one in place: to clone a cluster, or if
    /// DIR is a mount point.
    #[arg(long, value_name = "NEW_DIR", value_parser = directory())]
    pub to: Option<PathBuf>,
    /// Continue even if some shards are lost entirely; they start empty.
    #[arg(long)]
    pub empty_shards: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub yes: bool,
}

/// A surviving node's data directory, locked against other processes.
struct Survivor {
    stored: Stored,
    _lock: StoredNodeLock,
}

/// The recovery plan, which is complete before anything is written.
struct Recovery {
    survivors: Vec<Survivor>,
    shards: Vec<ShardPlan>,
    /// Time of each shard's latest write, in milliseconds since the Unix epoch.
    newest_ms: BTreeMap<ShardId, u64>,
    /// Members that are not among the survivors.
    lost: Vec<NodeId>,
    /// Final path of the new directory.
    target: PathBuf,
    /// Final path of the old directory.
    aside: PathBuf,
}

impl Recovery {
    /// Returns whether the survivors form a majority of every shard, in which case no recovery is
    /// needed.
    fn has_quorum(&self) -> bool {
        self.shards.iter().all(|plan| plan.has_quorum)
    }

    /// Returns the survivor that is being recovered.
    fn first(&self) -> &StoredNode {
        &self.survivors[0].stored.node
    }
}

fn unfit(error: impl std::fmt::Display) -> CtlError {
    CtlError::Unfit(error.to_string())
}

/// Reports what will be lost, asks for confirmation, and runs the recovery. The plan and the result
/// are written to `out`.
///
/// # Errors
/// The recovery did not complete. The old data is unchanged.
pub fn run(args: &RecoverArgs, as_json: bool, out: &mut dyn Write) -> Result<(), CtlError> {
    let recovery = match look(args) {
        Ok(recovery) => recovery,
        Err(error) => {
            if as_json {
                let _ = out.write_all(error.json().as_bytes());
            }
            return Err(error);
        }
    };
    let mut document = report::json(&recovery);
    if !as_json {
        let _ = out.write_all(report::text(&recovery).as_bytes());
        let _ = out.flush();
    }
    let done = check(&recovery, args)
        .and_then(|()| confirm(args, as_json))
        .and_then(|()| write::carry_out(&recovery));
    match &done {
        Ok(cluster) => {
            document["cluster_uuid"] = json!(cluster.to_string());
            document["done"] = json!(true);
        }
        Err(error) => {
            document["error"] = json!(error.to_string());
            document["done"] = json!(false);
        }
    }
    let end = match (&done, as_json) {
        (_, true) => format!("{document:#}\n"),
        (Ok(cluster), false) => report::done(&recovery, *cluster),
        (Err(_), false) => String::new(),
    };
    let _ = out.write_all(end.as_bytes());
    done.map(|_: ClusterUuid| ())
}

/// Reads and locks all directories, and plans the recovery.
fn look(args: &RecoverArgs) -> Result<Recovery, CtlError> {
    let mut survivors: Vec<Survivor> = Vec::new();
    for dir in std::iter::once(&args.dir).chain(&args.copies) {
        let dir = match dir.canonicalize() {
            Ok(dir) => dir,
            Err(_) => dir.clone(), // the read below reports the error
        };
        let node = StoredNode::read(&dir).map_err(unfit)?;
        if node.is_durable() && !args.copies.is_empty() {
            return Err(unfit(format!(
                "the shards of {} keep their state on disk, and the files of different nodes \
                 cannot be combined; specify only one data directory. Use coraclectl inspect to \
                 find the node with the latest entries",
                dir.display()
            )));
        }
        if let Some(first) = survivors.first() {
            fits(&first.stored.node, &node)?;
        }
        if let Some(twice) = survivors.iter().find(|it| it.stored.node.node() == node.node()) {
            let (one, other) = (twice.stored.node.path().display(), dir.display());
            let id = node.node();
            return Err(unfit(format!(
                "{one} and {other} both belong to node {id}; specify only one of them"
            )));
        }
        if let created @ 1.. = node.directory().iter().len() {
            return Err(unfit(format!(
                "the cluster of {} has shards that were created at run time ({created}), which \
                 cannot be recovered this way; nothing was changed: bring back a majority of the \
                 nodes instead",
                dir.display()
            )));
        }
        if node.shards() == 0 {
            return Err(unfit(format!("{} has no shards to recover", dir.display())));
        }
        let lock = node.lock().map_err(unfit)?;
        let stored = Stored::read(&dir, Depth::Whole).map_err(unfit)?;
        survivors.push(Survivor { stored, _lock: lock });
    }
    let first = &survivors[0].stored.node;
    let mut shards = Vec::new();
    for shard in (0..first.shards()).map(ShardId) {
        let candidate = |survivor: &Survivor| {
            let found = survivor.stored.core_of(shard)?.found.as_ref().ok()?;
            found.shards.get(&shard).cloned()
        };
        let found: Vec<_> = survivors.iter().map(candidate).collect();
        let nodes = survivors.iter().map(|survivor| survivor.stored.node.node());
        let candidates: Vec<Candidate<'_>> =
            nodes.zip(&found).map(|(node, it)| Candidate { node, stored: it.as_ref() }).collect();
        shards.push(plan::choose(shard, &candidates, first.first_voters()).map_err(unfit)?);
    }
    let is_here = |id: NodeId| survivors.iter().any(|it| it.stored.node.node() == id);
    let lost =
        first.member_table().members().map(|record| record.id).filter(|id| !is_here(*id)).collect();
    let newest_ms =
        shards.iter().filter_map(|plan| Some((plan.shard, newest_ms(&survivors, plan)?))).collect();
    let (target, aside) = write::places(first.path(), args.to.as_deref())?;
    Ok(Recovery { survivors, shards, newest_ms, lost, target, aside })
}

/// Checks that two nodes belonged to the same cluster.
fn fits(first: &StoredNode, other: &StoredNode) -> Result<(), CtlError> {
    let settled = |node: &StoredNode| node.cluster().filter(|own| own.settled).map(|own| own.uuid);
    let uuids = settled(first).zip(settled(other));
    if first.cluster_id() == other.cluster_id()
        && first.shards() == other.shards()
        && uuids.is_none_or(|(one, other)| one == other)
    {
        return Ok(());
    }
    let (one, other) = (first.path().display(), other.path().display());
    Err(unfit(format!(
        "{one} and {other} belong to different clusters; check them with coraclectl inspect"
    )))
}

/// Returns the time of a shard's last surviving write, according to the server that proposed it.
fn newest_ms(survivors: &[Survivor], plan: &ShardPlan) -> Option<u64> {
    let survivor = survivors.iter().find(|it| Some(it.stored.node.node()) == plan.from)?;
    let found = survivor.stored.core_of(plan.shard)?.found.as_ref().ok()?;
    let first = LogIndex(plan.last.0.saturating_sub(TIMED_ENTRIES - 1).max(1));
    let mut newest = None;
    let mut visit = |it: StoredEntry<'_>| {
        newest = newest.max(entry::time_ms(&it));
        true
    };
    run_to_end(found.entries(plan.shard, (first, plan.last), &mut visit)).ok()?;
    newest
}

/// Checks that recovery is both necessary and possible.
fn check(recovery: &Recovery, args: &RecoverArgs) -> Result<(), CtlError> {
    if recovery.has_quorum() && args.to.is_none() {
        return Err(unfit(
            "these nodes are a majority of the voters of every shard; start them instead, and no \
             data is lost. To create a separate cluster from their data, add --to NEW_DIR",
        ));
    }
    if recovery.shards.iter().all(|plan| plan.from.is_none()) {
        return Err(unfit("nothing is left of any shard, so there is nothing to recover"));
    }
    if !args.empty_shards && recovery.shards.iter().any(|plan| plan.from.is_none()) {
        let remedy = match recovery.first().is_durable() {
            true => "recover another node",
            false => "specify copies of other nodes' data directories",
        };
        return Err(unfit(format!(
            "nothing is left of some shards; {remedy}, or use --empty-shards to start these \
             shards empty"
        )));
    }
    Ok(())
}

/// Asks the user for confirmation.
fn confirm(args: &RecoverArgs, as_json: bool) -> Result<(), CtlError> {
    if args.yes {
        return Ok(());
    }
    let refused = "nothing was changed";
    if as_json || !io::stdin().is_terminal() {
        return Err(unfit(format!(
            "{refused}: cannot ask for confirmation; pass --yes to continue"
        )));
    }
    eprint!("Type 'yes' to continue: ");
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    match read.is_ok() && answer.trim() == "yes" {
        true => Ok(()),
        false => Err(unfit(refused)),
    }
}
