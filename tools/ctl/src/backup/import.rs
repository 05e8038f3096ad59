//! Writes the string keys of RDB files or running Redis servers to a cluster.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::note_on;
use super::redis::{Server, Url};
use super::source::{Counts, Origin, Source};
use super::target::{Target, TargetArgs};
use crate::session::Session;
use crate::show::count_of;
use crate::{CtlError, Done, stdio};

/// The arguments of `import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// RDB files, - for standard input, or running servers as `redis[s]://[USER@]HOST:PORT`; for a
    /// Redis Cluster, list each master.
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// File with the password for these servers.
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// Read running servers key by key, with SCAN, instead of requesting a snapshot. This works
    /// with any version, and with servers that refuse replicas.
    #[arg(long)]
    scan: bool,
    /// Skip keys that Coracle cannot store, such as hashes and lists, instead of rejecting the
    /// source.
    #[arg(long)]
    skip_unsupported: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) fn import(session: &mut Session, args: &ImportArgs) -> Result<Done, CtlError> {
    if args.sources.iter().filter(|name| stdio::is_dash(name)).count() > 1 {
        return Err(CtlError::Unfit("standard input can be read only once".to_owned()));
    }
    if args.scan && args.sources.iter().all(|name| url_in(name).is_none()) {
        return Err(CtlError::Unfit(
            "--scan reads running servers; load the file into one, and name it as redis://HOST:PORT"
                .to_owned(),
        ));
    }
    let mut target = Target::open(session, &args.target)?;
    let (mut sources, mut checked) = (Vec::new(), Counts::default());
    for name in &args.sources {
        let source = match url_in(name) {
            None => Source::open(name)?,
            Some(url) => {
                let server =
                    Server::new(session, Url::parse(url)?, args.source_password_file.as_deref())?;
                let origin = if args.scan { Origin::Scan(server) } else { Origin::Sync(server) };
                Source::check(name, origin)?
            }
        };
        target.check_value_size(source.longest_value)?;
        checked.add(&source.counts);
        sources.push(source);
    }
    if let (Some(listed), false) = (list_unsupported(&checked), args.skip_unsupported) {
        return Err(CtlError::Unfit(format!(
            "nothing was imported: Coracle cannot store some keys ({listed}); use \
             --skip-unsupported to skip them"
        )));
    }
    let mut written = Counts::default();
    for source in sources {
        written.add(&source.write_to(&mut target)?);
    }
    let (listed, Counts { keys, expired, unsupported }) = (list_unsupported(&written), written);
    let text = format!("imported {}{}", count_of(keys, "key"), note_on(expired));
    let text = match listed {
        None => text,
        Some(listed) if args.skip_unsupported => format!("{text}; skipped {listed}"),
        Some(listed) => {
            return Err(CtlError::Unfit(format!(
                "{text}, but the source has meanwhile gained keys that Coracle cannot store \
                 ({listed}); stop the applications that write to it"
            )));
        }
    };
    Ok(Done::new(text, json!({"keys": keys, "expired": expired, "skipped": unsupported})))
}

fn url_in(name: &Path) -> Option<&str> {
    name.to_str().filter(|name| name.contains("://"))
}

/// Lists the number of unsupported keys of each kind, if there are any.
fn list_unsupported(counts: &Counts) -> Option<String> {
    let kinds = counts.unsupported.iter().map(|(kind, count)| format!("{kind}: {count}"));
    Some(Vec::from_iter(kinds).join(", ")).filter(|listed| !listed.is_empty())
}
