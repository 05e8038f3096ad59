//! The log's files: their names, and their lifecycle from a new or spare file to a ready segment
//! and back.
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
//! The name `seg-N` and the segment's header are durable before the first batch is written, so a
//! crash can lose batches but never a segment. A spare's old name is durably removed before its
//! header is overwritten.
//!
//! A segment may reuse the number of an earlier segment that was never used. Spares are numbered
//! separately, and no two share a number. A rename therefore never replaces a file that is still
//! needed.
//!
//! The name of the empty file `tail-N-G` records that segments up to N have been created, and a
//! segment is used only after that. Without this file, the loss of the newest segment would be
//! undetectable, because only a later segment proves that an earlier one existed. The file takes no
//! space and needs no write that competes with commits.

use std::io;

use crate::buf::AlignedBuf;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Fault, Trouble};
use crate::format::{self, SegmentId};
use crate::limits::{BLOCK_BYTES, FILL_BYTES, HUGE_PAGE_BYTES, POSITION_MAX};
use crate::transfer;

/// The parsed name of a file in the log's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileName {
    /// A segment with a header.
    Segment(u64),
    /// A file that may become a segment. Its content is irrelevant.
    Spare(u64),
    /// A file that is being filled with zeros. It is discarded after a crash.
    Fill(u64),
    /// An empty file whose name records the last segment that was created.
    Tail(Tail),
}

/// The newest segment that was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tail {
    pub(crate) sequence: u64,
    /// The generation (opening of the log) that created this segment and any other segments after
    /// the last one with batches.
    pub(crate) generation: u64,
}

impl Tail {
    /// Returns the tail that names `id` as the newest segment.
    pub(crate) fn of(id: &SegmentId) -> Self {
        Self { sequence: id.sequence, generation: id.generation }
    }
}

impl FileName {
    /// Parses a name. Returns `None` for a file that does not belong to the log.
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

    /// Returns the file name.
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

/// How the filling of a new file with zeros goes on.
#[derive(Clone, Copy)]
pub(crate) enum Fill {
    Continue,
    /// The rest needs no zeros, if its space is reserved.
    Skip,
    /// The file is no longer needed.
    Stop,
}

/// Creates a file of zeros for `id` and returns it with its name. Before each write, `goes_on` is
/// called with the bytes filled so far; it may delay the write.
pub(crate) async fn create<D: Disk>(
    disk: &D,
    id: &SegmentId,
    goes_on: impl AsyncFn(u64) -> Fill,
) -> Result<(D::File, String), Trouble> {
    let name = FileName::Fill(id.sequence).text();
    let mut created = disk.open(&name, OpenMode::CreateNew).await;
    if created.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists) {
        // An earlier attempt failed to remove this file.
        disk.remove(&name).await.map_err(Trouble::passing("removing", &name))?;
        created = disk.open(&name, OpenMode::CreateNew).await;
    }
    let file = created.map_err(Trouble::passing("creating", &name))?;
    match fill(&file, &name, id.bytes, goes_on).await {
        Ok(()) => {
            // Sync the directory before the file is renamed to a segment, so that its temporary
            // name durably refers to this file and not to a leftover of the same name.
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

/// Removes a useless file to free its blocks. If that fails, the next attempt or the next start
/// removes it.
pub(crate) async fn discard<D: Disk>(disk: &D, name: &str) {
    if let Err(error) = disk.remove(name).await {
        tracing::debug!(%error, file = name, "cannot remove an unused file yet");
    }
}

/// Prepares segment `id` from a new, zero-filled file. `tail` is as for [`set_tail`].
pub(crate) async fn prepare_new<D: Disk>(
    disk: &D,
    log_id: &[u8; 16],
    id: &SegmentId,
    tail: Option<Tail>,
    goes_on: impl AsyncFn(u64) -> Fill,
) -> Result<D::File, Trouble> {
    let (file, name) = create(disk, id, goes_on).await?;
    put_in_place(disk, file, &name, log_id, id, tail).await
}

/// Prepares segment `id` from the spare file `name`. After an error, the file may be gone or no
/// longer be a spare.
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

/// Returns whether the file `name` exists. Assumes that it does if the check fails.
pub(crate) async fn exists<D: Disk>(disk: &D, name: &str) -> bool {
    let opened = disk.open(name, OpenMode::Existing).await;
    !opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Renames segment `sequence` to a spare with the unused `number`. Returns the spare's name, or
/// `None` if the segment no longer exists.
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

/// Renames segment `sequence` to `to`. Returns whether the segment existed.
async fn rename_away<D: Disk>(disk: &D, sequence: u64, to: &str) -> Result<bool, Trouble> {
    let from = FileName::Segment(sequence).text();
    let there = match disk.rename(&from, to).await {
        Ok(()) => true,
        // The segment was removed manually, and it is no longer needed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(Trouble::passing("renaming", &from)(error)),
    };
    sync_dir(disk).await?;
    Ok(there)
}

/// Writes the summary of segment `sequence`. Nothing depends on it, so it is not flushed and a
/// failure is only logged.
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
        crate::log_warn!(%error, file = name, "the summary of a segment was not written");
    }
    written.is_ok()
}

/// Removes a file of the log. A missing file is not an error.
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

/// Durably records `tail` as the last segment that was created. `known` is the previous durable
/// value.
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
        // The tail file, whose name records the newest segment, does not exist yet or was removed
        // manually.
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

/// Returns whether filling should yield the disk to commits for a moment. At full speed, every
/// commit would queue behind writes of zeros.
///
/// `logged` is the log's growth since filling started. Filling stays twice as fast as the log, and
/// never waits if no segment is `ready`.
pub(crate) fn fill_may_wait(filled: u64, logged: u64, ready: usize) -> bool {
    ready > 0 && logged > 0 && filled / 2 > logged
}

async fn fill<F: DiskFile>(
    file: &F,
    name: &str,
    bytes: u64,
    goes_on: impl AsyncFn(u64) -> Fill,
) -> Result<(), Trouble> {
    file.allocate(bytes).await.map_err(Trouble::passing("allocating", name))?;
    let mut zeros = AlignedBuf::zeroed(FILL_BYTES.next_multiple_of(HUGE_PAGE_BYTES));
    let mut position = 0;
    while position < bytes {
        match goes_on(position).await {
            Fill::Stop => return Err(Trouble::Stopped),
            Fill::Skip if file.size().await.is_ok_and(|size| size >= bytes) => break,
            Fill::Skip | Fill::Continue => {}
        }
        let len = (bytes - position).min(FILL_BYTES as u64) as usize;
        let (result, returned) = transfer::write_all(file, position, zeros, len).await;
        zeros = returned;
        result.map_err(Trouble::passing("filling", name))?;
        position += len as u64;
    }
    // If the sync fails, the file is discarded and the next attempt writes a new one.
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
        // The file's content is in doubt, so discard it instead of retrying.
        drop(file);
        discard(disk, name).await;
        return Err(Trouble::passing("writing the header of", name)(error));
    }
    give_name(disk, name, id.sequence).await?;
    set_tail(disk, tail, Tail::of(id)).await?;
    Ok(file)
}

/// Writes a segment's header and reads it back. The file may still have a header from an earlier
/// use. If the new header were misdirected, all batches written after it would appear never to have
/// been part of the log.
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
        return Err(io::Error::other(
            "the data read back from the disk differs from the data written",
        ));
    }
    Ok(())
}

/// Renames the file `name`, whose content is durable, to a segment.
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
