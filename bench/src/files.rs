//! Lists, measures and reads the files of a directory tree, while a node may be deleting them.

use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

/// Returns the files below `dir`, in order.
pub fn below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in unless_gone(fs::read_dir(dir))?.into_iter().flatten() {
        let Some(entry) = unless_gone(entry)? else { continue };
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            files.extend(below(&entry.path())?);
        } else {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the segments of the write-ahead logs below `dir`, in order.
pub fn segments(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = below(dir)?;
    files
        .retain(|path| path.file_name().is_some_and(|it| it.to_string_lossy().starts_with("seg-")));
    Ok(files)
}

/// Returns the disk space of a file, or 0 if it is gone.
pub fn allocated_bytes(path: &Path) -> u64 {
    fs::symlink_metadata(path).map_or(0, |file| file.blocks() * 512)
}

/// Returns the disk space of the files below `dir`.
pub fn disk_bytes(dir: &Path) -> u64 {
    below(dir).iter().flatten().map(|path| allocated_bytes(path)).sum()
}

/// Evicts the files below `dir` from the page cache, and returns their size.
pub fn evict(dir: &Path) -> io::Result<u64> {
    sum(dir, |file| {
        file.sync_data()?; // the kernel evicts only clean pages
        fadvise(&file, 0, None, Advice::DontNeed)?;
        Ok(file.metadata()?.len())
    })
}

/// Copies the files below `dir`, and returns their size. Unlike `io::copy`, it never shares blocks.
pub fn copy(dir: &Path, mut to: impl Write) -> io::Result<u64> {
    let mut buffer = vec![0; 1 << 20];
    sum(dir, |mut file| {
        let mut bytes = 0;
        while let read @ 1.. = file.read(&mut buffer)? {
            to.write_all(&buffer[..read])?;
            bytes += read as u64;
        }
        Ok(bytes)
    })
}

fn sum(dir: &Path, mut visit: impl FnMut(File) -> io::Result<u64>) -> io::Result<u64> {
    let visit = |path: &PathBuf| {
        let bytes = unless_gone(File::open(path)).and_then(|it| it.map_or(Ok(0), &mut visit));
        bytes.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    };
    below(dir)?.iter().map(visit).sum()
}

/// Turns the error for a missing file into `None`.
pub fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
