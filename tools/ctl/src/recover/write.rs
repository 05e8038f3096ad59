//! Writes the new data directory and swaps it with the old one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use coracle::membership::Configuration;
use coracle::stored_node::{StoredNode, random_cluster_uuid};
use coracle::{ClusterUuid, CoreId, ShardId};
use coracle_engine::stored::{Rebuild, RebuildError, Start, StoredCore};
use coracle_wal::Options;
use coracle_wal::mem::run_to_end;
use futures_util::future::{Either, select};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{CtlError, Recovery, unfit};
use crate::disk::FileDisk;

/// Range of segment sizes for a new log. The node creates later segments with its configured size.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 16 << 20..=64 << 20;

/// The shards to copy from one core of a survivor.
type Share<'r> = (&'r StoredCore<FileDisk>, BTreeMap<ShardId, Start>);

/// Returns the final paths of the new and the old data directory.
pub(super) fn places(dir: &Path, to: Option<&Path>) -> Result<(PathBuf, PathBuf), CtlError> {
    if let Some(to) = to {
        let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new(".")).canonicalize();
        let name = to.file_name();
        let Some((parent, name)) = parent.ok().zip(name) else {
            return Err(unfit(format!("the parent directory of {} does not exist", to.display())));
        };
        let to = parent.join(name);
        return match to.symlink_metadata() {
            Ok(_) => {
                Err(unfit(format!("{} already exists; specify a new directory", to.display())))
            }
            Err(_) => Ok((to, dir.to_owned())),
        };
    }
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else {
        return Err(unfit("cannot replace the root directory; use --to NEW_DIR"));
    };
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).map_err(unfit);
    if device(dir)? != device(parent)? {
        return Err(unfit(format!(
            "{} is a mount point and cannot be renamed; use --to NEW_DIR and start the node on \
             that directory",
            dir.display()
        )));
    }
    let named = |count: u32| {
        let number = if count == 1 { String::new() } else { format!("-{count}") };
        parent.join(format!("{}.before-recovery{number}", name.to_string_lossy()))
    };
    let aside = (1..).map(named).find(|path| path.symlink_metadata().is_err());
    let aside =
        aside.ok_or_else(|| unfit("cannot find an unused directory name for the old data"))?;
    Ok((dir.to_owned(), aside))
}

/// Executes the recovery and returns the UUID of the new cluster.
pub(super) fn carry_out(recovery: &Recovery) -> Result<ClusterUuid, CtlError> {
    let (target, is_exchange) = (&recovery.target, recovery.target == recovery.first().path());
    let parent = target.parent().unwrap_or(Path::new("/"));
    let cannot = |what: &str, path: &Path, error: &dyn std::fmt::Display| {
        unfit(format!("cannot {what} {}: {error}; the old data is unchanged", path.display()))
    };
    if is_exchange {
        try_exchange(parent).map_err(|error| {
            unfit(format!(
                "the file system of {} cannot exchange two directories ({error}); use --to \
                 NEW_DIR and start the node on that directory",
                target.display()
            ))
        })?;
    }
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    let begun = tempfile::Builder::new().prefix(&format!("{name}.recovering-")).tempdir_in(parent);
    // The directory is deleted on drop unless it is completed.
    let begun = begun.map_err(|error| cannot("create a directory in", parent, &error))?;
    let cluster = random_cluster_uuid()
        .map_err(|error| unfit(format!("cannot generate random numbers: {error}")))?;
    let successor = recovery.first().begin_successor(begun.path(), cluster).map_err(unfit)?;
    for core in (0..recovery.first().cores()).map(CoreId) {
        let shares = shares(recovery, core);
        write_core(successor.node(), core, cluster, &shares).map_err(|error| {
            cannot(&format!("write the new data of core {core} to"), begun.path(), &error)
        })?;
    }
    successor.finish().map_err(unfit)?;
    // The directory is complete and must no longer be deleted.
    let begun = begun.keep();
    let sync = || File::open(parent)?.sync_all();
    let put = |from: &Path, to: &Path, flags: RenameFlags| {
        renameat_with(CWD, from, CWD, to, flags).map_err(io::Error::from).and_then(|()| sync())
    };
    let placed = match is_exchange {
        false => put(&begun, target, RenameFlags::NOREPLACE),
        // Move the new directory to the path meant for the old data, then swap the two. This way,
        // the old data is never under a temporary name.
        true => put(&begun, &recovery.aside, RenameFlags::NOREPLACE)
            .and_then(|()| put(&recovery.aside, target, RenameFlags::EXCHANGE)),
    };
    placed.map_err(|error| {
        unfit(format!(
            "the new data directory is complete, but could not be moved to {}: {error}. Use \
             coraclectl inspect to look for the cluster uuid {cluster} in {} and {}, and rename \
             the directories manually",
            target.display(),
            begun.display(),
            recovery.aside.display()
        ))
    })?;
    Ok(cluster)
}

/// Checks that two directories in `parent` can be swapped atomically.
fn try_exchange(parent: &Path) -> io::Result<()> {
    let one = tempfile::Builder::new().prefix(".recovering-").tempdir_in(parent)?;
    let other = tempfile::Builder::new().prefix(".recovering-").tempdir_in(parent)?;
    Ok(renameat_with(CWD, one.path(), CWD, other.path(), RenameFlags::EXCHANGE)?)
}

/// Returns the shards for `core` of the new node, grouped by source.
fn shares(recovery: &Recovery, core: CoreId) -> Vec<Share<'_>> {
    let first = recovery.first();
    let members = Configuration::of_voters([first.node()]).unwrap_or_default();
    let mut shares: BTreeMap<(usize, CoreId), Share<'_>> = BTreeMap::new();
    for plan in &recovery.shards {
        if CoreId::hosting(plan.shard, first.shards(), first.cores()) != core {
            continue;
        }
        let start =
            Start { term: plan.term, commit: plan.committed, configuration: members.clone() };
        let all = || {
            let survivors = recovery.survivors.iter().enumerate();
            survivors.flat_map(|(place, it)| {
                let logs = it.stored.logs.iter();
                logs.filter_map(move |logs| Some((place, logs.core, logs.found.as_ref().ok()?)))
            })
        };
        let has = |(place, from, _): &(usize, CoreId, &StoredCore<FileDisk>)| {
            let stored = &recovery.survivors[*place].stored;
            let own = CoreId::hosting(plan.shard, stored.node.shards(), stored.node.cores());
            plan.from == Some(stored.node.node()) && *from == own
        };
        // A shard that no survivor has starts empty, so any source will do.
        let source = all().find(has).or_else(|| all().next());
        if let Some((place, from, found)) = source {
            let share = shares.entry((place, from)).or_insert_with(|| (found, BTreeMap::new()));
            share.1.insert(plan.shard, start);
        }
    }
    shares.into_values().collect()
}

fn write_core(
    node: &StoredNode,
    core: CoreId,
    cluster: ClusterUuid,
    shares: &[Share<'_>],
) -> Result<(), RebuildError> {
    let known = shares.iter().map(|(from, _)| from.log().segment_bytes()).max().unwrap_or(0);
    let mut options = Options::default();
    options.log_id = node.log_id(core);
    options.segment_bytes = known.clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end());
    run_to_end(async {
        let disk = FileDisk::writing(&node.core_dir(core));
        let (rebuild, driver) = Rebuild::begin(disk, options, cluster).await?;
        let work = async {
            for (from, shards) in shares {
                rebuild.take(from, shards).await?;
            }
            rebuild.close().await
        };
        let (work, driver) = (std::pin::pin!(work), std::pin::pin!(driver.run()));
        match select(work, driver).await {
            Either::Left((done, _)) => done,
            // The driver has closed the log or failed, and `work` receives the outcome.
            Either::Right((_, work)) => work.await,
        }
    })
}
