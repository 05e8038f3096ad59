//! `coraclectl recover`: brings a cluster back whose majority is gone for good, from the disks of the nodes that are left.
//!
//! ```text
//! data directories of the survivors, locked -> plan: the newest replica of each shard -> shown, confirmed
//!    -> a new data directory beside the old one: one node, alone in a new cluster -> both change places in one step
//! ```
//! **One node** goes on, whichever survivor's directory is named first. It takes the newest replica of each shard, also from
//! copies of other survivors' directories. All others join it as new nodes (`coraclectl add`). So there is one history, and
//! nothing has to be agreed upon between machines that can't agree.
//!
//! The new cluster has another identity: nodes of the old one that come back are refused.
//!
//! # When it is cut short
//! Nothing of the old directories is ever written. The new one gets its identity file last, and the place of the old one by
//! an exchange of two names, which a file system does as a whole. So whenever the power fails, the place has either all of
//! the old data or all of the new, and the old data are somewhere as they were. What was begun is in a directory
//! `NAME.recovering-*`, which may be removed.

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
use super::stored::Stored;
use plan::{Candidate, ShardPlan};

/// Entries at the end of a log among which the newest time is looked for.
const TIMED_ENTRIES: u64 = 64;

/// What to bring back.
#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Data directory of the surviving node, which must not run.
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Copies of the data directories of other survivors; read-only.
    #[arg(value_name = "COPY")]
    pub copies: Vec<PathBuf>,
    /// Write the new data directory here and leave the old one in place: to clone a cluster, or if DIR is a mount point.
    #[arg(long, value_name = "NEW_DIR")]
    pub to: Option<PathBuf>,
    /// Continue although some shards are lost entirely; they start empty.
    #[arg(long)]
    pub empty_shards: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub yes: bool,
}

/// A survivor whose directory nobody else can use meanwhile.
struct Survivor {
    stored: Stored,
    _lock: StoredNodeLock,
}

/// All that is decided before anything is written.
struct Recovery {
    survivors: Vec<Survivor>,
    shards: Vec<ShardPlan>,
    /// When the newest write of each shard was made, in milliseconds since 1970.
    newest_ms: BTreeMap<ShardId, u64>,
    /// Members that are not among the survivors.
    lost: Vec<NodeId>,
    /// Where the new directory will be.
    target: PathBuf,
    /// Where the old one will be.
    aside: PathBuf,
}

impl Recovery {
    /// Returns whether the survivors are a majority of every shard, so that they need no recovery.
    fn has_quorum(&self) -> bool {
        self.shards.iter().all(|plan| plan.has_quorum)
    }

    /// The survivor that goes on.
    fn first(&self) -> &StoredNode {
        &self.survivors[0].stored.node
    }
}

fn unfit(error: impl std::fmt::Display) -> CtlError {
    CtlError::Unfit(error.to_string())
}

/// Says what will be lost, asks, and does it. What is decided, and what came of it, goes to `out`.
///
/// # Errors
/// It is not done; the old data are as they were.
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

/// Reads and locks all directories, and decides.
fn look(args: &RecoverArgs) -> Result<Recovery, CtlError> {
    let mut survivors: Vec<Survivor> = Vec::new();
    for dir in std::iter::once(&args.dir).chain(&args.copies) {
        let dir = match dir.canonicalize() {
            Ok(dir) => dir,
            Err(_) => dir.clone(), // what is wrong with it is said next
        };
        let node = StoredNode::read(&dir).map_err(unfit)?;
        if let Some(first) = survivors.first() {
            fits(&first.stored.node, &node)?;
        }
        if let Some(twice) = survivors.iter().find(|it| it.stored.node.node() == node.node()) {
            let (one, other) = (twice.stored.node.path().display(), dir.display());
            let id = node.node();
            return Err(unfit(format!(
                "{one} and {other} are both of node {id}: name one of them"
            )));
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
    let lost = first.book().members().map(|record| record.id).filter(|id| !is_here(*id)).collect();
    let newest_ms =
        shards.iter().filter_map(|plan| Some((plan.shard, newest_ms(&survivors, plan)?))).collect();
    let (target, aside) = write::places(first.path(), args.to.as_deref())?;
    Ok(Recovery { survivors, shards, newest_ms, lost, target, aside })
}

/// Whether two nodes were in one cluster.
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
        "{one} and {other} belong to different clusters: coraclectl inspect shows them"
    )))
}

/// When the last write that is left of a shard was made, by the clock of its server.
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

/// Whether this is what `recover` is for.
fn check(recovery: &Recovery, args: &RecoverArgs) -> Result<(), CtlError> {
    if recovery.has_quorum() && args.to.is_none() {
        return Err(unfit(
            "these nodes are a majority of the voters of every shard: start them instead, and nothing is lost. To \
             make a separate cluster from their data, add --to NEW_DIR",
        ));
    }
    if recovery.shards.iter().all(|plan| plan.from.is_none()) {
        return Err(unfit("nothing is left of any shard: there is nothing to bring back"));
    }
    if !args.empty_shards && recovery.shards.iter().any(|plan| plan.from.is_none()) {
        return Err(unfit(
            "nothing is left of some shards: name copies of other nodes' data directories, or let these shards begin empty \
             with --empty-shards",
        ));
    }
    Ok(())
}

/// Has somebody agree.
fn confirm(args: &RecoverArgs, as_json: bool) -> Result<(), CtlError> {
    if args.yes {
        return Ok(());
    }
    let refused = "nothing was changed";
    if as_json || !io::stdin().is_terminal() {
        return Err(unfit(format!("{refused}: say --yes to go on, as there is nobody to ask")));
    }
    eprint!("Go on? Only 'yes' does it: ");
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    match read.is_ok() && answer.trim() == "yes" {
        true => Ok(()),
        false => Err(unfit(refused)),
    }
}
