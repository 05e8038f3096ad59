//! [`Node`] owns the threads of a running node and stops them.

use std::sync::Arc;

use coracle_engine::core::Mailbox;
use coracle_io::acceptor::Acceptor;
use coracle_io::fork::ProcessLocal;
use coracle_io::runtime;
use coracle_io::runtime::CoreHandle as CoreThread;
use coracle_io::runtime::is_inherited;

use super::NodeHandle;
use super::data_dir::DataDir;
use super::members::MembershipThread;
use super::monitor::Monitor;
use crate::durable::{OpenFiles, Pool};

/// A running node. Dropping it also stops it, but only [`Node::stop`] transfers leadership first.
pub struct Node {
    pub(super) handle: NodeHandle,
    pub(super) mailboxes: Vec<Mailbox>,
    pub(super) threads: Vec<CoreThread<()>>,
    /// The membership thread writes to the data directory, so it must stop before the directory
    /// lock is released.
    pub(super) membership: Option<MembershipThread>,
    /// The admin port closes only after the cores exit, so that their status can be queried until
    /// then.
    pub(super) admin: Option<Acceptor>,
    pub(super) monitor: Option<Monitor>,
    /// The threads of durable state machines. Their last jobs close the machines' files, so they
    /// must end after the cores and before the directory lock is released.
    pub(super) _workers: Option<ProcessLocal<Pool>>,
    pub(super) _files: ProcessLocal<OpenFiles>,
    /// Keeps the directory locked until all cores have exited.
    pub(super) data_dir: Arc<DataDir>,
    /// The CPU reservations of the cores.
    pub(super) _cpus: Vec<runtime::cpus::Reservation>,
}

impl Node {
    /// Returns a handle to the node. The handle is cheap to clone and may outlive the node, after
    /// which requests fail with `ShuttingDown`.
    #[must_use]
    pub fn handle(&self) -> NodeHandle {
        self.handle.clone()
    }

    /// Stops the node gracefully and blocks until it has stopped.
    ///
    /// The node first transfers leadership, which takes at most two election timeouts unless a core
    /// leads thousands of shards. It then stops accepting requests, finishes in-flight requests
    /// within a bounded time, and makes the logs durable. It also waits for any call of a
    /// [durable](crate::durable) state machine.
    pub fn stop(mut self) {
        self.stop_cores(Mailbox::drain_and_stop);
    }

    fn stop_cores(&mut self, stop: fn(&Mailbox) -> bool) {
        if self.threads.iter().any(is_inherited) {
            // This process is a forked child. Dropping these handles would wait for threads that
            // exist only in the parent.
            std::mem::forget((self.membership.take(), self.admin.take(), self.monitor.take()));
            return self.threads.clear();
        }
        self.membership = None;
        if self.threads.is_empty() {
            return; // already stopped, perhaps in a forked child, where jobs never finish
        }
        for (mailbox, thread) in self.mailboxes.iter().zip(&self.threads) {
            while !thread.is_finished() && !stop(mailbox) {
                std::thread::yield_now(); // the mailbox is full and being drained
            }
        }
        for thread in self.threads.drain(..) {
            if let Err(error) = thread.join() {
                coracle_wal::log_error!("{error}");
            }
        }
        self.data_dir.wait_for_jobs();
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_cores(Mailbox::stop);
        coracle_io::stderr::flush();
    }
}
