//! The threads that run the jobs of a node's durable state machines.
//!
//! A core only appends to the queue. The threads start each other, so that one of them is always
//! idle, and a job that blocks delays no other.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::{io, thread};

use coracle_engine::durable::Workers;
use crossbeam_channel::{Receiver, Sender};
use rustix::process::{getpriority_process, setpriority_process};

use crate::io::affinity;
use crate::limits::{WORKER_IDLE_MAX, WORKER_NICENESS, WORKERS_MAX};

enum Message {
    Run(Box<dyn FnOnce() + Send>),
    /// Follows the last job. Each thread passes it on before it exits.
    Stop,
}

/// Owns the threads. Dropping it waits for all queued jobs.
pub(crate) struct Pool {
    queue: Queue,
    /// Disconnects when the last thread exits.
    ended: Receiver<Infallible>,
}

/// Submits jobs to a [`Pool`]. The channel is unbounded, because the cores limit their jobs.
#[derive(Clone)]
pub(crate) struct Queue(Sender<Message>);

/// The state that the threads share. Only they refer to it.
struct Shared {
    queue: Queue,
    messages: Receiver<Message>,
    threads: AtomicUsize,
    idle: AtomicUsize,
    niceness: i32,
    _running: Sender<Infallible>,
}

impl Pool {
    /// Starts the first thread.
    pub(crate) fn start() -> io::Result<Self> {
        let (sender, messages) = crossbeam_channel::unbounded();
        let (running, ended) = crossbeam_channel::bounded(0);
        let queue = Queue(sender);
        let shared = Arc::new(Shared {
            queue: queue.clone(),
            messages,
            threads: AtomicUsize::new(0),
            idle: AtomicUsize::new(0),
            niceness: getpriority_process(None).unwrap_or(0) + WORKER_NICENESS,
            _running: running,
        });
        shared.add_thread()?;
        Ok(Self { queue, ended })
    }

    pub(crate) fn queue(&self) -> Queue {
        self.queue.clone()
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.queue.send(Message::Stop);
        let _ = self.ended.recv();
    }
}

impl Queue {
    fn send(&self, message: Message) {
        // This fails only after the pool has stopped, which it does after the cores.
        let _ = self.0.send(message);
    }
}

impl Workers for Queue {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.send(Message::Run(job));
    }
}

impl Shared {
    /// Starts an idle thread, unless there are [`WORKERS_MAX`] threads.
    fn add_thread(self: &Arc<Self>) -> io::Result<()> {
        let one_more = |threads| (threads < WORKERS_MAX).then_some(threads + 1);
        if self.threads.fetch_update(SeqCst, SeqCst, one_more).is_err() {
            return Ok(());
        }
        self.idle.fetch_add(1, SeqCst);
        let shared = self.clone();
        let builder = thread::Builder::new().name("coracle-state".to_owned());
        builder.spawn(move || shared.work()).map(drop).inspect_err(|_| {
            self.idle.fetch_sub(1, SeqCst);
            self.threads.fetch_sub(1, SeqCst);
        })
    }

    fn work(self: &Arc<Self>) {
        affinity::unpin();
        affinity::run_in_background();
        // On Linux, this affects only the calling thread. If it fails, only latency suffers.
        let _ = setpriority_process(None, self.niceness);
        loop {
            match self.messages.recv_timeout(WORKER_IDLE_MAX) {
                Ok(Message::Run(job)) => {
                    if self.idle.fetch_sub(1, SeqCst) == 1
                        && let Err(error) = self.add_thread()
                    {
                        tracing::debug!(%error, "cannot start another thread for state machines");
                    }
                    job();
                    self.idle.fetch_add(1, SeqCst);
                }
                Ok(Message::Stop) => return self.queue.send(Message::Stop),
                Err(_) => {
                    let one_less = |idle| (idle > 1).then(|| idle - 1);
                    if self.idle.fetch_update(SeqCst, SeqCst, one_less).is_ok() {
                        self.threads.fetch_sub(1, SeqCst);
                        return;
                    }
                }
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
    fn jobs_run_concurrently_up_to_the_limit_and_finish_before_the_pool_ends() {
        let pool = Pool::start().unwrap();
        let queue = pool.queue();
        let (done, finished) = mpsc::channel();
        let barrier = Arc::new(Barrier::new(WORKERS_MAX));
        for _ in 0..2 * WORKERS_MAX {
            let (done, barrier) = (done.clone(), barrier.clone());
            queue.run(Box::new(move || {
                barrier.wait();
                done.send(thread::current().id()).unwrap();
            }));
        }
        drop(pool);
        let threads: Vec<_> = finished.try_iter().collect();
        assert_eq!(threads.len(), 2 * WORKERS_MAX);
        assert_eq!(HashSet::<_>::from_iter(threads).len(), WORKERS_MAX);
    }
}
