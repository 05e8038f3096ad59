//! `coraclectl inspect`: shows the contents of a data directory. It only reads files and does not
//! contact any node.

pub(super) mod entry;
pub(super) mod report;

use std::io::{self, Write};
use std::path::PathBuf;

use coracle::{LogIndex, ShardId};
use coracle_engine::stored::{Depth, StoredEntry};
use coracle_wal::mem::run_to_end;
use serde_json::json;

use super::CtlError;
use super::show::count_of;
use super::stdio::directory;
use super::stored::Stored;

/// The arguments of `inspect`.
#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    /// Data directory of a node.
    #[arg(value_name = "DIR", value_parser = directory())]
    pub dir: PathBuf,
    /// List the log entries of this shard, given by number or name.
    #[arg(long, value_name = "SHARD")]
    pub shard: Option<u32>,
    /// First index to list.
    #[arg(long, value_name = "INDEX", requires = "shard")]
    pub from: Option<u64>,
    /// Last index to list.
    #[arg(long, value_name = "INDEX", requires = "shard")]
    pub to: Option<u64>,
    /// Read only what a node reads at startup, without checking old segments and snapshots for
    /// damage.
    #[arg(long)]
    pub quick: bool,
}

/// Inspects the directory and writes the report to `out`.
///
/// # Errors
/// The directory cannot be read, or has no such shard.
pub fn run(args: &InspectArgs, as_json: bool, out: &mut dyn Write) -> Result<(), CtlError> {
    let shown = show(args, as_json, out);
    if let (Err(error), true) = (&shown, as_json) {
        say(out.write_all(error.json().as_bytes()));
    }
    shown
}

fn show(args: &InspectArgs, as_json: bool, out: &mut dyn Write) -> Result<(), CtlError> {
    let is_listing = args.shard.is_some();
    let depth = if args.quick || is_listing { Depth::Quick } else { Depth::Whole };
    let unfit = |error: &dyn std::fmt::Display| CtlError::Unfit(error.to_string());
    let stored = Stored::read(&args.dir, depth).map_err(|error| unfit(&error))?;
    let Some(shard) = args.shard.map(ShardId) else {
        let text = match as_json {
            true => format!("{:#}\n", report::json(&stored)),
            false => report::text(&stored),
        };
        say(out.write_all(text.as_bytes()));
        return Ok(());
    };
    let first = LogIndex(args.from.unwrap_or(1).max(1));
    let last = LogIndex(args.to.unwrap_or(u64::MAX - 1).min(u64::MAX - 1));
    list(&stored, shard, (first, last), as_json, out)
}

/// Returns whether a write succeeded. A closed pipe (`| head`) does not fail the command.
fn say(written: io::Result<()>) -> bool {
    written.is_ok()
}

/// Lists entries one at a time, because they may not all fit in memory.
fn list(
    stored: &Stored,
    shard: ShardId,
    range: (LogIndex, LogIndex),
    as_json: bool,
    out: &mut dyn Write,
) -> Result<(), CtlError> {
    let Some(logs) = stored.core_of(shard) else {
        let count = count_of(stored.node.shards() as usize, "shard");
        return Err(CtlError::Unfit(format!(
            "there is no shard {shard}: the cluster has {count}, numbered from 0"
        )));
    };
    let found = match &logs.found {
        Ok(found) => found,
        Err(error) => return Err(CtlError::Unfit(report::core_error(logs.core, error))),
    };
    let mut out = io::BufWriter::new(out);
    let (mut count, mut next) = (0_u64, None);
    if as_json {
        say(write!(out, "{{\"shard\": {shard}, \"entries\": ["));
    }
    let mut visit = |entry: StoredEntry<'_>| {
        let written = match as_json {
            true => {
                let separator = if count == 0 { "" } else { "," };
                write!(out, "{separator}\n{}", entry_json(shard, &entry))
            }
            false => {
                let (index, term) = (entry.index, entry.term);
                let gap = next
                    .filter(|next| *next != index)
                    .map_or(Ok(()), |next| writeln!(out, "{next}-{}  CAN'T BE READ", index.prev()));
                gap.and_then(|()| {
                    writeln!(out, "{index}  term {term}  {}", entry::text(shard, &entry))
                })
            }
        };
        (count, next) = (count + 1, Some(entry.index.next()));
        say(written)
    };
    let listed = run_to_end(found.entries(shard, range, &mut visit));
    if as_json {
        say(writeln!(out, "\n]}}"));
    } else if count == 0 {
        say(writeln!(
            out,
            "shard {shard} has no entries in this range; omit --shard to see its range"
        ));
    }
    say(out.flush());
    listed.map_err(|error| CtlError::Unfit(report::core_error(logs.core, &error)))
}

fn entry_json(shard: ShardId, entry: &StoredEntry<'_>) -> serde_json::Value {
    json!({
        "index": entry.index.0,
        "term": entry.term.0,
        "kind": entry::kind(entry),
        "bytes": entry.payload.len(),
        "time_ms": entry::time_ms(entry),
        "text": entry::text(shard, entry),
    })
}
