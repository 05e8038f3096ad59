//! [`Places`]: puts a new data directory in place, so that an interrupted run can be repeated.
//!
//! The old directory is never written to. The new one has a [`Note`] until a node starts on it.
//!
//! | the new directory is | the old one is | a repeated run |
//! |---|---|---|
//! | `NAME.recovering-*`, perhaps incomplete | `NAME` | deletes the new one, and starts again |
//! | `NAME.before-recovery` | `NAME` | does the same |
//! | `NAME`, after an atomic exchange | `NAME.before-recovery` | repeats the report in the note |

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use coracle::CoreId;
use coracle::internals::data_dir::RECOVERY_FILE;
use coracle::internals::stored_node::StoredNode;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{CtlError, unfit};

#[derive(Serialize, Deserialize)]
struct Note {
    /// Identifies the old directory.
    origin: String,
    /// A checksum of the command's inputs.
    command: u32,
    report: Value,
}

impl Note {
    fn read(dir: &Path) -> Option<Self> {
        serde_json::from_reader(BufReader::new(File::open(dir.join(RECOVERY_FILE)).ok()?)).ok()
    }
}

/// Returns the report of `command` if it has written `dir`, and no node has started there since.
pub(super) fn finished(dir: &Path, command: &str) -> Result<Option<Value>, CtlError> {
    let note = Note::read(dir).filter(|it| it.command == crc32fast::hash(command.as_bytes()));
    let Some(note) = note else { return Ok(None) };
    // That run may have ended between the rename and its sync.
    sync_name(dir).map_err(|error| unfit(format!("cannot sync {}: {error}", dir.display())))?;
    Ok(Some(note.report))
}

pub(super) struct Places {
    /// Final path of the new directory.
    pub target: PathBuf,
    /// Final path of the old directory.
    pub aside: PathBuf,
    is_exchange: bool,
    origin: String,
    command: u32,
}

impl Places {
    /// Chooses the paths for the successor of `node`, which must be locked.
    pub fn new(node: &StoredNode, to: Option<&Path>, command: &str) -> Result<Self, CtlError> {
        let origin = format!("{:032x}", u128::from_be_bytes(node.log_id(CoreId(0))));
        let (target, aside) = match to {
            Some(to) => (unused(to)?, node.path().to_owned()),
            None => (node.path().to_owned(), beside(node.path(), &origin)?),
        };
        let command = crc32fast::hash(command.as_bytes());
        Ok(Self { target, aside, is_exchange: to.is_none(), origin, command })
    }

    /// Lets `write` fill a new directory, and moves that to its final path.
    pub fn fill(
        &self,
        report: &Value,
        write: impl FnOnce(&Path) -> Result<(), String>,
    ) -> Result<(), CtlError> {
        let draft = self.target.with_added_extension(format!("recovering-{}", &self.origin[..8]));
        let begun = self.begin(&draft, report);
        let begun = begun.map_err(|error| format!("cannot create {}: {error}", draft.display()));
        let done = begun.and_then(|()| write(&draft)).and_then(|()| {
            let target = self.target.display();
            self.put(&draft)
                .map_err(|error| format!("cannot move the new data to {target}: {error}"))
        });
        done.map_err(|error| {
            // If this fails too, the next run deletes the rest.
            let _ = fs::remove_dir_all(&draft);
            unfit(format!("{error}; the old data is unchanged, and the command can be repeated"))
        })
    }

    fn begin(&self, draft: &Path, report: &Value) -> io::Result<()> {
        if draft.try_exists()? {
            fs::remove_dir_all(draft)?;
        }
        if self.is_exchange && is_unplaced(&self.aside, &self.origin) {
            rename(&self.aside, draft, RenameFlags::NOREPLACE)?;
            fs::remove_dir_all(draft)?;
        }
        DirBuilder::new().mode(0o700).create(draft)?;
        if self.is_exchange {
            let (one, other) = (tempfile::tempdir_in(draft)?, tempfile::tempdir_in(draft)?);
            renameat_with(CWD, one.path(), CWD, other.path(), RenameFlags::EXCHANGE).map_err(|error| {
                io::Error::other(format!(
                    "its file system cannot exchange two directories ({error}); use --to NEW_DIR \
                     and start the node on that directory"
                ))
            })?;
            one.close().and(other.close())?;
        }
        let note =
            Note { origin: self.origin.clone(), command: self.command, report: report.clone() };
        let mut file = File::create(draft.join(RECOVERY_FILE))?;
        file.write_all(&serde_json::to_vec(&note)?)?;
        file.sync_all()
    }

    fn put(&self, draft: &Path) -> io::Result<()> {
        if !self.is_exchange {
            return rename(draft, &self.target, RenameFlags::NOREPLACE);
        }
        // In this order, the old data is never under a temporary name.
        rename(draft, &self.aside, RenameFlags::NOREPLACE)?;
        rename(&self.aside, &self.target, RenameFlags::EXCHANGE)
    }
}

/// Returns true if `dir` was written from the directory `origin`, and no node has used it.
fn is_unplaced(dir: &Path, origin: &str) -> bool {
    Note::read(dir).is_some_and(|note| note.origin == origin)
}

fn rename(from: &Path, to: &Path, flags: RenameFlags) -> io::Result<()> {
    renameat_with(CWD, from, CWD, to, flags)?;
    sync_name(to)
}

fn sync_name(dir: &Path) -> io::Result<()> {
    File::open(dir.join(".."))?.sync_all()
}

/// Returns the absolute form of `to`, which must not exist.
fn unused(to: &Path) -> Result<PathBuf, CtlError> {
    let parent = to.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new(".")).canonicalize();
    let Some((parent, name)) = parent.ok().zip(to.file_name()) else {
        return Err(unfit(format!("the parent directory of {} does not exist", to.display())));
    };
    let to = parent.join(name);
    match to.symlink_metadata() {
        Ok(_) => Err(unfit(format!("{} already exists; specify a new directory", to.display()))),
        Err(_) => Ok(to),
    }
}

/// Returns the path at which to keep the old directory `dir`.
fn beside(dir: &Path, origin: &str) -> Result<PathBuf, CtlError> {
    let Some(parent) = dir.parent() else {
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
        dir.with_added_extension(format!("before-recovery{number}"))
    };
    let aside =
        (1..).map(named).find(|it| it.symlink_metadata().is_err() || is_unplaced(it, origin));
    aside.ok_or_else(|| unfit("cannot find an unused directory name for the old data"))
}
