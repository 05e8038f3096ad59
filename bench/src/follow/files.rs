//! Evicts the files of a shard's log from the page cache, and reads them without Coracle.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::Instant;

use rustix::fs::{Advice, fadvise};

use super::error::FollowError;

/// The size of a raw read.
const READ_BYTES: usize = 1 << 20;

/// Evicts the files in `dir` from the page cache.
///
/// # Errors
/// [`FollowError::Files`].
pub fn evict(dir: &Path) -> Result<(), FollowError> {
    for_each_file(dir, |file| {
        // The kernel evicts only clean pages.
        file.sync_data()?;
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    })
}

/// Evicts the files in `dir`, and reads them in order. Returns the bytes per second.
///
/// # Errors
/// [`FollowError::Files`].
pub fn raw_read_rate(dir: &Path) -> Result<f64, FollowError> {
    evict(dir)?;
    let (mut buffer, mut bytes, began) = (vec![0; READ_BYTES], 0, Instant::now());
    for_each_file(dir, |mut file| {
        while let read @ 1.. = file.read(&mut buffer)? {
            bytes += read;
        }
        Ok(())
    })?;
    Ok(bytes as f64 / began.elapsed().as_secs_f64())
}

fn for_each_file(
    dir: &Path,
    mut visit: impl FnMut(File) -> io::Result<()>,
) -> Result<(), FollowError> {
    let visited = fs::read_dir(dir).and_then(|entries| {
        let paths = entries.map(|entry| entry.map(|entry| entry.path()));
        let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        paths.iter().try_for_each(|path| visit(File::open(path)?))
    });
    visited.map_err(|source| FollowError::Files { dir: dir.to_owned(), source })
}
