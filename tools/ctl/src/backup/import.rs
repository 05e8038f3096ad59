//! Writes the string keys of RDB files or running Redis servers to a cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use serde_json::json;

use super::redis::{Server, Url};
use super::target::{Target, TargetArgs};
use super::{note_on, unix_ms};
use crate::rdb::{Key, Reader, Record};
use crate::session::Session;
use crate::show::count_of;
use crate::{CtlError, Done};

/// The arguments of `import`.
#[derive(Debug, clap::Args)]
pub struct ImportArgs {
    /// RDB files, or running servers as `redis[s]://[USER@]HOST:PORT`; for a Redis Cluster, list
    /// each master.
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// File with the password for these servers.
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// Skip keys that Coracle cannot store, such as hashes and lists, instead of rejecting the
    /// source.
    #[arg(long)]
    skip_unsupported: bool,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) fn import(session: &mut Session, args: &ImportArgs) -> Result<Done, CtlError> {
    let mut target = Target::open(session, &args.target)?;
    let (mut sources, mut unsupported) = (Vec::new(), BTreeMap::<_, usize>::new());
    for name in &args.sources {
        let source = match name.to_str().filter(|name| name.contains("://")) {
            None => Source::open(name)?,
            Some(url) => {
                let server =
                    Server::new(session, Url::parse(url)?, args.source_password_file.as_deref())?;
                Source::check(name, server.sync().and_then(spool))?
            }
        };
        target.check_value_size(source.longest_value)?;
        source
            .unsupported
            .iter()
            .for_each(|(kind, count)| *unsupported.entry(*kind).or_default() += count);
        sources.push(source);
    }
    let listed = Vec::from_iter(unsupported.iter().map(|(kind, count)| format!("{kind}: {count}")))
        .join(", ");
    if !listed.is_empty() && !args.skip_unsupported {
        return Err(CtlError::Unfit(format!(
            "nothing was imported: Coracle cannot store some keys ({listed}); use \
             --skip-unsupported to skip them"
        )));
    }
    let expired =
        sources.iter().map(|source| source.write_to(&mut target)).sum::<Result<usize, _>>()?;
    let keys = sources.iter().map(|source| source.keys).sum::<usize>().saturating_sub(expired);
    let skipped = if listed.is_empty() { listed } else { format!("; skipped {listed}") };
    let text = format!("imported {}{}{skipped}", count_of(keys, "key"), note_on(expired));
    Ok(Done::new(text, json!({"keys": keys, "expired": expired, "skipped": unsupported})))
}

/// Copies a stream to a temporary file, so that it can be read twice.
fn spool(mut stream: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    io::copy(&mut stream, &mut file).map(|_| file)
}

/// An RDB file that has been read in full and validated.
pub(super) struct Source {
    name: PathBuf,
    file: File,
    pub(super) checksum: u64,
    keys: usize,
    longest_value: usize,
    unsupported: BTreeMap<&'static str, usize>,
}

impl Source {
    pub(super) fn open(path: &Path) -> Result<Self, CtlError> {
        if path.is_dir() {
            return Err(CtlError::file(
                path,
                "this is a directory; name an RDB file, or use coraclectl restore for a backup",
            ));
        }
        Self::check(
            path,
            File::open(path).and_then(|file| if path.is_file() { Ok(file) } else { spool(file) }),
        )
    }

    fn check(name: &Path, file: io::Result<File>) -> Result<Self, CtlError> {
        let file = file.map_err(|error| CtlError::file(name, error))?;
        let (mut keys, mut longest_value, mut unsupported) = (0, 0, BTreeMap::new());
        let checksum = read(name, &file, |record| {
            match record {
                Ok(key) => (keys, longest_value) = (keys + 1, key.value.len().max(longest_value)),
                Err(kind) => *unsupported.entry(kind).or_default() += 1,
            }
            Ok(())
        })?;
        Ok(Self { name: name.to_owned(), file, checksum, keys, longest_value, unsupported })
    }

    /// Writes all keys to the target and waits until they are durable. Returns the number of keys
    /// skipped as expired.
    pub(super) fn write_to(&self, target: &mut Target) -> Result<usize, CtlError> {
        target.check_value_size(self.longest_value)?;
        let (progress, now_ms, mut expired) = (ProgressBar::new(self.keys as u64), unix_ms(), 0);
        let written = read(&self.name, &self.file, |record| {
            let Ok(key) = record else { return Ok(()) };
            progress.inc(1);
            if key.deadline_ms.is_some_and(|deadline| deadline <= now_ms) {
                expired += 1;
                return Ok(());
            }
            target.set(&key)
        });
        match written.and_then(|_| target.flush()) {
            Ok(()) => Ok(expired),
            Err(error) => Err(CtlError::Refused(format!(
                "{error}; some keys may already have been written: repeat the command with --merge"
            ))),
        }
    }
}

/// Calls `visit` with each key, or with the type of an unsupported key, and returns the checksum.
fn read(
    name: &Path,
    mut file: &File,
    mut visit: impl FnMut(Result<Key, &'static str>) -> Result<(), CtlError>,
) -> Result<u64, CtlError> {
    file.rewind().map_err(|error| CtlError::file(name, error))?;
    let mut reader = Reader::new(BufReader::with_capacity(1 << 20, file))
        .map_err(|error| CtlError::file(name, error))?;
    loop {
        match reader.next().map_err(|error| CtlError::file(name, error))? {
            Record::Key(key) => visit(Ok(key))?,
            Record::Unsupported(kind) => visit(Err(kind))?,
            Record::End(checksum) => return Ok(checksum),
        }
    }
}
