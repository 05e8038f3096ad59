//! The commands for the backups of embedded state machines, which [`coracle::backup`] implements.

use std::path::{Path, PathBuf};

use coracle::NodeId;
use coracle::backup::{BackupError, BackupInfo, Backups, MissingShard, NewCluster};
use coracle::internals::backup::{self as internals, Meter, Nodes};
use coracle::status::ClusterUuid;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use serde_json::json;

use crate::date::utc;
use crate::session::Session;
use crate::show::{count_of, printable};
use crate::stdio::directory;
use crate::{CtlError, Done};

impl From<BackupError> for CtlError {
    fn from(error: BackupError) -> Self {
        Self::Unfit(printable(&error.to_string()))
    }
}

/// Returns the backups in `dir`, with a rate limit and a progress bar.
pub(super) fn open(dir: &Path, rate_mib: Option<u32>) -> Backups {
    let style = ProgressStyle::with_template("{wide_bar} {pos}/{len}, {msg}, {elapsed}");
    let bar = ProgressBar::new(0).with_style(style.expect("the template is valid"));
    Backups::new(dir).rate_limit(u64::from(rate_mib.unwrap_or(0)) << 20).on_progress(move |now| {
        bar.set_length(now.shards as u64);
        bar.set_position(now.shards_done as u64);
        bar.set_message(HumanBytes(now.bytes).to_string());
    })
}

/// Returns true if `dir` has any part of such a backup.
pub(super) fn is_in(dir: &Path) -> bool {
    let mut paths = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    paths.any(|path| path.ends_with("packs") || path.extension().is_some_and(|it| it == "backup"))
}

/// Returns a further line for each missing shard that `is_shown`.
fn gaps(info: &BackupInfo, is_shown: impl Fn(&MissingShard) -> bool) -> String {
    let line = |shard: &MissingShard| {
        let time = shard.copied_unix_ms.map(|ms| format!(", from {} UTC", utc(ms)));
        format!("\n  incomplete: {}{}", printable(&shard.to_string()), time.unwrap_or_default())
    };
    info.missing.iter().filter(|it| is_shown(it)).map(line).collect()
}

fn describe(info: &BackupInfo) -> String {
    let summary = format!(
        "backup {}: {}, {}, {} added, taken at {} UTC from cluster {:?} (uuid {})",
        info.number,
        count_of(info.shards, "shard"),
        HumanBytes(info.bytes),
        HumanBytes(info.added_bytes),
        utc(info.began_unix_ms),
        info.cluster,
        info.cluster_uuid.escape_debug()
    );
    summary + &gaps(info, |_| true)
}

pub(super) fn backup(nodes: Nodes, backups: &Backups) -> Result<Done, CtlError> {
    let info = internals::take(nodes, backups, &Meter::new(backups))?;
    Ok(Done::new(format!("finished {}", describe(&info)), json!(info)))
}

pub(crate) fn list(dir: &Path) -> Result<Done, CtlError> {
    let all = Backups::new(dir).list()?;
    let text = match all.is_empty() {
        true => "no finished backups of embedded state machines\n".to_owned(),
        false => all.iter().map(|info| describe(info) + "\n").collect(),
    };
    Ok(Done { text, json: json!({"backups": all}) })
}

pub(crate) fn prune(dir: &Path, keep: usize) -> Result<Done, CtlError> {
    let pruned = open(dir, None).prune(keep)?;
    let (backups, bytes) = (count_of(pruned.backups, "backup"), HumanBytes(pruned.bytes));
    let is_complete = Backups::new(dir).list()?.iter().any(|it| it.missing.is_empty());
    let warning = if is_complete {
        ""
    } else {
        "; no complete backup is left, but last good copies are kept"
    };
    Ok(Done::new(format!("removed {backups} and {bytes}{warning}"), json!(pruned)))
}

/// The arguments of `restore` for embedded state machines.
#[derive(Debug, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Embedded state machines")]
#[group(conflicts_with_all = ["TargetArgs", "skip_users"])]
pub(super) struct EmbeddedArgs {
    /// The backup to use [default: the newest].
    #[arg(long, value_name = "N")]
    number: Option<u32>,
    /// Write the data directories of a new cluster to NEW_DIR/node-1, NEW_DIR/node-2 and so on.
    #[arg(long, value_name = "NEW_DIR", value_parser = directory(), requires = "nodes")]
    #[arg(conflicts_with = "check")]
    into: Option<PathBuf>,
    /// The number of nodes of the new cluster.
    #[arg(long, value_name = "N", requires = "into")]
    nodes: Option<u16>,
    /// The number of cores of each node [default: 1].
    #[arg(long, value_name = "N", requires = "into")]
    cores: Option<u16>,
    /// Write only the directory of this node. Begin with node 1.
    #[arg(long, value_name = "ID", requires = "into")]
    only: Option<u64>,
    /// The UUID that the restore of node 1 has printed.
    #[arg(long, value_name = "UUID", requires = "only")]
    cluster_uuid: Option<ClusterUuid>,
    /// Restore only this created shard, into the running cluster at --admin.
    #[arg(long = "shard", value_name = "NAME")]
    #[arg(conflicts_with_all = ["check", "into", "nodes", "cores", "only", "cluster_uuid"])]
    old_name: Option<String>,
    /// The name of the restored shard, which must be free [default: its old name].
    #[arg(long = "as", value_name = "NAME", requires = "old_name")]
    #[arg(conflicts_with_all = ["check", "into"])]
    new_name: Option<String>,
    /// Accept a backup that could not copy some shards. Each gets its last good copy; without one, a
    /// created shard is left out, and a fixed one starts empty.
    #[arg(long, conflicts_with = "check")]
    incomplete: bool,
    /// Copy at most this many MiB per second.
    #[arg(long, value_name = "MIB")]
    rate_mib: Option<u32>,
}

pub(super) fn restore(
    session: &mut Session,
    dir: &Path,
    only_checks: bool,
    args: &EmbeddedArgs,
) -> Result<Done, CtlError> {
    let backups = open(dir, args.rate_mib).number(args.number).allow_incomplete(args.incomplete);
    let advise = |error| match error {
        BackupError::Incomplete(_) => CtlError::Unfit(format!(
            "{}. Choose an earlier backup with --number, or accept this one with --incomplete",
            printable(&error.to_string())
        )),
        other => other.into(),
    };
    if only_checks {
        let info = backups.verify()?;
        return Ok(Done::new(format!("intact: {}", describe(&info)), json!(info)));
    }
    let accepted = args.incomplete.then(|| internals::describe(&backups)).transpose()?;
    let gaps = |name: Option<&String>| {
        let is_shown = |it: &MissingShard| name.is_none() || it.name.as_ref() == name;
        accepted.as_ref().map(|info| gaps(info, is_shown)).unwrap_or_default()
    };
    if let Some(old) = &args.old_name {
        let (new, nodes) = (args.new_name.as_ref().unwrap_or(old), session.backup_nodes()?.1);
        let id = internals::restore_shard(nodes, &backups, (old, new), &Meter::new(&backups));
        let id = id.map_err(advise)?;
        let text = format!("restored {old:?} as {new:?}, which is shard {id}{}", gaps(Some(old)));
        return Ok(Done::new(text, json!({"id": id.0, "name": new})));
    }
    let Some((into, nodes)) = args.into.as_ref().zip(args.nodes) else {
        let advice = "these are backups of embedded state machines: pass --into NEW_DIR with \
            --nodes N, or --shard NAME, or --check";
        return Err(CtlError::file(dir, advice));
    };
    let mut cluster = NewCluster::new(into, nodes).cores(args.cores.unwrap_or(1));
    if let Some(node) = args.only {
        cluster = cluster.only(NodeId(node), args.cluster_uuid);
    }
    let uuid = backups.restore(&cluster).map_err(advise)?;
    let text = format!(
        "restored into {} with the cluster uuid {uuid}; start each node on its directory{}",
        into.display(),
        gaps(None)
    );
    Ok(Done::new(text, json!({"cluster_uuid": uuid.to_string()})))
}
