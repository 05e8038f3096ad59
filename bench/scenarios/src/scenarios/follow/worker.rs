//! [`Worker`]: a thread that runs a part of the load until it is asked to stop.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use coracle_bench::driver::Stop;
use coracle_bench::frame::Fallible;

/// A thread that counts messages. Dropping it asks the thread to stop, without waiting.
pub struct Worker<T> {
    thread: JoinHandle<Fallible<T>>,
    control: StopOnDrop,
}

/// The state that a thread shares with its [`Worker`].
#[derive(Default)]
pub struct Control {
    pub stop: Stop,
    count: AtomicU64,
}

struct StopOnDrop(Arc<Control>);

impl<T: Send + 'static> Worker<T> {
    pub fn spawn(work: impl FnOnce(&Control) -> Fallible<T> + Send + 'static) -> Self {
        let control = Arc::new(Control::default());
        let shared = control.clone();
        Self { thread: thread::spawn(move || work(&shared)), control: StopOnDrop(control) }
    }

    /// Returns the number of messages that the thread has completed.
    pub fn count(&self) -> u64 {
        self.control.0.count.load(Ordering::Relaxed)
    }

    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Asks the thread to stop, and waits for its result.
    pub fn stop(self) -> Fallible<T> {
        drop(self.control);
        self.thread.thread().unpark();
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Control {
    /// Sets the number of messages that the thread has completed.
    pub fn set_count(&self, count: u64) {
        self.count.store(count, Ordering::Relaxed);
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop.request();
    }
}
