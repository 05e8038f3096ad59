//! A source of keys, which is read twice: first to validate it, then to write its keys.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use tempfile::SpooledTempFile;

use coracle::config::host_port;

use super::redis::Server;
use super::scan::Scan;
use super::target::Target;
use crate::date::unix_ms;
use crate::rdb::{Key, Reader, Record, Writer};
use crate::{CtlError, stdio};

/// The largest copy of a pipe or a server that stays in memory. A larger copy goes to a temporary
/// file.
const COPY_IN_MEMORY_BYTES: usize = 8 << 20;

/// A key, or the kind of an unsupported key.
type Visit<'a> = dyn FnMut(Result<Key, &'static str>) -> Result<(), CtlError> + 'a;

/// The place from which keys are read.
pub(super) enum Origin {
    /// A regular file, and the position at which the RDB data starts.
    File(File, u64),
    /// RDB data that can be read only once.
    Pipe(File),
    /// A server that sends a snapshot.
    Sync(Server),
    /// A server that is read key by key.
    Scan(Server),
    /// The supported keys of a pipe or a server, as RDB data.
    Copy(SpooledTempFile),
}

impl Origin {
    /// Calls `visit` with each key, and returns the checksum of the RDB data.
    fn read(&mut self, name: &Path, visit: &mut Visit<'_>) -> Result<u64, CtlError> {
        let failed = |error| CtlError::file(name, error);
        let (input, marker): (Box<dyn Read + '_>, _) = match self {
            Self::File(file, start) => {
                file.seek(SeekFrom::Start(*start)).map_err(failed)?;
                (Box::new(file), None)
            }
            Self::Pipe(pipe) => (Box::new(pipe), None),
            Self::Sync(server) => {
                let (stream, marker) = server.sync().map_err(failed)?;
                (Box::new(stream), marker)
            }
            Self::Scan(server) => {
                let mut scan = Scan::begin(server).map_err(failed)?;
                return visit_all(name, || scan.next(), visit);
            }
            Self::Copy(copy) => {
                copy.rewind().map_err(failed)?;
                (Box::new(copy), None)
            }
        };
        let mut reader = Reader::new(BufReader::with_capacity(1 << 20, input), marker)
            .map_err(|error| CtlError::file(name, error))?;
        visit_all(name, || reader.next(), visit)
    }
}

fn visit_all<E: Display>(
    name: &Path,
    mut next: impl FnMut() -> Result<Record, E>,
    visit: &mut Visit<'_>,
) -> Result<u64, CtlError> {
    loop {
        match next().map_err(|error| CtlError::file(name, error))? {
            Record::Key(key) => visit(Ok(key))?,
            Record::Unsupported(kind) => visit(Err(kind))?,
            Record::End(checksum) => return Ok(checksum),
        }
    }
}

/// Numbers of keys, by what happens to them.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) keys: usize,
    pub(super) expired: usize,
    pub(super) unsupported: BTreeMap<&'static str, usize>,
}

impl Counts {
    pub(super) fn add(&mut self, other: &Self) {
        self.keys += other.keys;
        self.expired += other.expired;
        for (kind, count) in &other.unsupported {
            *self.unsupported.entry(kind).or_default() += count;
        }
    }
}

/// A source that has been read in full and validated.
pub(super) struct Source {
    name: PathBuf,
    origin: Origin,
    pub(super) checksum: u64,
    pub(super) counts: Counts,
    pub(super) longest_value: usize,
}

impl Source {
    /// Validates a file, or standard input for `-`.
    pub(super) fn open(path: &Path) -> Result<Self, CtlError> {
        let unopened = |error| match path.to_str().filter(|it| host_port(it).is_some()) {
            Some(address) => {
                CtlError::file(path, format!("{error}; for a server, write redis://{address}"))
            }
            None => CtlError::file(path, error),
        };
        let (name, mut file) = match stdio::is_dash(path) {
            true => (Path::new(stdio::STDIN), stdio::input()?),
            false => (path, File::open(path).map_err(unopened)?),
        };
        let failed = |error| CtlError::file(name, error);
        let kind = file.metadata().map_err(failed)?.file_type();
        if kind.is_dir() {
            return Err(CtlError::file(
                name,
                "this is a directory; name an RDB file, or use coraclectl restore for a backup",
            ));
        }
        if !kind.is_file() {
            return Self::check(name, Origin::Pipe(file));
        }
        let start = file.stream_position().map_err(failed)?;
        Self::check(name, Origin::File(file, start))
    }

    /// Validates the keys of `origin`. Those of a pipe or a server are copied for the second pass.
    /// If the copy cannot be stored, the second pass reads the server again.
    pub(super) fn check(name: &Path, mut origin: Origin) -> Result<Self, CtlError> {
        let (mut counts, mut longest_value) = (Counts::default(), 0);
        let is_pipe = matches!(origin, Origin::Pipe(_));
        let without_copy = |error| if is_pipe { Err(no_room(name, &error)) } else { Ok(()) };
        let mut copy = match origin {
            Origin::File(..) => None,
            _ => Writer::new(SpooledTempFile::new(COPY_IN_MEMORY_BYTES))
                .map(Some)
                .or_else(|error| without_copy(error).map(|()| None))?,
        };
        let checksum = origin.read(name, &mut |record| {
            let key = match record {
                Ok(key) => key,
                Err(kind) => {
                    *counts.unsupported.entry(kind).or_default() += 1;
                    return Ok(());
                }
            };
            counts.keys += 1;
            longest_value = longest_value.max(key.value.len());
            let copied = copy.as_mut().map(|copy| copy.key(&key.name, &key.value, key.deadline_ms));
            if let Some(Err(error)) = copied {
                copy = None;
                without_copy(error)?;
            }
            Ok(())
        })?;
        match copy.map(Writer::finish) {
            Some(Ok((copy, _))) => origin = Origin::Copy(copy),
            Some(Err(error)) => without_copy(error)?,
            None => {}
        }
        Ok(Self { name: name.to_owned(), origin, checksum, counts, longest_value })
    }

    /// Writes all keys that have not expired to the target, and waits until they are durable.
    pub(super) fn write_to(mut self, target: &mut Target) -> Result<Counts, CtlError> {
        let (progress, now_ms) = (ProgressBar::new(self.counts.keys as u64), unix_ms());
        let mut counts = Counts::default();
        if matches!(self.origin, Origin::Copy(_)) {
            counts.unsupported = self.counts.unsupported;
        }
        let written = self.origin.read(&self.name, &mut |record| {
            progress.inc(record.is_ok().into());
            match record {
                Err(kind) => *counts.unsupported.entry(kind).or_default() += 1,
                Ok(key) if key.deadline_ms.is_some_and(|ms| ms <= now_ms) => counts.expired += 1,
                Ok(key) => {
                    counts.keys += 1;
                    target.set(&key)?;
                }
            }
            Ok(())
        });
        match written.and_then(|_| target.flush()) {
            Ok(()) => Ok(counts),
            Err(error) => Err(CtlError::Refused(format!(
                "{error}; some keys may already have been written: repeat the command with --merge"
            ))),
        }
    }
}

fn no_room(name: &Path, error: &io::Error) -> CtlError {
    CtlError::file(
        name,
        format!(
            "nothing was written: cannot keep the keys in {} until all are checked ({}); set \
             TMPDIR to a writable directory with enough space",
            tempfile::env::temp_dir().display(),
            error.kind()
        ),
    )
}
