//! Files of the log: their names, and their way from a new or a spare file to a ready segment and back.
//!
//! ```text
//!      create, allocate, zeros, sync, sync dir     header, rename, sync dir, tail
//! (nothing) ----------------------> fill-N ------------------------------> seg-N   (ready, then in use)
//!                                              header, rename, sync dir, tail|
//!                                  spare-M -------------------------------->-+
//!                                     ^         rename, sync dir             |
//!                                     +------------------------------------<-+ trimmed or cut
//!                                                            rename, sync dir|
//!                                                          archive-N <-------+ trimmed, to be kept
//! ```
//!
//! A name `seg-N` is durable, and its header too, before the first batch goes into it: a crash can only
//! lose batches, never a segment. A spare's old name is durably gone before its header is overwritten.
//!
//! Segments may bear a number again that an unused one had before; spares have numbers of their own, none of which
//! is in use twice. So no rename ever replaces a file that is of use.
//!
//! The name of the empty file `tail-N-G` says that segments up to N were made. Only then are they used. Without it nobody
//! could tell that the newest segment is gone, for only what comes behind a segment vouches for it. It costs no space and
//! no write beside the commits.

use std::io;

use crate::error::{Fault, Trouble};
use crate::format::{self, SegmentId};
use crate::limits::{BLOCK_BYTES, FILL_BYTES, HUGE_PAGE_BYTES, POSITION_MAX};
use crate::transfer;
use crate::{AlignedBuf, Disk, DiskFile, OpenMode};

/// A file of the log's directory, told by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileName {
    /// A segment with a header.
    Segment(u64),
    /// A file that may become a segment; its content means nothing.
    Spare(u64),
    /// A file that is being filled; worthless after a crash.
    Fill(u64),
    /// An empty file: segments up to this one were made.
    Tail(Tail),
}

/// The newest segment that was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tail {
    pub(crate) sequence: u64,
    /// The start that made it, and all others behind the last one with batches.
    pub(crate) generation: u64,
}

impl Tail {
    /// This segment is the newest.
    pub(crate) fn of(id: &SegmentId) -> Self {
        Self { sequence: id.sequence, generation: id.generation }
    }
}

impl FileName {
    /// Reads a name; `None` for a file that is not of the log.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (kind, numbers) = name.split_once('-')?;
        let parse =
            |number| u64::from_str_radix(number, 16).ok().filter(|number| *number <= POSITION_MAX);
        if let ("tail", Some((sequence, generation))) = (kind, numbers.split_once('-')) {
            let tail = Tail { sequence: parse(sequence)?, generation: parse(generation)? };
            return Some(Self::Tail(tail)).filter(|parsed| parsed.text() == name);
        }
        let number = parse(numbers)?;
        let parsed = match kind {
            "seg" => Self::Segment(number),
            "spare" => Self::Spare(number),
            "fill" => Self::Fill(number),
            _ => return None,
        };
        (parsed.text() == name).then_some(parsed)
    }

    /// The name in the directory.
    pub(crate) fn text(self) -> String {
        match self {
            Self::Segment(number) => format!("seg-{number:016x}"),
            Self::Spare(number) => format!("spare-{number:016x}"),
            Self::Fill(number) => format!("fill-{number:016x}"),
            Self::Tail(Tail { sequence, generation }) => {
                format!("tail-{sequence:016x}-{generation:016x}")
            }
        }
    }
}

/// Makes a new file filled with zeros for `id`, and returns it with its name. Before each write, `goes_on` gets
/// the bytes filled so far; it may delay the write, or stop the work.
pub(crate) async fn create<D: Disk>(
    disk: &D,
    id: &SegmentId,
    goes_on: impl AsyncFn(u64) -> bool,
) -> Result<(D::File, String), Trouble> {
    let name = FileName::Fill(id.sequence).text();
    let mut created = disk.open(&name, OpenMode::CreateNew).await;
    if created.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists) {
        // Left behind by an attempt that could not take it away.
        disk.remove(&name).await.map_err(Trouble::passing("removing", &name))?;
        created = disk.open(&name, OpenMode::CreateNew).await;
    }
    let file = created.map_err(Trouble::passing("creating", &name))?;
    match fill(&file, &name, id.bytes, goes_on).await {
        Ok(()) => {
            // The name must surely mean this file before it is renamed, not a leftover of that name.
            sync_dir(disk).await?;
            Ok((file, name))
        }
        Err(trouble) => {
            drop(file);
            discard(disk, &name).await;
            Err(trouble)
        }
    }
}

/// Takes away a file that is of no use, so that its blocks are not missing elsewhere. If that fails, the next attempt
/// or the next start does it.
pub(crate) async fn discard<D: Disk>(disk: &D, name: &str) {
    if let Err(error) = disk.remove(name).await {
        tracing::debug!(%error, file = name, "a file without use stays for now");
    }
}

/// Makes `id` ready from a new file filled with zeros. `tail` is as for [`set_tail`].
pub(crate) async fn prepare_new<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    id: &SegmentId,
    tail: Option<Tail>,
    goes_on: impl AsyncFn(u64) -> bool,
) -> Result<D::File, Trouble> {
    let (file, name) = create(disk, id, goes_on).await?;
    put_in_place(disk, file, &name, log_id, id, tail).await
}

/// Makes `id` ready from the spare file `name`. After trouble the file may be gone, or be no spare any more.
pub(crate) async fn prepare_spare<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    id: &SegmentId,
    tail: Option<Tail>,
    name: &str,
) -> Result<D::File, Trouble> {
    let opened = disk.open(name, OpenMode::Existing).await;
    let file = opened.map_err(Trouble::passing("opening", name))?;
    put_in_place(disk, file, name, log_id, id, tail).await
}

/// Whether the file `name` is there; if that can't be told, it is taken to be.
pub(crate) async fn exists<D: Disk>(disk: &D, name: &str) -> bool {
    let opened = disk.open(name, OpenMode::Existing).await;
    !opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Turns segment `sequence` into spare number `number`, which no other has. Returns its name; `None` if the segment is
/// not there any more.
pub(crate) async fn retire<D: Disk>(
    disk: &D,
    sequence: u64,
    number: u64,
) -> Result<Option<String>, Trouble> {
    let to = FileName::Spare(number).text();
    Ok(rename_away(disk, sequence, &to).await?.then_some(to))
}

/// Gives segment `sequence` a name that the log ignores.
pub(crate) async fn archive<D: Disk>(disk: &D, sequence: u64) -> Result<bool, Trouble> {
    rename_away(disk, sequence, &format!("archive-{sequence:016x}")).await
}

/// Whether the segment was there.
async fn rename_away<D: Disk>(disk: &D, sequence: u64, to: &str) -> Result<bool, Trouble> {
    let from = FileName::Segment(sequence).text();
    let there = match disk.rename(&from, to).await {
        Ok(()) => true,
        // Taken away by hand. Nobody needs it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(Trouble::passing("renaming", &from)(error)),
    };
    sync_dir(disk).await?;
    Ok(there)
}

/// Writes the summary of segment `sequence`. Nothing rests on it: it is not flushed, and a failure is
/// worth a line in the program's log.
pub(crate) async fn summarize<D: Disk>(
    disk: &D,
    sequence: u64,
    offset: u64,
    buf: AlignedBuf,
) -> bool {
    let name = FileName::Segment(sequence).text();
    let written = match disk.open(&name, OpenMode::Existing).await {
        Ok(file) => {
            let len = buf.len();
            transfer::write_all(&file, offset, buf, len).await.0.map(|_| ())
        }
        Err(error) => Err(error),
    };
    if let Err(error) = &written {
        tracing::warn!(%error, file = name, "the summary of a segment was not written");
    }
    written.is_ok()
}

/// Removes a file of the log. One that is not there any more is no error.
pub(crate) async fn remove<D: Disk>(disk: &D, name: &str) -> Result<(), Trouble> {
    match disk.remove(name).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(Trouble::passing("removing", name)(error));
        }
        _ => {}
    }
    sync_dir(disk).await
}

/// Makes the names in the directory durable.
pub(crate) async fn sync_dir<D: Disk>(disk: &D) -> Result<(), Trouble> {
    let synced = disk.sync_dir().await;
    synced.map_err(|error| Trouble::Final(Fault::new("syncing", "the directory", error)))
}

/// Makes it durable that segments up to `tail` were made, and no later ones. `known` is what was durable before.
pub(crate) async fn set_tail<D: Disk>(
    disk: &D,
    known: Option<Tail>,
    tail: Tail,
) -> Result<(), Trouble> {
    let to = FileName::Tail(tail).text();
    let done = match known {
        Some(known) if known == tail => return Ok(()),
        Some(known) => disk.rename(&FileName::Tail(known).text(), &to).await,
        None => Err(io::ErrorKind::NotFound.into()),
    };
    match done {
        // The first one, or taken away by hand.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            match disk.open(&to, OpenMode::CreateNew).await {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(Trouble::passing("creating", &to)(error));
                }
                _ => {}
            }
        }
        done => done.map_err(Trouble::passing("renaming to", &to))?,
    }
    sync_dir(disk).await
}

/// True if filling should leave the disk to commits for a moment: at full speed, each of them waits behind zeros. `logged`
/// is the growth of the log since filling began. Filling stays twice as fast, and hurries when no segment is `ready`.
pub(crate) fn fill_may_wait(filled: u64, logged: u64, ready: usize) -> bool {
    ready > 0 && logged > 0 && filled / 2 > logged
}

async fn fill<F: DiskFile>(
    file: &F,
    name: &str,
    bytes: u64,
    goes_on: impl AsyncFn(u64) -> bool,
) -> Result<(), Trouble> {
    file.allocate(bytes).await.map_err(Trouble::passing("allocating", name))?;
    let mut zeros = AlignedBuf::zeroed(FILL_BYTES.next_multiple_of(HUGE_PAGE_BYTES));
    let mut position = 0;
    while position < bytes {
        if !goes_on(position).await {
            return Err(Trouble::Stopped);
        }
        let len = (bytes - position).min(FILL_BYTES as u64) as usize;
        let (result, returned) = transfer::write_all(file, position, zeros, len).await;
        zeros = returned;
        result.map_err(Trouble::passing("filling", name))?;
        position += len as u64;
    }
    // A file whose sync has failed is thrown away: the next attempt writes another.
    file.sync().await.map_err(Trouble::passing("syncing", name))
}

async fn put_in_place<D: Disk>(
    disk: &D,
    file: D::File,
    name: &str,
    log_id: &[u8; 16],
    id: &SegmentId,
    tail: Option<Tail>,
) -> Result<D::File, Trouble> {
    if let Err(error) = write_header(&file, log_id, id).await {
        // What it holds is in doubt. It is not tried again, but thrown away.
        drop(file);
        discard(disk, name).await;
        return Err(Trouble::passing("writing the header of", name)(error));
    }
    give_name(disk, name, id.sequence).await?;
    set_tail(disk, tail, Tail::of(id)).await?;
    Ok(file)
}

/// Writes the header of a segment, and reads it again. A file may still have the header of an earlier use. If the new one
/// goes elsewhere, all that is written behind it would pass for something that was never part of the log.
pub(crate) async fn write_header<F: DiskFile>(
    file: &F,
    log_id: &[u8; 16],
    id: &SegmentId,
) -> io::Result<()> {
    let mut block = AlignedBuf::zeroed(BLOCK_BYTES);
    format::encode_segment_header(&mut block, log_id, id);
    let (result, block) = transfer::write_durable(file, 0, block, BLOCK_BYTES).await;
    result?;
    let (read, found) = transfer::read(file, 0, AlignedBuf::zeroed(BLOCK_BYTES), BLOCK_BYTES).await;
    if read? != BLOCK_BYTES || found[..BLOCK_BYTES] != block[..BLOCK_BYTES] {
        sometimes!(header_written_elsewhere);
        return Err(io::Error::other("the disk does not give back what was written"));
    }
    Ok(())
}

/// Makes a segment of the file `name`, whose content is durable.
pub(crate) async fn give_name<D: Disk>(disk: &D, name: &str, sequence: u64) -> Result<(), Trouble> {
    let to = FileName::Segment(sequence).text();
    disk.rename(name, &to).await.map_err(Trouble::passing("renaming", name))?;
    sync_dir(disk).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filling_waits_only_while_it_is_ahead_of_a_log_that_writes() {
        assert!(fill_may_wait(1000, 100, 1));
        assert!(!fill_may_wait(1000, 0, 1), "an idle log is not disturbed");
        assert!(!fill_may_wait(1000, 600, 1), "the log would catch up");
        assert!(!fill_may_wait(1000, 100, 0), "the log may need it any moment");
    }

    #[test]
    fn names_are_read_back_and_others_ignored() {
        for name in [
            FileName::Segment(1),
            FileName::Spare(0),
            FileName::Fill(POSITION_MAX),
            FileName::Tail(Tail { sequence: 2, generation: 1 }),
        ] {
            assert_eq!(FileName::parse(&name.text()), Some(name));
        }
        for text in [
            "lost+found",
            "seg-1",
            "seg-",
            "seg-00000000000000zz",
            "seg-ffffffffffffffff",
            "other-0000000000000001",
            "tail-0000000000000001",
            "tail-0000000000000001-1",
        ] {
            assert_eq!(FileName::parse(text), None, "{text}");
        }
    }
}
