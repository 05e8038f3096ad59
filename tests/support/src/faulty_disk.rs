//! A fault-injecting file system that otherwise passes calls through to a directory.
//!
//! The kernel routes all of a process's file access through it, whether by system call, io_uring or
//! memory mapping. The directory plays the part of the page cache, and `Medium` that of the disk.

mod faults;
mod medium;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use rustix::fs::{CWD, FallocateFlags, fallocate, renameat_with};
use tempfile::TempDir;

use self::faults::Faults;
pub use self::faults::{Fault, Trigger};
use self::medium::Medium;
pub use self::medium::{Image, Loss};
use crate::scratch;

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
    faults: Arc<Mutex<Faults>>,
    medium: Arc<Mutex<Medium>>,
    directory: TempDir,
}

impl FaultyDisk {
    /// Mounts an empty file system, or returns the reason why that is not possible.
    pub fn mount() -> io::Result<Self> {
        Self::mount_image(&Image::empty())
    }

    /// Mounts a file system that has the files of `image`.
    pub fn mount_image(image: &Image) -> io::Result<Self> {
        let directory = scratch::directory();
        let (root, mount) = (directory.path().join("files"), directory.path().join("mount"));
        fs::create_dir(&mount)?;
        let (faults, medium) = (Arc::default(), Arc::new(Mutex::new(Medium::new(image, &root)?)));
        let files = Files {
            faults: Arc::clone(&faults),
            medium: Arc::clone(&medium),
            paths: Mutex::new(BTreeMap::from([(INodeNo::ROOT.0, root)])),
            open: Mutex::default(),
            next: AtomicU64::new(1),
        };
        let session = fuser::spawn_mount(files, &mount, &Config::default())?;
        Ok(Self { session: Some(session), faults, medium, directory })
    }

    /// Returns the mount point. Only other processes should use it, because a process that is killed
    /// while it waits for its own file system never ends.
    pub fn path(&self) -> PathBuf {
        self.directory.path().join("mount")
    }

    /// Returns the directory in which this process can read the files.
    pub fn files(&self) -> PathBuf {
        self.directory.path().join("files")
    }

    /// Makes `call` fail with the OS error `error` from now on.
    pub fn fail(&self, call: Call, error: i32) {
        self.inject(Fault::FailAll(error), Trigger { call, path: "*", skip: 0 });
    }

    /// Replaces the injected fault.
    pub fn inject(&self, fault: Fault, trigger: Trigger) {
        *self.faults.lock().unwrap() = Faults::new(fault, trigger);
    }

    /// Returns whether the injected fault has made a call fail.
    pub fn has_failed(&self) -> bool {
        self.faults.lock().unwrap().failed > 0
    }

    /// Stops injecting faults and returns the number of calls that failed.
    pub fn repair(&self) -> u64 {
        std::mem::take(&mut *self.faults.lock().unwrap()).failed
    }

    /// Returns the files that a power cut would leave. No process may be using the disk.
    pub fn image(&self, loss: Loss) -> Image {
        self.medium.lock().unwrap().image(&self.files(), loss).unwrap()
    }

    /// Cuts the power, and mounts what is left at a new path. No process may be using the disk.
    pub fn cut_power(&mut self, loss: Loss) {
        *self = Self::mount_image(&self.image(loss)).unwrap();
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
    faults: Arc<Mutex<Faults>>,
    medium: Arc<Mutex<Medium>>,
    paths: Mutex<BTreeMap<u64, PathBuf>>,
    open: Mutex<BTreeMap<u64, Arc<File>>>,
    next: AtomicU64,
}

/// How long the kernel may cache names and attributes. It sees every change, and lookups never fail.
const TTL: Duration = Duration::from_secs(60);

impl Files {
    /// Fails if a fault hits this call. Otherwise returns the medium, which the caller holds during
    /// a change, because io_uring can finish a call after its process has ended.
    fn begin(&self, call: Call, path: &Path) -> io::Result<MutexGuard<'_, Medium>> {
        self.check(call, path).map(|()| self.medium.lock().unwrap())
    }

    fn check(&self, call: Call, path: &Path) -> io::Result<()> {
        self.faults.lock().unwrap().check(call, path)
    }

    fn sync(&self, inode: INodeNo, handle: FileHandle) -> io::Result<()> {
        let (path, file) = (self.path(inode)?, self.file(handle));
        let (mut faults, mut medium) = (self.faults.lock().unwrap(), self.medium.lock().unwrap());
        let checked = faults.check(Call::Sync, &path);
        if checked.is_err() && !faults.is_frozen() {
            medium.fail_sync(inode.0);
        }
        checked.and_then(|()| medium.sync(&file))
    }

    fn write(
        &self,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
    ) -> io::Result<()> {
        let mut medium = self.begin(Call::Write, &self.path(inode)?)?;
        medium.change(inode.0, offset..offset + data.len() as u64);
        self.file(handle).write_all_at(data, offset)
    }

    fn remove(&self, path: PathBuf) -> io::Result<()> {
        let _medium = self.begin(Call::Remove, &path)?;
        if path.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) }
    }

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
        let path = self.path(inode)?;
        self.check(Call::Open, &path)?;
        if path.is_dir() {
            return Ok(self.keep(File::open(path)?));
        }
        // Always open for reading too, because the kernel reads to fill partially written pages.
        let writes = flags.0 & libc::O_ACCMODE != libc::O_RDONLY;
        Ok(self.keep(OpenOptions::new().read(true).write(writes).open(path)?))
    }

    fn create(&self, path: PathBuf, mode: u32, flags: i32) -> io::Result<(FileAttr, FileHandle)> {
        let mut medium = self.begin(Call::Create, &path)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .mode(mode)
            .custom_flags(flags & (libc::O_EXCL | libc::O_TRUNC))
            .open(&path)?;
        medium.add(&file.metadata()?);
        Ok((self.entry(path)?, self.keep(file)))
    }

    fn attributes(&self, inode: INodeNo, handle: Option<FileHandle>) -> io::Result<FileAttr> {
        // An open file may have been unlinked or replaced, and `fstat` passes no handle.
        let is_same = |metadata: &Metadata| inode == INodeNo::ROOT || metadata.ino() == inode.0;
        let open = || self.open.lock().unwrap().values().flat_map(|it| it.metadata()).find(is_same);
        let metadata = match handle {
            Some(handle) => Some(self.file(handle).metadata()?),
            None => fs::symlink_metadata(self.path(inode)?).ok().filter(is_same).or_else(open),
        };
        let metadata = metadata.ok_or_else(|| io::Error::from_raw_os_error(libc::ENOENT))?;
        Ok(FileAttr { ino: inode, ..attributes(&metadata)? })
    }

    fn resize(&self, inode: INodeNo, handle: Option<FileHandle>, size: u64) -> io::Result<()> {
        let mut medium = self.begin(Call::Resize, &self.path(inode)?)?;
        medium.change(inode.0, size..self.attributes(inode, handle)?.size);
        match handle {
            Some(handle) => self.file(handle).set_len(size),
            None => OpenOptions::new().write(true).open(self.path(inode)?)?.set_len(size),
        }
    }

    fn rename(&self, from: PathBuf, to: PathBuf, flags: RenameFlags) -> io::Result<()> {
        let _medium = self.begin(Call::Rename, &to)?;
        renameat_with(
            CWD,
            &from,
            CWD,
            &to,
            rustix::fs::RenameFlags::from_bits_retain(flags.bits()),
        )?;
        for path in self.paths.lock().unwrap().values_mut() {
            if let Ok(below) = path.strip_prefix(&from) {
                *path = if below.as_os_str().is_empty() { to.clone() } else { to.join(below) };
            }
        }
        Ok(())
    }

    fn read(&self, handle: FileHandle, offset: u64, size: u32) -> io::Result<Vec<u8>> {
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
        let flags = FallocateFlags::from_bits_retain(mode as u32);
        Ok(fallocate(&*self.file(handle), flags, offset, length)?)
    }

    fn list(&self, inode: INodeNo, skip: u64, reply: &mut ReplyDirectory) -> io::Result<()> {
        let path = self.path(inode)?;
        self.check(Call::List, &path)?;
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
        changes: SetAttr,
        handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let resized = changes.size.map_or(Ok(()), |size| self.resize(inode, handle, size));
        described(reply, resized.and_then(|()| self.attributes(inode, handle)));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let made = self.child(parent, name).and_then(|path| {
            let mut medium = self.begin(Call::Create, &path)?;
            fs::DirBuilder::new().mode(mode.bits().into()).create(&path)?;
            medium.add(&path.metadata()?);
            self.entry(path)
        });
        found(reply, made);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(reply, self.child(parent, name).and_then(|path| self.remove(path)));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(reply, self.child(parent, name).and_then(|path| self.remove(path)));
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
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let paths =
            self.child(parent, name).and_then(|a| Ok((a, self.child(new_parent, new_name)?)));
        done(reply, paths.and_then(|(from, to)| self.rename(from, to, flags)));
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
        mode: Mode,
        _umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        _owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self
            .child(parent, name)
            .and_then(|path| self.create(path, mode.bits().into(), flags.0))
        {
            Ok((attributes, handle)) => {
                reply.created(&TTL, &attributes, Generation(0), handle, FopenFlags::empty());
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let checked = self.path(inode).and_then(|path| self.check(Call::Read, &path));
        match checked.and_then(|()| self.read(handle, offset, size)) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.write(inode, handle, offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn fsync(&self, _: &Request, inode: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        done(reply, self.sync(inode, handle));
    }

    fn fsyncdir(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        _: bool,
        reply: ReplyEmpty,
    ) {
        done(reply, self.sync(inode, handle));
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
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let checked = self.path(inode).and_then(|path| self.check(Call::Allocate, &path));
        done(reply, checked.and_then(|()| self.allocate(handle, mode.bits(), offset, length)));
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (blocks, block_bytes) = (1 << 24, 4096);
        reply.statfs(blocks, blocks, blocks, blocks, blocks, block_bytes, 255, block_bytes);
    }
}
