//! A thread pool that runs blocking calls for a core.
//!
//! Each core has its own pool, which ends with the core. A process-wide pool would not survive
//! `fork`.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use futures_channel::oneshot;

use crate::affinity;

/// Maximum number of threads per pool: twice the operations that a disk has in flight. Further jobs
/// wait in the queue.
const THREADS_MAX: usize = 64;
/// Idle time after which a thread exits. The first thread never times out, so queued jobs always
/// make progress.
const IDLE_MAX: Duration = Duration::from_secs(1);

type Job = Box<dyn FnOnce() + Send>;

struct Pool {
    /// The channel is unbounded, but the callers limit their operations and open files.
    jobs: Sender<Job>,
    /// Each pool thread holds a reference, so the reference count gives the number of threads.
    shared: Arc<Shared>,
    has_thread: Cell<bool>,
}

struct Shared {
    queue: Receiver<Job>,
    /// Number of threads minus number of unfinished jobs.
    spare: AtomicIsize,
}

thread_local! {
    static POOL: Pool = {
        let (jobs, queue) = crossbeam_channel::unbounded();
        let shared = Arc::new(Shared { queue, spare: AtomicIsize::new(0) });
        Pool { jobs, shared, has_thread: Cell::new(false) }
    };
}

/// Runs `job` on another thread and returns its result.
pub async fn unblock<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, result) = oneshot::channel();
    spawn_blocking(move || drop(sender.send(job())));
    result.await.expect("a blocking job has panicked")
}

/// Starts `job` on another thread. Runs it on this thread if the pool has no thread and cannot
/// start one.
pub fn spawn_blocking(job: impl FnOnce() + Send + 'static) {
    let mut job: Option<Job> = Some(Box::new(job));
    // The pool may already be destroyed if this thread is exiting.
    let _ = POOL.try_with(|pool| job = job.take().and_then(|job| pool.submit(job).err()));
    if let Some(job) = job {
        job();
    }
}

/// Like [`spawn_blocking`], for a job that waits for this thread and so must never run on it.
pub fn spawn_blocking_or_drop(job: impl FnOnce() + Send + 'static) {
    let _ = POOL.try_with(|pool| drop(pool.submit(Box::new(job))));
}

impl Pool {
    fn submit(&self, job: Job) -> Result<(), Job> {
        let spare = &self.shared.spare;
        let threads = Arc::strong_count(&self.shared) - 1;
        if spare.fetch_sub(1, Ordering::SeqCst) <= 0 && threads < THREADS_MAX {
            let (shared, is_first) = (self.shared.clone(), !self.has_thread.get());
            let builder = thread::Builder::new().name("blocking".to_owned());
            match builder.spawn(move || shared.work(is_first)) {
                Ok(_) => {
                    self.has_thread.set(true);
                    spare.fetch_add(1, Ordering::SeqCst);
                }
                Err(_) if is_first => {
                    spare.fetch_add(1, Ordering::SeqCst);
                    return Err(job);
                }
                Err(error) => tracing::debug!(%error, "cannot start another blocking thread"),
            }
        }
        self.jobs.send(job).map_err(|refused| refused.0)
    }
}

impl Shared {
    fn work(&self, is_first: bool) {
        affinity::unpin_thread();
        let retire = |spare: isize| (spare > 0).then_some(spare - 1);
        loop {
            let next = match is_first {
                true => self.queue.recv().map_err(RecvTimeoutError::from),
                false => self.queue.recv_timeout(IDLE_MAX),
            };
            match next {
                Ok(job) => {
                    job();
                    self.spare.fetch_add(1, Ordering::SeqCst);
                }
                Err(RecvTimeoutError::Timeout) => {
                    if self.spare.try_update(Ordering::SeqCst, Ordering::SeqCst, retire).is_ok() {
                        return;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::HashSet;
    use std::sync::{Barrier, mpsc};

    use super::*;

    #[test]
    fn jobs_run_concurrently_up_to_the_limit_and_outlive_the_pool() {
        let (done, finished) = mpsc::channel();
        let barrier = Arc::new(Barrier::new(THREADS_MAX));
        let submit = move || {
            for _ in 0..3 * THREADS_MAX {
                let (done, barrier) = (done.clone(), barrier.clone());
                spawn_blocking(move || {
                    barrier.wait();
                    done.send(thread::current().id()).unwrap();
                });
            }
        };
        thread::spawn(submit).join().unwrap();
        let next = |_| finished.recv_timeout(Duration::from_secs(60)).unwrap();
        let threads: HashSet<_> = (0..3 * THREADS_MAX).map(next).collect();
        assert_eq!(threads.len(), THREADS_MAX);
    }
}
