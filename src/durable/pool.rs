//! The threads that run the jobs of durable state machines. Each core has its own.
//!
//! A core appends the jobs of a turn to its queue, and then wakes one thread. A thread that takes a
//! job and leaves others behind wakes the next thread, or starts one. Short jobs therefore stay on few
//! threads, and a job that blocks delays no other until [`WORKERS_MAX`] of them do.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use coracle_engine::durable::Workers;
use coracle_io::affinity;
use crossbeam_channel::{Receiver, Sender};
use crossbeam_queue::SegQueue;
use rustix::process::{getpriority_process, setpriority_process};

use super::wakeup::Wakeup;
use crate::limits::{WORKER_NICENESS, WORKERS_MAX};

/// Owns the threads of all cores. Dropping it waits for all queued jobs.
pub(crate) struct Pool {
    queues: Vec<Queue>,
    /// Disconnects when the last thread exits.
    ended: Receiver<Infallible>,
}

/// Submits the jobs of one core. It is unbounded, because the core limits its jobs.
#[derive(Clone)]
pub(crate) struct Queue(Arc<Shared>);

struct Shared {
    jobs: SegQueue<Box<dyn FnOnce() + Send>>,
    wakeup: Wakeup,
    /// Whether the core is collecting the jobs of a turn.
    is_held: AtomicBool,
    is_stopping: AtomicBool,
    threads: AtomicUsize,
    idle: AtomicUsize,
    niceness: i32,
}

impl Pool {
    /// Starts the first thread of each core.
    pub(crate) fn start(cores: u16) -> io::Result<Self> {
        let (running, ended) = crossbeam_channel::bounded(0);
        let niceness = getpriority_process(None).unwrap_or(0) + WORKER_NICENESS;
        let queue = |_| {
            let (jobs, wakeup, is_held, is_stopping, threads, idle) = Default::default();
            Queue(Arc::new(Shared { jobs, wakeup, is_held, is_stopping, threads, idle, niceness }))
        };
        let pool = Self { queues: (0..cores).map(queue).collect(), ended };
        pool.queues.iter().try_for_each(move |queue| queue.add_thread(&running))?;
        Ok(pool)
    }

    /// Returns the queue of each core.
    pub(crate) fn queues(&self) -> Vec<Queue> {
        self.queues.clone()
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for queue in &self.queues {
            queue.0.is_stopping.store(true, SeqCst);
            queue.wake();
        }
        let _ = self.ended.recv();
    }
}

impl Workers for Queue {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.0.jobs.push(job);
        if !self.0.is_held.load(SeqCst) {
            self.wake();
        }
    }

    fn clock(&self) -> Option<fn() -> Duration> {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        Some(|| ORIGIN.elapsed())
    }

    fn hold(&self, is_held: bool) {
        self.0.is_held.store(is_held, SeqCst);
        if !is_held && !self.0.jobs.is_empty() {
            self.wake();
        }
    }
}

impl Queue {
    fn wake(&self) {
        // If a wake-up is pending, the thread that takes it will see the jobs.
        self.0.wakeup.send();
    }

    /// Starts an idle thread, unless there are [`WORKERS_MAX`] threads.
    fn add_thread(&self, running: &Sender<Infallible>) -> io::Result<()> {
        let one_more = |threads| (threads < WORKERS_MAX).then_some(threads + 1);
        if self.0.threads.try_update(SeqCst, SeqCst, one_more).is_err() {
            return Ok(());
        }
        self.0.idle.fetch_add(1, SeqCst);
        let (queue, running) = (self.clone(), running.clone());
        // A machine needs as much stack here as on a core.
        let builder = coracle_io::runtime::core_thread("coracle-state".to_owned());
        builder.spawn(move || queue.work(&running)).map(drop).inspect_err(|_| {
            self.0.idle.fetch_sub(1, SeqCst);
            self.0.threads.fetch_sub(1, SeqCst);
        })
    }

    fn work(&self, running: &Sender<Infallible>) {
        let Shared { jobs, wakeup, is_stopping, idle, niceness, .. } = &*self.0;
        affinity::unpin_thread();
        affinity::run_in_background();
        // On Linux, this affects only the calling thread. If it fails, only latency suffers.
        let _ = setpriority_process(None, *niceness);
        let sleeper = wakeup.join();
        loop {
            wakeup.take(sleeper);
            let is_last_round = is_stopping.load(SeqCst);
            while let Some(job) = jobs.pop() {
                // One thread stays idle, because a core must not start one.
                if idle.fetch_sub(1, SeqCst) == 1
                    && let Err(error) = self.add_thread(running)
                {
                    tracing::debug!(%error, "cannot start another thread for state machines");
                }
                if !jobs.is_empty() {
                    self.wake();
                }
                job();
                idle.fetch_add(1, SeqCst);
            }
            if is_last_round {
                return self.wake();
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

    /// The jobs of a round wait for each other, so a lost wake-up would block them forever.
    #[test]
    fn jobs_that_arrive_while_threads_fall_asleep_all_get_one() {
        let pool = Pool::start(1).unwrap();
        for jobs in (1..=4).cycle().take(400) {
            let barrier = Arc::new(Barrier::new(jobs + 1));
            for barrier in vec![barrier.clone(); jobs] {
                pool.queues[0].run(Box::new(move || _ = barrier.wait()));
            }
            barrier.wait();
        }
    }

    #[test]
    fn jobs_run_concurrently_up_to_the_limit_and_finish_before_the_pool_ends() {
        let pool = Pool::start(2).unwrap();
        let (done, finished) = mpsc::channel();
        let barrier = Arc::new(Barrier::new(2 * WORKERS_MAX));
        for queue in pool.queues() {
            queue.hold(true);
            for _ in 0..2 * WORKERS_MAX {
                let (done, barrier) = (done.clone(), barrier.clone());
                queue.run(Box::new(move || {
                    barrier.wait();
                    done.send(std::thread::current().id()).unwrap();
                }));
            }
            assert_eq!(queue.0.jobs.len(), 2 * WORKERS_MAX);
            queue.hold(false);
        }
        let mut threads = vec![finished.recv().unwrap()];
        drop(pool);
        threads.extend(finished.try_iter());
        assert_eq!(threads.len(), 4 * WORKERS_MAX);
        assert_eq!(HashSet::<_>::from_iter(threads).len(), 2 * WORKERS_MAX);
    }
}
