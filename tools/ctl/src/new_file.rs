//! An output file that is created atomically and durably. Only its owner may read it.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use super::CtlError;

pub(super) struct NewFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl NewFile {
    pub(super) fn create(path: &Path) -> Result<Self, CtlError> {
        if path.symlink_metadata().is_ok() {
            return Err(CtlError::file(
                path,
                "it already exists; remove it or choose another name",
            ));
        }
        if !parent(path).is_dir() {
            return Err(CtlError::file(parent(path), "there is no such directory"));
        }
        let temporary = tempfile::Builder::new().prefix("unfinished-").tempfile_in(parent(path));
        Ok(Self {
            temporary: temporary.map_err(|error| CtlError::file(parent(path), error.kind()))?,
            path: path.to_owned(),
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Appends `last`, syncs the file and moves it to its final name.
    pub(super) fn finish(self, last: &[u8]) -> Result<(), CtlError> {
        let Self { mut temporary, path } = self;
        let finish = || {
            temporary.write_all(last)?;
            temporary.as_file().sync_all()?;
            temporary.persist_noclobber(&path)?;
            sync_name(&path)
        };
        finish().map_err(|error| CtlError::file(&path, error))
    }
}

fn sync_name(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
