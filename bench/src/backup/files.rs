//! Evicts and copies the files in a directory tree.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

/// Evicts the files from the page cache, and returns their size.
pub fn evict(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for_each_file(dir, &mut |file| {
        bytes += file.metadata()?.len();
        file.sync_data()?; // the kernel evicts only clean pages
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    })?;
    Ok(bytes)
}

/// Copies the files into the one file `to`, and syncs it. Unlike `fs::copy`, it never shares blocks.
pub fn copy_durably(dir: &Path, to: &Path) -> io::Result<()> {
    let (mut out, mut buffer) = (File::create(to)?, vec![0; 1 << 20]);
    for_each_file(dir, &mut |mut file| {
        while let read @ 1.. = file.read(&mut buffer)? {
            out.write_all(&buffer[..read])?;
        }
        Ok(())
    })?;
    out.sync_all()
}

fn for_each_file(dir: &Path, visit: &mut dyn FnMut(File) -> io::Result<()>) -> io::Result<()> {
    fs::read_dir(dir)?.try_for_each(|entry| {
        let path = entry?.path();
        match File::open(&path) {
            Ok(_) if path.is_dir() => for_each_file(&path, visit),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()), // the node removed it
            opened => visit(opened?),
        }
    })
}
