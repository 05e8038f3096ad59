//! [`rehearse`]: upgrades a temporary copy of a backup.
//!
//! Each part of the backup is restored as a cluster of one node, which runs the new program.
//!
//! | a shard | outcome |
//! |---|---|
//! | reaches the program's version, and has no steps left | it has passed |
//! | halts, is suspended, or fails its rehearsal | it has failed, and is excluded so that the rest go on |
//! | has a kind that the program lacks | it has failed, and is not restored |
//! | is the first of a kind whose types have changed without its version | it has failed |
//! | makes no progress, like all others that are left | it has failed |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use coracle_base::{LogIndex, ShardId};
use coracle_engine::core::{MachineIssue, UpgradeState};
use coracle_io::wait::wait;
use tempfile::TempDir;

use super::ShardFailure;
use crate::app::App;
use crate::backup::format::State;
use crate::backup::limits::{REHEARSAL_STALL_MAX, RETRY_PAUSE};
use crate::backup::repository::{Backup, Repository};
use crate::backup::{BackupError, BackupInfo, Backups, NewCluster};
use crate::node::Node;
use crate::node::config::Pin;
use crate::node::local_cluster::LocalClusterConfig;

/// The size of a log segment and of the log's memory. The log gets only the steps of the upgrade.
const LOG_MIB: u32 = 16;

/// An error from [`rehearse`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RehearsalError {
    /// These shards have failed, and all others have passed. They are ordered by id.
    #[error("the rehearsal has failed for:{}", lines(.0))]
    Shards(Vec<ShardFailure>),
    /// The backup cannot be read or copied.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The node refuses the program, for example because a kind has changed, or cannot run on this host.
    #[error("cannot run the program on a copy of the backup: {0}")]
    Node(String),
}

fn lines(failures: &[ShardFailure]) -> String {
    failures.iter().flat_map(|failure| ["\n  ".to_owned(), failure.to_string()]).collect()
}

fn node_error(reason: impl ToString) -> RehearsalError {
    RehearsalError::Node(reason.to_string())
}

/// Upgrades a temporary copy of a backup to `app`, and returns the backup's description if every shard
/// passes. It needs no cluster, only reads the backup, and blocks.
///
/// Each shard whose [version](crate::versions) rises is rehearsed and switched, and all changes to its
/// tables are carried out. The other shards are only loaded. Timers and hooks run on the copy.
///
/// The copy runs on a real [`Node`], with a loopback port that has no authentication. Its files are in
/// [`std::env::temp_dir`]. It holds up to 512 shards or 256 MiB at a time, but at least one shard, or
/// all fixed ones.
///
/// ```no_run
/// # let app = coracle::App::new();
/// let backup = coracle::testing::rehearse(&app, "backups")?;
/// println!("all {} shards can be upgraded", backup.shards);
/// # Ok::<(), coracle::testing::RehearsalError>(())
/// ```
///
/// # Errors
/// [`RehearsalError::Shards`] lists every shard that fails. After any other error, some shards are
/// unchecked.
pub fn rehearse(app: &App, backups: impl Into<Backups>) -> Result<BackupInfo, RehearsalError> {
    app.check().map_err(node_error)?;
    let backups = backups.into();
    let (repository, mut backup) = backups.open()?;
    backups.check_complete(&backup.manifest, |_| true)?;
    let (repository, info, kinds) = (Arc::new(repository), backup.manifest.info(), app.kinds());
    let mut failures = Vec::new();
    backup.shards.retain(|state| {
        let unknown = state.created.as_ref().map(|it| &it.kind).filter(|it| !kinds.contains(it));
        let reason = |kind| format!("this program does not register the kind {kind:?}");
        failures.extend(unknown.map(|kind| failure(state, reason(kind))));
        unknown.is_none()
    });
    let mut app = app.clone();
    for part in backup.into_parts() {
        let dir = TempDir::with_prefix("coracle-rehearsal-")
            .map_err(BackupError::io(&std::env::temp_dir()))?;
        let shards = part.shards.clone();
        let contradicted = || {
            shards.iter().filter(|it| app.take_contradiction(ShardId(it.head.shard), kind_of(it)))
        };
        contradicted().for_each(drop);
        let node = start(&app, (&backups, repository.clone(), part), &dir)?;
        failures.extend(await_upgrade(&node, &app, &shards)?);
        let reason = "the types of its kind have changed, but its `VERSION` has not";
        failures.extend(contradicted().map(|it| failure(it, reason.to_owned())));
        app = app.without_fixed();
    }
    failures.sort_by_key(|it| it.shard);
    failures.dedup_by_key(|it| it.shard);
    if failures.is_empty() { Ok(info) } else { Err(RehearsalError::Shards(failures)) }
}

/// Returns the name of a created shard's kind. It is empty for a fixed shard.
fn kind_of(state: &State) -> &str {
    state.created.as_ref().map_or("", |it| &it.kind)
}

fn failure(state: &State, reason: String) -> ShardFailure {
    let name = state.created.as_ref().map(|it| it.name.clone());
    ShardFailure { shard: ShardId(state.head.shard), name, reason }
}

/// Restores `part` into `dir`, and starts a node on it.
fn start(
    app: &App,
    (backups, repository, part): (&Backups, Arc<Repository>, Backup),
    dir: &TempDir,
) -> Result<Node, RehearsalError> {
    let (dir, name) = (dir.path().join("cluster"), part.manifest.cluster.name.clone());
    backups.restore_opened(repository, part, &NewCluster::new(&dir, 1))?;
    let free = LocalClusterConfig::on_free_ports(dir).map_err(node_error)?;
    let mut config = LocalClusterConfig { nodes: 1, ..free }.nodes().remove(0);
    (config.cluster_id, config.pin) = (name, Pin::Never);
    (config.segment_mib, config.log_memory_mib) = (LOG_MIB, LOG_MIB.into());
    // Rehearsals and switches advance with the ticks, and a single node cannot lose an election.
    (config.election_timeout_ms, config.heartbeat_interval_ms) = (100, 20);
    Node::for_app(config, app).scrub_mib_per_s(0).start().map_err(node_error)
}

/// Waits until each of the `shards` has passed or failed, and returns the failures.
fn await_upgrade(
    node: &Node,
    app: &App,
    shards: &[State],
) -> Result<Vec<ShardFailure>, RehearsalError> {
    let core = node.handle().cores()[0].clone();
    let mut unfailed = BTreeMap::from_iter(shards.iter().map(|it| (ShardId(it.head.shard), it)));
    let (mut failures, mut applied) = (Vec::new(), BTreeMap::new());
    let mut last_progress = Instant::now();
    loop {
        thread::sleep(RETRY_PAUSE);
        let (status, metrics) = (wait(core.status()), wait(core.metrics(false)));
        let (status, metrics) = status.zip(metrics).ok_or_else(|| node_error("it has stopped"))?;
        let is_full = metrics.disk_is_full.then(|| "the disk is full".to_owned());
        if let Some(reason) = metrics.log_failure.or(is_full) {
            return Err(node_error(format!("{reason}; set TMPDIR to another directory")));
        }
        let replicas = BTreeMap::from_iter(metrics.shards.iter().map(|it| (it.shard, it)));

        let halted = status.shards.iter().filter_map(|it| Some((it.shard, it.halted.clone()?)));
        let failed = metrics.machine_issues.into_iter().filter_map(|issue| match issue {
            MachineIssue::RehearsalFailed { shard, reason, .. } => Some((shard, reason)),
            _ => None,
        });
        let mut by_version = BTreeMap::<_, Vec<_>>::new();
        for (shard, reason) in halted.chain(failed) {
            let Some(state) = unfailed.remove(&shard) else { continue };
            failures.push(failure(state, reason));
            // A replica that has failed to open does not report its version.
            let declared = app.version_of(shard, kind_of(state));
            let alike = shards.iter().filter(|it| kind_of(it) == kind_of(state));
            let reported = [state]
                .into_iter()
                .chain(alike)
                .find_map(|it| Some(replicas.get(&ShardId(it.head.shard))?.machine_version));
            let version = declared.or(reported).unwrap_or(1);
            by_version.entry(version).or_default().push(shard);
        }
        for (version, shards) in by_version {
            core.exclude_from_upgrade(shards, Some(version)).wait().map_err(node_error)?;
        }

        let mut left = unfailed.clone();
        for status in &status.shards {
            let shard = status.shard;
            let Some((state, replica)) = left.get(&shard).zip(replicas.get(&shard)) else {
                continue;
            };
            let is_loaded = status.applied > LogIndex(state.head.index);
            let has_advanced = applied.insert(shard, status.applied) != Some(status.applied);
            match replica.upgrade {
                _ if !is_loaded => last_progress = Instant::now(),
                UpgradeState::Rehearsing => last_progress = Instant::now(),
                UpgradeState::Working if has_advanced => last_progress = Instant::now(),
                UpgradeState::None if replica.is_caught_up => drop(left.remove(&shard)),
                _ => {}
            }
        }
        if left.is_empty() || last_progress.elapsed() > REHEARSAL_STALL_MAX {
            let reason = format!("its upgrade has made no progress for {REHEARSAL_STALL_MAX:?}");
            failures.extend(left.values().map(|state| failure(state, reason.clone())));
            return Ok(failures);
        }
    }
}
