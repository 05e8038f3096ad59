//! Predicts whether this process may create files and directories, without creating any.

use std::path::Path;
use std::{fs, io};

use rustix::fs::{Access, access, statfs};
use rustix::io::Errno;

/// Returns the error that creating an entry in the existing directory `dir` would return.
pub(crate) fn may_write_in(dir: &Path) -> io::Result<()> {
    access(dir, Access::WRITE_OK | Access::EXEC_OK)?;
    // The permissions of these file systems admit root, but they have no room for other entries.
    match statfs(dir).map(|found| found.f_type as u64) {
        Ok(kind) if kind == libc::PROC_SUPER_MAGIC as u64 => Err(Errno::NOENT.into()),
        Ok(kind) if kind == libc::SYSFS_MAGIC as u64 => Err(Errno::PERM.into()),
        _ => Ok(()),
    }
}

/// Returns the error that [`fs::create_dir_all`] would return for the absolute path `dir`.
pub(super) fn may_create_dir(dir: &Path) -> io::Result<()> {
    for path in dir.ancestors() {
        // A lookup below a missing directory fails before it reaches the name.
        if path.file_name().is_some_and(|name| name.len() > libc::NAME_MAX as usize) {
            return Err(Errno::NAMETOOLONG.into());
        }
        match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(_) if !path.is_dir() => return Err(Errno::EXIST.into()),
            Ok(_) if path == dir => break,
            Ok(_) => return may_write_in(path),
        }
    }
    Ok(())
}
