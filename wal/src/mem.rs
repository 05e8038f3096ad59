//! An in-memory disk, for volatile logs and for tests.
//!
//! # Fault model
//! Every file has *durable* content and a list of later changes that are only in the *cache*. Reads
//! see both. A change becomes durable only when `write_durable`, `sync` (for the file's bytes and
//! size) or `sync_dir` (for names) **completes**.
//!
//! * [`MemDisk::crash`] returns the disk after a power failure. Each change that was not durable is
//!   kept or lost; a write may also be torn, keeping any subset of its 512-byte sectors. Likewise,
//!   each unsynced create, rename and remove is kept or lost. A choice function decides, so that a
//!   test can replay a crash from its seed.
//! * [`MemDisk::hold`] makes writes and syncs wait until [`MemDisk::release`] completes them, in
//!   any order that the test chooses.
//! * [`MemDisk::on_operation`] decides the outcome of each operation: an error, a short write or
//!   success. A failed write may have reached the cache, and a later sync does not make it durable.
//!   As with real page caches, a failed sync has the same effect on everything it should have made
//!   durable.
//! * [`MemDisk::set_capacity`] limits the disk's size, and [`MemDisk::corrupt`] corrupts durable
//!   bytes.
//!
//! Not modelled: damage outside the written range, misdirected writes, and spontaneous read
//! failures.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crate::buf::AlignedBuf;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::limits::BLOCK_BYTES;

/// Smallest unit in which a crash keeps or loses bytes.
pub const SECTOR_BYTES: usize = 512;

/// A kind of operation, for [`MemDisk::on_operation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// [`Disk::open`] of a new file.
    Create,
    /// [`Disk::open`] of an existing file.
    Open,
    /// [`Disk::remove`].
    Remove,
    /// [`Disk::rename`].
    Rename,
    /// [`Disk::sync_dir`].
    SyncDir,
    /// [`DiskFile::allocate`].
    Allocate,
    /// [`DiskFile::read_at`].
    Read,
    /// [`DiskFile::write_at`].
    Write,
    /// [`DiskFile::write_durable`].
    WriteDurable,
    /// [`DiskFile::sync`].
    Sync,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The operation succeeds.
    Succeed,
    /// The operation fails with this kind of error.
    Fail(io::ErrorKind),
    /// The operation fails with this OS error code.
    System(i32),
    /// The write or read transfers at most this many bytes.
    Short(usize),
}

impl Fate {
    fn error(self) -> Option<io::Error> {
        match self {
            Self::Fail(kind) => Some(kind.into()),
            Self::System(number) => Some(io::Error::from_raw_os_error(number)),
            Self::Succeed | Self::Short(_) => None,
        }
    }
}

type Hook = Box<dyn FnMut(Operation) -> Fate>;
type Page = Box<[u8; BLOCK_BYTES]>;

/// Sparse file content. Missing pages read as zeros.
#[derive(Clone, Default)]
struct Image {
    pages: BTreeMap<u64, Page>,
    size: u64,
}

impl Image {
    fn write(&mut self, position: u64, bytes: &[u8]) {
        self.size = self.size.max(position + bytes.len() as u64);
        let mut at = 0;
        while at < bytes.len() {
            let place = position + at as u64;
            let start = (place % BLOCK_BYTES as u64) as usize;
            let step = (BLOCK_BYTES - start).min(bytes.len() - at);
            let part = &bytes[at..at + step];
            at += step;
            let number = place / BLOCK_BYTES as u64;
            // Comparing slices is fast even in unoptimised builds, unlike a loop over the bytes.
            static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
            if !self.pages.contains_key(&number) && part == &ZEROS[..step] {
                continue;
            }
            let page = self.pages.entry(number).or_insert_with(|| Box::new([0; BLOCK_BYTES]));
            page[start..start + step].copy_from_slice(part);
        }
    }

    fn read(&self, position: u64, buf: &mut [u8]) -> usize {
        let len = buf.len().min(self.size.saturating_sub(position) as usize);
        let mut at = 0;
        while at < len {
            let place = position + at as u64;
            let start = (place % BLOCK_BYTES as u64) as usize;
            let step = (BLOCK_BYTES - start).min(len - at);
            match self.pages.get(&(place / BLOCK_BYTES as u64)) {
                Some(page) => buf[at..at + step].copy_from_slice(&page[start..start + step]),
                None => buf[at..at + step].fill(0),
            }
            at += step;
        }
        len
    }
}

/// A change of a file that is only in the cache.
struct Change {
    number: u64,
    what: What,
    /// Whether the change is lost, so that no sync can make it durable.
    lost: bool,
}

enum What {
    Write { position: u64, bytes: Vec<u8> },
    Size(u64),
}

impl What {
    fn apply(&self, image: &mut Image) {
        match self {
            Self::Write { position, bytes } => image.write(*position, bytes),
            Self::Size(size) => image.size = image.size.max(*size),
        }
    }
}

impl Change {
    /// Returns the parts of the change that lie outside `covered`.
    fn without(self, covered: &Range<u64>) -> Vec<Self> {
        let Self { number, what, lost } = self;
        let What::Write { position, bytes } = what else {
            return vec![Self { number, what, lost }];
        };
        let end = position + bytes.len() as u64;
        let before = position..end.min(covered.start);
        let after = position.max(covered.end)..end;
        [before, after]
            .into_iter()
            .filter(|part| part.start < part.end)
            .map(|part| {
                let from = (part.start - position) as usize..(part.end - position) as usize;
                let what = What::Write { position: part.start, bytes: bytes[from].to_vec() };
                Self { number, what, lost }
            })
            .collect()
    }
}

#[derive(Default)]
struct Node {
    cached: Image,
    /// The file's durable content. `None` while nothing is unsynced, in which case it equals
    /// `cached`.
    durable: Option<Image>,
    changes: Vec<Change>,
    /// Each open [`MemFile`] holds a clone.
    handles: Rc<()>,
}

impl Node {
    fn change(&mut self, number: u64, what: What, lost: bool) {
        self.durable.get_or_insert_with(|| self.cached.clone());
        what.apply(&mut self.cached);
        self.changes.push(Change { number, what, lost });
    }

    /// Makes the changes that `chosen` selects durable.
    fn settle(&mut self, chosen: impl Fn(u64) -> bool) {
        let Some(durable) = &mut self.durable else { return };
        let mut waiting: Vec<Change> = Vec::new();
        for change in self.changes.drain(..) {
            if change.lost || !chosen(change.number) {
                waiting.push(change);
                continue;
            }
            change.what.apply(durable);
            if let What::Write { position, bytes } = &change.what {
                // Remove this range from older unsynced writes, so that they cannot overwrite it
                // later.
                let covered = *position..*position + bytes.len() as u64;
                waiting = waiting.into_iter().flat_map(|older| older.without(&covered)).collect();
            }
        }
        self.changes = waiting;
        if self.changes.is_empty() {
            self.durable = None;
        }
    }

    fn crash(&self, choose: &mut dyn FnMut(u32) -> u32) -> Node {
        let mut image = self.durable.as_ref().unwrap_or(&self.cached).clone();
        for change in &self.changes {
            match (choose(3), &change.what) {
                (0, _) => {}
                (2, What::Write { position, bytes }) => {
                    for (sector, part) in bytes.chunks(SECTOR_BYTES).enumerate() {
                        if choose(2) == 1 {
                            image.write(position + (sector * SECTOR_BYTES) as u64, part);
                        }
                    }
                }
                (_, what) => what.apply(&mut image),
            }
        }
        Node { cached: image, ..Node::default() }
    }
}

type NodeId = usize;

#[derive(Clone)]
enum NameChange {
    Create(String, NodeId),
    Remove(String),
    Rename(String, String, NodeId),
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, NodeId>) {
        match self {
            Self::Create(name, node) => {
                names.insert(name.clone(), *node);
            }
            Self::Remove(name) => {
                names.remove(name);
            }
            Self::Rename(from, to, node) => {
                if names.get(from) == Some(node) {
                    names.remove(from);
                }
                names.insert(to.clone(), *node);
            }
        }
    }
}

#[derive(Default)]
struct Ticket {
    released: bool,
    waker: Option<Waker>,
}

#[derive(Default)]
struct State {
    nodes: Vec<Node>,
    names: BTreeMap<String, NodeId>,
    durable_names: BTreeMap<String, NodeId>,
    name_changes: Vec<NameChange>,
    settled_names: u64,
    changes: u64,
    capacity: Option<u64>,
    hold: bool,
    held: Vec<Rc<RefCell<Ticket>>>,
    hook: Option<Hook>,
}

impl State {
    fn fate(&mut self, operation: Operation) -> Fate {
        self.hook.as_mut().map_or(Fate::Succeed, |hook| hook(operation))
    }

    fn check(&mut self, operation: Operation) -> io::Result<()> {
        self.fate(operation).error().map_or(Ok(()), Err)
    }

    fn used(&self) -> u64 {
        self.names.values().map(|node| self.nodes[*node].cached.size).sum()
    }

    /// Frees the content of files that are closed, and whose removal is durable.
    fn free_removed_files(&mut self) {
        if !self.name_changes.is_empty() {
            return;
        }
        let named: BTreeSet<NodeId> = self.names.values().copied().collect();
        for (id, node) in self.nodes.iter_mut().enumerate() {
            if node.cached.size > 0 && !named.contains(&id) && Rc::strong_count(&node.handles) == 1
            {
                *node = Node::default();
            }
        }
    }

    fn number(&mut self) -> u64 {
        self.changes += 1;
        self.changes
    }

    fn rename(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    fn check_room(&self, node: NodeId, size: u64) -> io::Result<()> {
        let more = size.saturating_sub(self.nodes[node].cached.size);
        match self.capacity {
            Some(capacity) if more > 0 && self.used() + more > capacity => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }
}

/// A directory in memory. Cloning gives another handle to it.
#[derive(Clone, Default)]
pub struct MemDisk(Rc<RefCell<State>>);

impl MemDisk {
    /// Creates an empty directory without a size limit.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the disk as it would be after a power failure now. `choose(n)` picks a
    /// number below `n`. This disk is not affected, so several outcomes of the same crash can be
    /// tested.
    pub fn crash(&self, choose: &mut dyn FnMut(u32) -> u32) -> Self {
        let state = self.0.borrow();
        let mut names = state.durable_names.clone();
        for change in &state.name_changes {
            if choose(2) == 1 {
                change.apply(&mut names);
            }
        }
        let nodes = state.nodes.iter().map(|node| node.crash(choose)).collect();
        let capacity = state.capacity;
        Self(Rc::new(RefCell::new(State {
            nodes,
            durable_names: names.clone(),
            names,
            capacity,
            ..State::default()
        })))
    }

    /// Limits the total size of all files; `None` lifts the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.0.borrow_mut().capacity = bytes;
    }

    /// Returns the total size of all files.
    pub fn used(&self) -> u64 {
        self.0.borrow().used()
    }

    /// Lets `hook` decide the outcome of every further operation.
    pub fn on_operation(&self, hook: impl FnMut(Operation) -> Fate + 'static) {
        self.0.borrow_mut().hook = Some(Box::new(hook));
    }

    /// Sets whether writes and syncs wait for [`MemDisk::release`]. Operations that are already
    /// waiting keep waiting.
    pub fn hold(&self, hold: bool) {
        self.0.borrow_mut().hold = hold;
    }

    /// Returns the number of waiting operations.
    pub fn held(&self) -> usize {
        self.0.borrow().held.len()
    }

    /// Lets the waiting operation `index` complete, counted from the oldest.
    pub fn release(&self, index: usize) {
        let ticket = self.0.borrow_mut().held.remove(index);
        let mut ticket = ticket.borrow_mut();
        ticket.released = true;
        if let Some(waker) = ticket.waker.take() {
            waker.wake();
        }
    }

    /// Returns the content of a file as a reader would see it.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.0.borrow();
        let image = &state.nodes[*state.names.get(name)?].cached;
        let mut bytes = vec![0; image.size as usize];
        image.read(0, &mut bytes);
        Some(bytes)
    }

    /// Creates a durable file, replacing any file of that name.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut state = self.0.borrow_mut();
        let mut node = Node::default();
        node.cached.write(0, bytes);
        state.nodes.push(node);
        let id = state.nodes.len() - 1;
        state.names.insert(name.to_owned(), id);
        state.durable_names.insert(name.to_owned(), id);
    }

    /// Inverts `len` bytes of a file, durably.
    pub fn corrupt(&self, name: &str, position: u64, len: usize) {
        let mut state = self.0.borrow_mut();
        let Some(id) = state.names.get(name).copied() else { return };
        let node = &mut state.nodes[id];
        for image in [Some(&mut node.cached), node.durable.as_mut()].into_iter().flatten() {
            let mut bytes = vec![0; len];
            let len = image.read(position, &mut bytes);
            bytes.truncate(len);
            bytes.iter_mut().for_each(|byte| *byte = !*byte);
            image.write(position, &bytes);
        }
    }

    /// Waits until the operation may complete.
    async fn turn(&self) {
        let ticket = {
            let mut state = self.0.borrow_mut();
            if !state.hold {
                return;
            }
            let ticket = Rc::<RefCell<Ticket>>::default();
            state.held.push(ticket.clone());
            ticket
        };
        poll_fn(|cx| {
            let mut ticket = ticket.borrow_mut();
            if ticket.released {
                return Poll::Ready(());
            }
            ticket.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn file(&self, state: &State, node: NodeId) -> MemFile {
        MemFile { disk: self.clone(), node, _handle: state.nodes[node].handles.clone() }
    }
}

impl Disk for MemDisk {
    type File = MemFile;

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<MemFile> {
        let mut state = self.0.borrow_mut();
        let found = state.names.get(name).copied();
        match (mode, found) {
            (OpenMode::Existing, Some(node)) => {
                state.check(Operation::Open)?;
                Ok(self.file(&state, node))
            }
            (OpenMode::Existing, None) => Err(io::ErrorKind::NotFound.into()),
            (OpenMode::CreateNew, Some(_)) => Err(io::ErrorKind::AlreadyExists.into()),
            (OpenMode::CreateNew, None) => {
                state.check(Operation::Create)?;
                state.nodes.push(Node::default());
                let node = state.nodes.len() - 1;
                state.rename(NameChange::Create(name.to_owned(), node));
                Ok(self.file(&state, node))
            }
        }
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.borrow().names.keys().cloned().collect())
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.0.borrow_mut();
        state.check(Operation::Remove)?;
        if !state.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.rename(NameChange::Remove(name.to_owned()));
        Ok(())
    }

    async fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.0.borrow_mut();
        state.check(Operation::Rename)?;
        let Some(node) = state.names.get(from).copied() else {
            return Err(io::ErrorKind::NotFound.into());
        };
        state.rename(NameChange::Rename(from.to_owned(), to.to_owned(), node));
        Ok(())
    }

    async fn sync_dir(&self) -> io::Result<()> {
        let covered = {
            let state = self.0.borrow();
            state.settled_names + state.name_changes.len() as u64
        };
        self.turn().await;
        let mut state = self.0.borrow_mut();
        state.check(Operation::SyncDir)?;
        // Another sync may have made some of these changes durable in the meantime.
        let count = covered.saturating_sub(state.settled_names) as usize;
        let settled: Vec<NameChange> = state.name_changes.drain(..count).collect();
        state.settled_names += count as u64;
        for change in settled {
            change.apply(&mut state.durable_names);
        }
        state.free_removed_files();
        Ok(())
    }
}

/// An open file of a [`MemDisk`].
#[derive(Clone)]
pub struct MemFile {
    disk: MemDisk,
    node: NodeId,
    _handle: Rc<()>,
}

impl MemFile {
    async fn write(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
        durable: bool,
    ) -> (io::Result<usize>, AlignedBuf) {
        let operation = if durable { Operation::WriteDurable } else { Operation::Write };
        let begun = self.begin_write(operation, position, &buf[..len], durable);
        self.disk.turn().await;
        let mut state = self.disk.0.borrow_mut();
        match begun {
            Ok((number, written)) => {
                if durable && written == len {
                    state.nodes[self.node].settle(|change| change == number);
                }
                (Ok(written), buf)
            }
            Err(error) => (Err(error), buf),
        }
    }

    /// Applies a write to the cache. Returns its change number and the number of bytes written.
    fn begin_write(
        &self,
        operation: Operation,
        position: u64,
        bytes: &[u8],
        durable: bool,
    ) -> io::Result<(u64, usize)> {
        assert!(position.is_multiple_of(BLOCK_BYTES as u64), "writes start on a block");
        assert!(bytes.len().is_multiple_of(BLOCK_BYTES), "writes have whole blocks");
        let mut state = self.disk.0.borrow_mut();
        let fate = state.fate(operation);
        if let Fate::Fail(kind @ (io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)) = fate {
            return Err(kind.into());
        }
        state.check_room(self.node, position + bytes.len() as u64)?;
        let written = match fate {
            Fate::Short(most) => bytes.len().min(most),
            _ => bytes.len(),
        };
        let part = &bytes[..written];
        let failed = fate.error().is_some();
        let number = state.number();
        let quick = durable && !state.hold && !failed && written == bytes.len();
        let node = &mut state.nodes[self.node];
        if quick && node.durable.is_none() {
            node.cached.write(position, part);
        } else {
            let what = What::Write { position, bytes: part.to_vec() };
            node.change(number, what, failed);
        }
        fate.error().map_or(Ok((number, written)), Err)
    }
}

impl DiskFile for MemFile {
    async fn size(&self) -> io::Result<u64> {
        Ok(self.disk.0.borrow().nodes[self.node].cached.size)
    }

    async fn allocate(&self, size: u64) -> io::Result<()> {
        let mut state = self.disk.0.borrow_mut();
        state.check(Operation::Allocate)?;
        state.check_room(self.node, size)?;
        let number = state.number();
        state.nodes[self.node].change(number, What::Size(size), false);
        Ok(())
    }

    async fn read_at(
        &self,
        position: u64,
        mut buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        let mut state = self.disk.0.borrow_mut();
        let fate = state.fate(Operation::Read);
        if let Some(error) = fate.error() {
            return (Err(error), buf);
        }
        let len = if let Fate::Short(most) = fate { len.min(most) } else { len };
        let got = state.nodes[self.node].cached.read(position, &mut buf[..len]);
        (Ok(got), buf)
    }

    async fn write_at(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.write(position, buf, len, false).await
    }

    async fn write_durable(
        &self,
        position: u64,
        buf: AlignedBuf,
        len: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        self.write(position, buf, len, true).await
    }

    async fn sync(&self) -> io::Result<()> {
        let covered = self.disk.0.borrow().changes;
        self.disk.turn().await;
        let mut state = self.disk.0.borrow_mut();
        let fate = state.check(Operation::Sync);
        let node = &mut state.nodes[self.node];
        match fate {
            Ok(()) => node.settle(|number| number <= covered),
            Err(_) => node.changes.iter_mut().for_each(|change| change.lost = true),
        }
        fate
    }
}

/// Polls a future to completion on this thread. Intended for tests, examples and volatile logs on a
/// [`MemDisk`].
///
/// # Panics
/// Panics if the future is pending and has not woken itself.
pub fn run_to_end<T>(future: impl Future<Output = T>) -> T {
    struct Flag(AtomicBool);
    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let flag = Arc::new(Flag(AtomicBool::new(true)));
    let waker = Waker::from(flag.clone());
    let mut future = std::pin::pin!(future);
    while flag.0.swap(false, Ordering::Relaxed) {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return result;
        }
    }
    panic!("the future is blocked and will never complete");
}
