//! [`Request`] describes one file operation, which is executed either by a [ring](super::ring) or
//! by a [thread](super::threads).

use std::ffi::{CString, c_int};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::{io, mem};

use bytes::Bytes;
use coracle_wal::AlignedBuf;
use io_uring::squeue::{Entry, Flags};
use io_uring::{opcode, types};

/// Permissions of new files: owner only, because logs hold user data.
const FILE_MODE: libc::mode_t = 0o600;

/// Largest read from the page cache that the core's thread copies itself.
const INLINE_READ_BYTES_MAX: u32 = 512 << 10;

/// An operation on a file or directory. The descriptor and the payload are passed separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Opens the named file in the directory with these flags. The result is [`Payload::Opened`].
    Open(c_int),
    /// Removes the named file from the directory.
    Remove,
    /// Renames a file in the directory from the first name to the second.
    Rename,
    /// Stores the file size in the payload.
    Size,
    Allocate {
        bytes: u64,
    },
    /// Drops the file's clean pages from the page cache: those in its first `len` bytes, or all
    /// if that is 0.
    ForgetPages {
        len: u32,
    },
    /// Makes a directory's entries or a file's data durable.
    Sync {
        data_only: bool,
    },
    Read {
        position: u64,
        len: u32,
    },
    Write {
        position: u64,
        len: u32,
        durable: Durable,
    },
    /// Writes shared bytes to the page cache. It does not wait for the device, so it is not paced.
    WriteCached {
        position: u64,
    },
    /// Starts to write cached pages to the device.
    WriteBack {
        position: u64,
        len: u32,
    },
}

/// Whether a write is durable when it completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durable {
    No,
    /// Treated as a log write when bulk I/O is throttled, but never flushed. For tests that need no
    /// durability.
    Unsynced,
    /// The write itself is durable, through `RWF_DSYNC`.
    Dsync,
    /// Made durable by a following flush, which runs only if the write was complete.
    ThenSync,
}

/// The memory that an operation owns while it runs.
#[derive(Default)]
pub(super) enum Payload {
    #[default]
    None,
    Buf(AlignedBuf),
    /// A vector whose spare capacity a read fills.
    Spare(Vec<u8>),
    Shared(Bytes),
    Name(CString),
    Names(CString, CString),
    Stat(Box<libc::statx>),
    /// A file that was opened. It is closed if the caller has dropped the future.
    Opened(OwnedFd),
}

impl Payload {
    /// Takes ownership of the new descriptor, if the operation was a successful open.
    ///
    /// # Safety
    /// `result` must come from an operation of this `kind`, and must be passed only once.
    pub(super) unsafe fn adopt(&mut self, kind: OperationKind, result: i32) {
        if kind == OperationKind::Opens && result >= 0 {
            // SAFETY: the kernel has just created this descriptor, and it has no other owner.
            *self = Self::Opened(unsafe { OwnedFd::from_raw_fd(result) });
        }
    }
}

/// The raw results of an operation: counts, or negated error numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// Result of the request, or of the write of a linked pair.
    pub(super) result: i32,
    /// Result of the linked sync, unless the write failed or was short.
    pub(super) sync: Option<i32>,
}

/// The category of an operation, used for pacing and cleanup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OperationKind {
    /// A durable write.
    Log,
    /// A non-durable transfer of this many bytes.
    Transfer(usize),
    /// An open, whose result is a new descriptor.
    Opens,
    #[default]
    Other,
}

/// A request translated into io_uring submission entries.
pub(super) enum Entries {
    One(Entry),
    /// A write of `len` bytes and the sync that follows it.
    WriteThenSync {
        write: Entry,
        sync: Entry,
        len: i32,
    },
}

/// Panics because a request came with the wrong kind of payload, which is a bug in the caller.
fn other_payload() -> ! {
    unreachable!("each request comes with its own payload")
}

impl Request {
    pub(super) fn kind(self) -> OperationKind {
        match self {
            Self::Open(_) => OperationKind::Opens,
            Self::Read { len, .. } | Self::Write { len, durable: Durable::No, .. } => {
                OperationKind::Transfer(len as usize)
            }
            Self::Write { .. } => OperationKind::Log,
            _ => OperationKind::Other,
        }
    }

    /// Builds the submission entries for a ring. The payload must not move until the operation
    /// completes.
    pub(super) fn entries(self, fd: RawFd, payload: &mut Payload) -> Entries {
        let fd = types::Fd(fd);
        Entries::One(match (self, payload) {
            (Self::Open(flags), Payload::Name(name)) => {
                opcode::OpenAt::new(fd, name.as_ptr()).flags(flags).mode(FILE_MODE).build()
            }
            (Self::Remove, Payload::Name(name)) => opcode::UnlinkAt::new(fd, name.as_ptr()).build(),
            (Self::Rename, Payload::Names(from, to)) => {
                opcode::RenameAt::new(fd, from.as_ptr(), fd, to.as_ptr()).build()
            }
            (Self::Size, Payload::Stat(stat)) => {
                let result: *mut libc::statx = &raw mut **stat;
                opcode::Statx::new(fd, c"".as_ptr(), result.cast())
                    .flags(libc::AT_EMPTY_PATH)
                    .mask(libc::STATX_SIZE)
                    .build()
            }
            (Self::Allocate { bytes }, _) => opcode::Fallocate::new(fd, bytes).build(),
            (Self::ForgetPages { len }, _) => {
                opcode::Fadvise::new(fd, len.into(), libc::POSIX_FADV_DONTNEED).build()
            }
            (Self::Sync { data_only }, _) => sync(fd, data_only),
            (Self::Read { position, len }, Payload::Buf(buf)) => {
                opcode::Read::new(fd, buf.as_mut_ptr(), len).offset(position).build()
            }
            (Self::Read { position, len }, Payload::Spare(buf)) => {
                let at = buf.spare_capacity_mut()[..len as usize].as_mut_ptr().cast();
                let flags = if len > INLINE_READ_BYTES_MAX { Flags::ASYNC } else { Flags::empty() };
                opcode::Read::new(fd, at, len).offset(position).build().flags(flags)
            }
            (Self::WriteCached { position }, Payload::Shared(bytes)) => {
                opcode::Write::new(fd, bytes.as_ptr(), bytes.len() as u32).offset(position).build()
            }
            (Self::WriteBack { position, len }, _) => {
                let request = opcode::SyncFileRange::new(fd, len).offset(position);
                request.flags(libc::SYNC_FILE_RANGE_WRITE).build()
            }
            (Self::Write { position, len, durable }, Payload::Buf(buf)) => {
                let write = opcode::Write::new(fd, buf.as_ptr(), len).offset(position);
                match durable {
                    Durable::No | Durable::Unsynced => write.build(),
                    Durable::Dsync => write.rw_flags(libc::RWF_DSYNC).build(),
                    Durable::ThenSync => {
                        let (write, sync) = (write.build(), sync(fd, true));
                        return Entries::WriteThenSync { write, sync, len: len as i32 };
                    }
                }
            }
            _ => other_payload(),
        })
    }

    /// Executes the request on the current thread.
    pub(super) fn carry_out(self, fd: RawFd, payload: &mut Payload) -> Outcome {
        let done = |result: i64| Outcome { result: errno_of(result), sync: None };
        // SAFETY: the descriptor stays open during this call, names are NUL-terminated, and buffers
        // and structures are borrowed from the payload. Lengths have been checked against the
        // buffer size.
        unsafe {
            match (self, payload) {
                (Self::Open(flags), Payload::Name(name)) => {
                    done(libc::openat(fd, name.as_ptr(), flags, FILE_MODE).into())
                }
                (Self::Remove, Payload::Name(name)) => {
                    done(libc::unlinkat(fd, name.as_ptr(), 0).into())
                }
                (Self::Rename, Payload::Names(from, to)) => {
                    done(libc::renameat(fd, from.as_ptr(), fd, to.as_ptr()).into())
                }
                (Self::Size, Payload::Stat(stat)) => {
                    let (flags, mask) = (libc::AT_EMPTY_PATH, libc::STATX_SIZE);
                    done(libc::statx(fd, c"".as_ptr(), flags, mask, &raw mut **stat).into())
                }
                (Self::Allocate { bytes }, _) => {
                    done(libc::fallocate(fd, 0, 0, bytes.cast_signed()).into())
                }
                (Self::ForgetPages { len }, _) => {
                    let result = libc::posix_fadvise(fd, 0, len.into(), libc::POSIX_FADV_DONTNEED);
                    Outcome { result: -result, sync: None }
                }
                (Self::Sync { data_only: true }, _) => done(libc::fdatasync(fd).into()),
                (Self::Sync { data_only: false }, _) => done(libc::fsync(fd).into()),
                (Self::Read { position, len }, Payload::Buf(buf)) => {
                    let (at, position) = (buf.as_mut_ptr().cast(), position.cast_signed());
                    done(libc::pread(fd, at, len as usize, position) as i64)
                }
                (Self::Read { position, len }, Payload::Spare(buf)) => {
                    let at = buf.spare_capacity_mut()[..len as usize].as_mut_ptr().cast();
                    done(libc::pread(fd, at, len as usize, position.cast_signed()) as i64)
                }
                (Self::WriteCached { position }, Payload::Shared(bytes)) => {
                    let (at, position) = (bytes.as_ptr().cast(), position.cast_signed());
                    done(libc::pwrite(fd, at, bytes.len(), position) as i64)
                }
                (Self::WriteBack { position, len }, _) => {
                    let (position, flags) = (position.cast_signed(), libc::SYNC_FILE_RANGE_WRITE);
                    done(libc::sync_file_range(fd, position, len.into(), flags).into())
                }
                (Self::Write { position, len, durable }, Payload::Buf(buf)) => {
                    let flags = if durable == Durable::Dsync { libc::RWF_DSYNC } else { 0 };
                    let part =
                        libc::iovec { iov_base: buf.as_mut_ptr().cast(), iov_len: len as usize };
                    let position = position.cast_signed();
                    let mut outcome =
                        done(libc::pwritev2(fd, &raw const part, 1, position, flags) as i64);
                    if durable == Durable::ThenSync && outcome.result == len as i32 {
                        outcome.sync = Some(errno_of(libc::fdatasync(fd).into()));
                    }
                    outcome
                }
                _ => other_payload(),
            }
        }
    }
}

fn sync(fd: types::Fd, data_only: bool) -> Entry {
    let flags = if data_only { types::FsyncFlags::DATASYNC } else { types::FsyncFlags::empty() };
    opcode::Fsync::new(fd).flags(flags).build()
}

/// Converts a system call's return value to the io_uring convention.
fn errno_of(result: i64) -> i32 {
    match i32::try_from(result) {
        Ok(0..) => result as i32,
        _ => -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO),
    }
}

/// Returns an empty payload for [`Request::Size`].
pub(super) fn no_stat() -> Payload {
    // SAFETY: a statx structure holds only integers, so all zeros is valid.
    Payload::Stat(Box::new(unsafe { mem::zeroed() }))
}
