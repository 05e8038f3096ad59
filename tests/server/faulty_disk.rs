//! A fault-injecting file system that otherwise passes calls through to a directory.
//!
//! The kernel routes all of a process's file access through it, whether by system call, io_uring or
//! memory mapping.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use rustix::fs::{FallocateFlags, fallocate};
use tempfile::TempDir;

/// A file system operation that can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Open,
    Create,
    List,
    Read,
    Write,
    Sync,
    Allocate,
    Resize,
    Rename,
    Remove,
}

/// A mounted file system; unmounted when dropped.
#[derive(Debug)]
pub struct FaultyDisk {
    session: Option<BackgroundSession>,
    faults: Arc<Faults>,
    directory: TempDir,
}

/// The currently injected fault.
#[derive(Debug, Default)]
struct Faults {
    failing: Mutex<Option<(Call, i32)>>,
    failed: AtomicU64,
}

impl Faults {
    fn check(&self, call: Call) -> io::Result<()> {
        match *self.failing.lock().unwrap() {
            Some((failing, error)) if failing == call => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                Err(io::Error::from_raw_os_error(error))
            }
            _ => Ok(()),
        }
    }
}

impl FaultyDisk {
    /// Mounts the file system, or returns the reason why that is not possible.
    pub fn mount() -> Result<Self, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let (root, mount) = (directory.path().join("files"), directory.path().join("mount"));
        for path in [&root, &mount] {
            fs::create_dir(path).map_err(|error| error.to_string())?;
        }
        let faults = Arc::new(Faults::default());
        let files = Files {
            faults: Arc::clone(&faults),
            paths: Mutex::new(BTreeMap::from([(INodeNo::ROOT.0, root)])),
            open: Mutex::default(),
            next: AtomicU64::new(1),
        };
        let session = fuser::spawn_mount(files, &mount, &Config::default());
        let session = session.map_err(|error| format!("cannot mount by FUSE: {error}"))?;
        Ok(Self { session: Some(session), faults, directory })
    }

    /// Returns the mount point.
    pub fn path(&self) -> PathBuf {
        self.directory.path().join("mount")
    }

    /// Makes `call` fail with the OS error `error` from now on.
    pub fn fail(&self, call: Call, error: i32) {
        self.faults.failed.store(0, Ordering::Relaxed);
        *self.faults.failing.lock().unwrap() = Some((call, error));
    }

    /// Returns whether a call has failed since [`FaultyDisk::fail`].
    pub fn has_failed(&self) -> bool {
        self.faults.failed.load(Ordering::Relaxed) > 0
    }

    /// Stops injecting faults and returns the number of calls that failed.
    pub fn repair(&self) -> u64 {
        *self.faults.failing.lock().unwrap() = None;
        self.faults.failed.load(Ordering::Relaxed)
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // A process that still uses the file system keeps it alive until that process exits.
        drop(self.session.take());
    }
}

/// The file system: paths by inode, open files by handle.
#[derive(Debug)]
struct Files {
    faults: Arc<Faults>,
    paths: Mutex<BTreeMap<u64, PathBuf>>,
    open: Mutex<BTreeMap<u64, Arc<File>>>,
    next: AtomicU64,
}

/// Disables kernel caching, because the next call may have to fail.
const TTL: Duration = Duration::ZERO;

impl Files {
    fn path(&self, inode: INodeNo) -> io::Result<PathBuf> {
        let paths = self.paths.lock().unwrap();
        paths.get(&inode.0).cloned().ok_or_else(|| io::Error::from_raw_os_error(libc::ENOENT))
    }

    fn child(&self, parent: INodeNo, name: &OsStr) -> io::Result<PathBuf> {
        Ok(self.path(parent)?.join(name))
    }

    fn file(&self, handle: FileHandle) -> Arc<File> {
        Arc::clone(&self.open.lock().unwrap()[&handle.0])
    }

    fn keep(&self, file: File) -> FileHandle {
        let handle = self.next.fetch_add(1, Ordering::Relaxed);
        self.open.lock().unwrap().insert(handle, Arc::new(file));
        FileHandle(handle)
    }

    /// Returns the attributes of `path` and registers the path under its inode.
    fn entry(&self, path: PathBuf) -> io::Result<FileAttr> {
        let attributes = attributes(&fs::symlink_metadata(&path)?)?;
        self.paths.lock().unwrap().insert(attributes.ino.0, path);
        Ok(attributes)
    }

    fn open(&self, inode: INodeNo, flags: OpenFlags) -> io::Result<FileHandle> {
        self.faults.check(Call::Open)?;
        let path = self.path(inode)?;
        if path.is_dir() {
            return Ok(self.keep(File::open(path)?));
        }
        // Always open for reading too, because the kernel reads to fill partially written pages.
        let writes = flags.0 & libc::O_ACCMODE != libc::O_RDONLY;
        Ok(self.keep(OpenOptions::new().read(true).write(writes).open(path)?))
    }

    fn create(&self, path: PathBuf, mode: u32, flags: i32) -> io::Result<(FileAttr, FileHandle)> {
        self.faults.check(Call::Create)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .mode(mode)
            .custom_flags(flags & (libc::O_EXCL | libc::O_TRUNC))
            .open(&path)?;
        Ok((self.entry(path)?, self.keep(file)))
    }

    fn attributes(&self, inode: INodeNo, handle: Option<FileHandle>) -> io::Result<FileAttr> {
        // An open file may have been unlinked.
        let metadata = match handle {
            Some(handle) => self.file(handle).metadata()?,
            None => fs::symlink_metadata(self.path(inode)?)?,
        };
        Ok(FileAttr { ino: inode, ..attributes(&metadata)? })
    }

    fn resize(&self, inode: INodeNo, handle: Option<FileHandle>, size: u64) -> io::Result<()> {
        self.faults.check(Call::Resize)?;
        match handle {
            Some(handle) => self.file(handle).set_len(size),
            None => OpenOptions::new().write(true).open(self.path(inode)?)?.set_len(size),
        }
    }

    fn rename(&self, from: PathBuf, to: PathBuf) -> io::Result<()> {
        self.faults.check(Call::Rename)?;
        fs::rename(&from, &to)?;
        for path in self.paths.lock().unwrap().values_mut() {
            if let Ok(below) = path.strip_prefix(&from) {
                *path = if below.as_os_str().is_empty() { to.clone() } else { to.join(below) };
            }
        }
        Ok(())
    }

    fn read(&self, handle: FileHandle, offset: u64, size: u32) -> io::Result<Vec<u8>> {
        self.faults.check(Call::Read)?;
        let (file, mut bytes) = (self.file(handle), vec![0; size as usize]);
        let mut length = 0;
        while length < bytes.len() {
            match file.read_at(&mut bytes[length..], offset + length as u64)? {
                0 => break,
                read => length += read,
            }
        }
        bytes.truncate(length);
        Ok(bytes)
    }

    fn allocate(&self, handle: FileHandle, mode: i32, offset: u64, length: u64) -> io::Result<()> {
        self.faults.check(Call::Allocate)?;
        let flags = FallocateFlags::from_bits_retain(mode as u32);
        Ok(fallocate(&*self.file(handle), flags, offset, length)?)
    }

    fn list(&self, inode: INodeNo, skip: u64, reply: &mut ReplyDirectory) -> io::Result<()> {
        self.faults.check(Call::List)?;
        let path = self.path(inode)?;
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let kind = FileType::from_std(entry.file_type()?).unwrap_or(FileType::RegularFile);
            entries.push((entry.metadata()?.ino(), kind, entry.file_name()));
        }
        entries.sort_by(|a, b| a.2.cmp(&b.2));
        for (at, (inode, kind, name)) in entries.into_iter().enumerate().skip(skip as usize) {
            if reply.add(INodeNo(inode), at as u64 + 1, kind, name) {
                break;
            }
        }
        Ok(())
    }
}

fn attributes(metadata: &Metadata) -> io::Result<FileAttr> {
    FileAttr::try_from(metadata)
}

/// Replies to a request whose only result is success or failure.
fn done(reply: ReplyEmpty, result: io::Result<()>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

fn found(reply: ReplyEntry, result: io::Result<FileAttr>) {
    match result {
        Ok(attributes) => reply.entry(&TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error.into()),
    }
}

fn described(reply: ReplyAttr, result: io::Result<FileAttr>) {
    match result {
        Ok(attributes) => reply.attr(&TTL, &attributes),
        Err(error) => reply.error(error.into()),
    }
}

fn opened(reply: ReplyOpen, result: io::Result<FileHandle>) {
    match result {
        Ok(handle) => reply.opened(handle, FopenFlags::empty()),
        Err(error) => reply.error(error.into()),
    }
}

impl Filesystem for Files {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        found(reply, self.child(parent, name).and_then(|path| self.entry(path)));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        described(reply, self.attributes(inode, handle));
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        _mode: Option<u32>,
        _uid: Option<u32>,
        _gid: Option<u32>,
        size: Option<u64>,
        _atime: Option<TimeOrNow>,
        _mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let resized = size.map_or(Ok(()), |size| self.resize(inode, handle, size));
        described(reply, resized.and_then(|()| self.attributes(inode, handle)));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let made = self.faults.check(Call::Create).and_then(|()| {
            let path = self.child(parent, name)?;
            fs::DirBuilder::new().mode(mode).create(&path)?;
            self.entry(path)
        });
        found(reply, made);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let path = self.faults.check(Call::Remove).and_then(|()| self.child(parent, name));
        done(reply, path.and_then(fs::remove_file));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let path = self.faults.check(Call::Remove).and_then(|()| self.child(parent, name));
        done(reply, path.and_then(fs::remove_dir));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let paths =
            self.child(parent, name).and_then(|a| Ok((a, self.child(new_parent, new_name)?)));
        done(reply, paths.and_then(|(from, to)| self.rename(from, to)));
    }

    fn open(&self, _: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        opened(reply, self.open(inode, flags));
    }

    fn opendir(&self, _: &Request, inode: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        opened(reply, self.open(inode, flags));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        _owner: Owner,
        reply: ReplyCreate,
    ) {
        match self.child(parent, name).and_then(|path| self.create(path, mode, flags)) {
            Ok((attributes, handle)) => {
                reply.created(&TTL, &attributes, Generation(0), handle, FopenFlags::empty());
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.read(handle, offset, size) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let written = self.faults.check(Call::Write);
        match written.and_then(|()| self.file(handle).write_all_at(data, offset)) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        done(reply, self.faults.check(Call::Sync).and_then(|()| self.file(handle).sync_data()));
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        done(reply, self.faults.check(Call::Sync).and_then(|()| self.file(handle).sync_all()));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.open.lock().unwrap().remove(&handle.0);
        reply.ok();
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.open.lock().unwrap().remove(&handle.0);
        reply.ok();
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        match self.list(inode, offset, &mut reply) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        done(reply, self.allocate(handle, mode, offset, length));
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (blocks, block_bytes) = (1 << 24, 4096);
        reply.statfs(blocks, blocks, blocks, blocks, blocks, block_bytes, 255, block_bytes);
    }
}
