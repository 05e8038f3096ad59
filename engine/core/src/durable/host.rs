//! The threads and files that a core uses for durable state machines.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use coracle_base::{ShardId, opaque_debug};
use coracle_shard::feed::limits::READ_THREADS_MAX;
use coracle_shard::feed::{HistoryFiles, Retention};
use coracle_shard::machine::layers::Layer;
use coracle_shard::on_disk::MachineFiles;
use crossbeam_queue::SegQueue;

/// Threads that run blocking jobs for a core.
pub trait Workers: 'static {
    /// Starts `job` on another thread, without blocking. A job that blocks should not delay others.
    ///
    /// A core has at most one job per shard, and a few per transfer. Jobs do not panic.
    fn run(&self, job: Box<dyn FnOnce() + Send>);

    /// Marks the start and the end of a turn. The jobs in between may be handed over together.
    fn hold(&self, _is_held: bool) {}

    /// Returns a monotonic clock for the jobs, with which they limit their time.
    fn clock(&self) -> Option<fn() -> Duration> {
        None
    }

    /// Returns true if the core's clock waits only for jobs. A flush must then end within its job.
    fn is_awaited_by_clock(&self) -> bool {
        false
    }
}

/// The durable state machines of a core. See [`Core::open_with`](crate::core::Core::open_with).
#[derive(Clone)]
#[non_exhaustive]
pub struct DurableShards {
    /// Opens the state machines.
    pub files: Arc<dyn MachineFiles>,
    /// Runs them.
    pub workers: Rc<dyn Workers>,
    /// Whether the shards have sessions, and timers that clients set. Other layers are ignored.
    pub layers: Vec<Layer>,
    /// Like [`StateMachine::frees_space`](coracle_shard::StateMachine::frees_space). It runs on the core.
    pub frees_space: fn(&[u8]) -> bool,
    /// The command of a built-in timer that frees space, whatever the machine's own commands do.
    pub cleanup_timer: Option<&'static [u8]>,
    /// Where the shards keep their commands for readers, if they do.
    pub log: Option<KeptLog>,
    /// Where the shards keep their events, unless they keep their commands.
    pub events: Option<KeptLog>,
    /// Whether clients can read and change a feed that has no event yet.
    pub offers_feed: bool,
    /// The machine version that starts [`Layer::SessionsOverOldLog`].
    pub sessions_since: u32,
    /// Whether the machines share their files, and therefore fail together.
    pub shares_files: bool,
    pub(crate) reads: Arc<ReadQueue>,
}

/// The files and the configured retention of the shards' [feeds](coracle_shard::feed).
#[derive(Clone)]
pub struct KeptLog {
    pub(super) open: Arc<dyn Fn(ShardId) -> OpenedFiles + Send + Sync>,
    pub(super) retention: Retention,
}

type OpenedFiles = io::Result<Arc<dyn HistoryFiles>>;

impl KeptLog {
    /// Describes feeds whose files `open` returns. It is called from [`Workers`].
    pub fn new(
        open: impl Fn(ShardId) -> OpenedFiles + Send + Sync + 'static,
        retention: Retention,
    ) -> Self {
        Self { open: Arc::new(open), retention }
    }
}

impl DurableShards {
    /// Describes machines without layers, of which no payload frees space.
    #[must_use]
    pub fn new(files: Arc<dyn MachineFiles>, workers: Rc<dyn Workers>) -> Self {
        let (layers, log, events, offers_feed, reads) = Default::default();
        Self {
            files,
            workers,
            layers,
            frees_space: |_| false,
            cleanup_timer: None,
            log,
            events,
            offers_feed,
            sessions_since: 1,
            shares_files: false,
            reads,
        }
    }
}

opaque_debug!(DurableShards, layers);

/// The reads of a core that wait for a thread.
#[derive(Default)]
pub(crate) struct ReadQueue {
    jobs: SegQueue<Box<dyn FnOnce() + Send>>,
    /// The number of reads that are queued or running.
    unfinished: AtomicUsize,
}

/// Runs reads on at most [`READ_THREADS_MAX`] threads. The threads take the next read themselves, so
/// that a client that is stuck delays no other.
pub(super) struct ReadThreads<'a> {
    pub(super) queue: &'a Arc<ReadQueue>,
    pub(super) workers: &'a dyn Workers,
}

impl ReadThreads<'_> {
    pub(super) fn run(&self, job: Box<dyn FnOnce() + Send>) {
        let queue = self.queue.clone();
        queue.jobs.push(job);
        if queue.unfinished.fetch_add(1, Ordering::SeqCst) < READ_THREADS_MAX {
            self.workers.run(Box::new(move || {
                while let Some(job) = queue.jobs.pop() {
                    job();
                    if queue.unfinished.fetch_sub(1, Ordering::SeqCst) <= READ_THREADS_MAX {
                        break;
                    }
                }
            }));
        }
    }
}
