//! Makes the path to a directory durable, and tolerates missing files.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Syncs the directories above `dir` on its file system, as far up as the process may read them.
///
/// A directory that exists need not be durable: an earlier process may have created it, and failed or
/// died before its sync.
pub fn sync_parents(dir: &Path) -> io::Result<()> {
    let device = dir.metadata()?.dev();
    // Unlike the components of the path, `..` also leads through the target of a symbolic link.
    let (mut path, mut inode) = (dir.to_owned(), dir.metadata()?.ino());
    loop {
        path.push("..");
        let parent = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(()),
            parent => parent?,
        };
        let found = parent.metadata()?;
        if found.dev() != device || found.ino() == inode {
            return Ok(());
        }
        parent.sync_all()?;
        inode = found.ino();
    }
}

/// Turns the error for a missing file or directory into `None`.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
