//! Keeps other users of the machine from reading data, whatever the umask of the process is.
//!
//! Coracle's own files have mode 600. Those that other code creates are in directories with mode 700.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Gid, Uid, chownat};

/// Returns options that open a file for writing, and create it if necessary.
pub fn file() -> OpenOptions {
    File::options().write(true).create(true).truncate(false).mode(0o600).clone()
}

/// Creates `dir` and its parents, unless they exist.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Takes all permissions for `path` from everyone but its owner.
pub fn restrict(path: &Path) -> io::Result<()> {
    match fs::metadata(path)?.mode() {
        mode if mode & 0o077 == 0 => Ok(()),
        mode => fs::set_permissions(path, Permissions::from_mode(mode & !0o077)),
    }
}

/// Copies the owner of `model` to all files in `dir`, and its mode to the directory, durably. A tool
/// may run as a different user than the node.
pub fn inherit(dir: &Path, model: &Path) -> io::Result<()> {
    let (wanted, user) = (fs::metadata(model)?, fs::metadata(dir)?.uid());
    let mode = match give(dir, (wanted.uid(), wanted.gid())) {
        // A user may own a directory without being in its group. No other group gets those rights.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && user == wanted.uid() => {
            wanted.mode() & !0o070
        }
        given => given.map(|()| wanted.mode())?,
    };
    fs::set_permissions(dir, Permissions::from_mode(mode))?;
    File::open(dir)?.sync_all()
}

/// Changes the user and group of `path`, and of everything below it.
fn give(path: &Path, owner: (u32, u32)) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| give(&entry?.path(), owner))?;
    }
    if (found.uid(), found.gid()) != owner {
        // The seccomp profile of the container does not allow `lchown`.
        let (user, group) = (Uid::from_raw(owner.0), Gid::from_raw(owner.1));
        chownat(CWD, path, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        File::open(path)?.sync_all()?;
    }
    Ok(())
}
