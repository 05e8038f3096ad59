//! A directory of PEM files that appears whole or not at all. Only its owner may read it.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use crate::CtlError;

/// A certificate or a key. It does not implement `Debug`, which would show the key.
#[derive(Clone)]
pub(super) struct PemFile {
    pub(super) name: String,
    pub(super) text: String,
}

impl PemFile {
    /// Returns the files `STEM.crt` and `STEM.key`.
    pub(super) fn pair(stem: &str, certificate: String, key: String) -> [Self; 2] {
        [
            Self { name: format!("{stem}.crt"), text: certificate },
            Self { name: format!("{stem}.key"), text: key },
        ]
    }

    pub(super) fn read(dir: &Path, name: String) -> Result<Self, CtlError> {
        let path = dir.join(&name);
        let text = fs::read_to_string(&path).map_err(|error| CtlError::file(&path, error))?;
        Ok(Self { name, text })
    }
}

/// Returns true if `path` is taken, even by a link to nowhere.
pub(super) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Creates the directory `path` with `files`, durably, and any missing parents.
pub(super) fn create(path: &Path, files: &[PemFile]) -> Result<(), CtlError> {
    write(path, files).map_err(|error| CtlError::file(path, error))
}

fn write(path: &Path, files: &[PemFile]) -> io::Result<()> {
    let parent = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(parent)?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("unfinished-").permissions(Permissions::from_mode(0o700));
    let mut unfinished = builder.tempdir_in(parent)?;
    for PemFile { name, text } in files {
        // A key keeps its mode when it is copied out of the directory.
        let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
        let path = unfinished.path().join(name);
        let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
    }
    File::open(&unfinished)?.sync_all()?;
    // This replaces nothing but an empty directory, even if another run is at work.
    fs::rename(&unfinished, path)?;
    unfinished.disable_cleanup(true);
    File::open(parent)?.sync_all()
}
