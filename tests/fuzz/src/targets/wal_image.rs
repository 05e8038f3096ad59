//! A compact encoding of a log directory, so that mutating the bytes mutates the log.
//!
//! ```text
//! image = file ...
//! file  = name u8 | blocks of the file u8 | stored blocks u8 | stored block ...
//! block = length u16 LE | that many bytes; zeros up to 4096
//! ```
//!
//! A `tail-N-G` file is empty, and its block count encodes G. Truncated input is decoded as far as
//! it goes, so every input is valid.

use std::collections::BTreeMap;
use std::ops::Range;

use super::wal_oracle::{BLOCK, mend_segment};

/// Maximum number of files. Further ones are ignored.
const FILES_MAX: usize = 8;
/// Maximum number of blocks in a file.
const BLOCKS_MAX: u8 = 0x3f;
/// Flag in the size byte: the file ends in the middle of a block.
const CUT: u8 = 0x40;
/// Bytes missing from a file's last block if `CUT` is set.
const CUT_BYTES: usize = 100;

/// File numbers chosen to provoke overflows. The four highest numbers in a name byte map to these.
const LARGE_NUMBERS: [u64; 4] = [1 << 32, 1 << 62, u64::MAX - 1, u64::MAX];
const LARGE_FROM: u8 = 0x40 - LARGE_NUMBERS.len() as u8;

/// The kinds of files, indexed by the top two bits of the name byte.
const KINDS: [&str; 4] = [TAIL, "seg", "spare", "fill"];
const TAIL: &str = "tail";

/// One encoded file.
struct File {
    name: u8,
    bytes: usize,
    /// The ranges of the stored blocks in the input.
    blocks: Vec<Range<usize>>,
}

impl File {
    fn name(&self) -> String {
        let low = self.name & 0x3f;
        let number = match low.checked_sub(LARGE_FROM) {
            Some(place) => LARGE_NUMBERS[usize::from(place)],
            None => u64::from(low),
        };
        match KINDS[usize::from(self.name >> 6)] {
            TAIL => format!("{TAIL}-{number:016x}-{:016x}", self.bytes.div_ceil(BLOCK)),
            kind => format!("{kind}-{number:016x}"),
        }
    }

    fn contents(&self, image: &[u8]) -> Vec<u8> {
        if KINDS[usize::from(self.name >> 6)] == TAIL {
            return Vec::new();
        }
        let mut bytes = vec![0; self.bytes];
        for (place, block) in bytes.chunks_mut(BLOCK).zip(&self.blocks) {
            let len = block.len().min(place.len());
            place[..len].copy_from_slice(&image[block.start..block.start + len]);
        }
        bytes
    }
}

fn files(image: &[u8]) -> Vec<File> {
    let (mut files, mut at) = (Vec::new(), 0);
    while let Some((&[name, size, stored], _)) = image[at..].split_first_chunk()
        && files.len() < FILES_MAX
    {
        at += 3;
        let mut blocks = Vec::new();
        for _ in 0..stored.min(BLOCKS_MAX) {
            let Some((length, _)) = image[at..].split_first_chunk() else { break };
            let length = usize::from(u16::from_le_bytes(*length)).min(BLOCK);
            let start = at + 2;
            at = image.len().min(start + length);
            blocks.push(start..at);
        }
        let cut = if size & CUT == 0 { 0 } else { CUT_BYTES };
        let bytes = (usize::from(size & BLOCKS_MAX) * BLOCK).saturating_sub(cut);
        files.push(File { name, bytes, blocks });
    }
    files
}

/// Decodes the files, keyed by name. A later file replaces an earlier one of the same name.
pub(super) fn unpack(image: &[u8]) -> BTreeMap<String, Vec<u8>> {
    files(image).into_iter().map(|file| (file.name(), file.contents(image))).collect()
}

/// Encodes `files`, which must have log file names with small numbers.
///
/// # Panics
/// If a file does not meet these conditions.
pub(super) fn pack(files: &BTreeMap<String, Vec<u8>>) -> Vec<u8> {
    let mut image = Vec::new();
    for (name, contents) in files {
        let mut parts = name.split('-');
        let kind = parts.next().and_then(|kind| KINDS.iter().position(|known| *known == kind));
        let small = |number| u8::from_str_radix(number, 16).expect("a small number");
        let number = parts.next().map(small).expect("a name of the log");
        let blocks = parts.next().map_or(contents.len().div_ceil(BLOCK), |it| small(it).into());
        assert!(number < LARGE_FROM && blocks <= usize::from(BLOCKS_MAX));
        image.push((kind.expect("a name of the log") as u8) << 6 | number);
        image.push(blocks as u8);
        let used = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        let stored: Vec<&[u8]> = contents[..used(contents)].chunks(BLOCK).collect();
        image.push(stored.len() as u8);
        for block in stored {
            let block = &block[..used(block)];
            image.extend((block.len() as u16).to_le_bytes());
            image.extend_from_slice(block);
        }
    }
    image
}

/// Repairs the checksums of all segments in place, as far as their bytes are stored in the input.
pub(super) fn mend(image: &mut [u8]) {
    let relink = crc32fast::hash(image).is_multiple_of(3);
    for file in files(image) {
        let mut contents = file.contents(image);
        mend_segment(&mut contents, relink);
        for (place, block) in contents.chunks(BLOCK).zip(&file.blocks) {
            let len = block.len().min(place.len());
            image[block.start..block.start + len].copy_from_slice(&place[..len]);
        }
    }
}
