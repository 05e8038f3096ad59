//! Tracks which parts of a directory tree would survive a power cut.
//!
//! Syncing a file makes its size and its contents durable, and syncing a directory its names. Neither
//! implies the other. This is stricter than ext4, whose journal hides most missing syncs of names.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::{io, mem};

use crate::random::Random;

const PAGE_BYTES: u64 = 4096;

/// The changes that a power cut loses, among those that were not synced.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    All,
    /// A random half of the pages. Names and sizes survive.
    SomePages {
        seed: u64,
    },
}

/// A file or a directory after a power cut.
#[derive(Debug)]
pub enum Image {
    File(Contents),
    Directory(BTreeMap<OsString, Image>),
}

impl Image {
    pub fn empty() -> Self {
        Self::Directory(BTreeMap::new())
    }
}

#[derive(Clone, Debug, Default)]
pub struct Contents {
    size: u64,
    /// The pages that are not all zeros, by number.
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Contents {
    /// Copies the size and some `pages` of `file`.
    fn update(&mut self, file: &File, pages: impl IntoIterator<Item = u64>) -> io::Result<()> {
        self.size = file.metadata()?.len();
        for number in pages {
            let (offset, mut page) = (number * PAGE_BYTES, vec![0; PAGE_BYTES as usize]);
            let length = self.size.saturating_sub(offset).min(PAGE_BYTES);
            file.read_exact_at(&mut page[..length as usize], offset)?;
            match page == [0; PAGE_BYTES as usize] {
                true => self.pages.remove(&number),
                false => self.pages.insert(number, page),
            };
        }
        Ok(())
    }
}

#[derive(Debug)]
enum Inode {
    File { synced: Contents, dirty: BTreeSet<u64> },
    Directory { synced: BTreeMap<OsString, usize> },
}

#[derive(Debug)]
pub struct Medium {
    /// The root comes first. Removed files stay, because their names may come back.
    inodes: Vec<Inode>,
    /// Positions in `inodes` by inode number, which the underlying file system may reuse.
    positions: BTreeMap<u64, usize>,
}

impl Medium {
    /// Creates `root` with the files of `image`, which are all durable.
    pub fn new(image: &Image, root: &Path) -> io::Result<Self> {
        let mut medium = Self { inodes: Vec::new(), positions: BTreeMap::new() };
        medium.unpack(image, root)?;
        Ok(medium)
    }

    fn unpack(&mut self, image: &Image, path: &Path) -> io::Result<()> {
        match image {
            Image::File(contents) => {
                let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
                for (number, page) in &contents.pages {
                    file.write_all_at(page, number * PAGE_BYTES)?;
                }
                let inode = Inode::File { synced: contents.clone(), dirty: BTreeSet::new() };
                self.insert(file.metadata()?.ino(), inode);
                file.set_len(contents.size)
            }
            Image::Directory(entries) => {
                DirBuilder::new().mode(0o700).create(path)?;
                self.add(&path.metadata()?);
                entries
                    .iter()
                    .try_for_each(|(name, image)| self.unpack(image, &path.join(name)))?;
                self.sync(&File::open(path)?)
            }
        }
    }

    /// Records a new file or directory.
    pub fn add(&mut self, metadata: &Metadata) {
        let inode = match metadata.is_dir() {
            true => Inode::Directory { synced: BTreeMap::new() },
            false => Inode::File { synced: Contents::default(), dirty: BTreeSet::new() },
        };
        self.insert(metadata.ino(), inode);
    }

    fn insert(&mut self, number: u64, inode: Inode) {
        self.positions.insert(number, self.inodes.len());
        self.inodes.push(inode);
    }

    /// Records that these `bytes` of a file were written or cut off.
    pub fn change(&mut self, inode: u64, bytes: Range<u64>) {
        if let Inode::File { dirty, .. } = &mut self.inodes[self.positions[&inode]] {
            dirty.extend(bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES));
        }
    }

    pub fn sync(&mut self, file: &File) -> io::Result<()> {
        match &mut self.inodes[self.positions[&file.metadata()?.ino()]] {
            Inode::File { synced, dirty } => synced.update(file, mem::take(dirty))?,
            Inode::Directory { synced } => {
                synced.clear();
                for entry in fs::read_dir(format!("/proc/self/fd/{}", file.as_raw_fd()))? {
                    let entry = entry?;
                    synced.insert(entry.file_name(), self.positions[&entry.metadata()?.ino()]);
                }
            }
        }
        Ok(())
    }

    /// Marks the pages of a file as clean, as Linux does. Reads still return them, but no later sync
    /// writes them.
    pub fn fail_sync(&mut self, inode: u64) {
        if let Some(&at) = self.positions.get(&inode)
            && let Inode::File { dirty, .. } = &mut self.inodes[at]
        {
            dirty.clear();
        }
    }

    pub fn image(&self, root: &Path, loss: Loss) -> io::Result<Image> {
        match loss {
            Loss::All => Ok(self.synced(0)),
            Loss::SomePages { seed } => self.torn(root, &mut Random::new(seed)),
        }
    }

    fn synced(&self, at: usize) -> Image {
        match &self.inodes[at] {
            Inode::File { synced, .. } => Image::File(synced.clone()),
            Inode::Directory { synced } => {
                let entries = synced.iter().map(|(name, at)| (name.clone(), self.synced(*at)));
                Image::Directory(entries.collect())
            }
        }
    }

    fn torn(&self, path: &Path, random: &mut Random) -> io::Result<Image> {
        let inode = &self.inodes[self.positions[&path.metadata()?.ino()]];
        if let Inode::File { synced, dirty } = inode {
            let mut contents = synced.clone();
            let written = dirty.iter().copied().filter(|_| random.below(2) == 0);
            contents.update(&File::open(path)?, written)?;
            return Ok(Image::File(contents));
        }
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            entries.insert(entry.file_name(), self.torn(&entry.path(), random)?);
        }
        Ok(Image::Directory(entries))
    }
}
