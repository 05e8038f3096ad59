//! Starts one executor per core, each on its own thread.

use std::any::Any;
use std::future::Future;
use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use thiserror::Error;

use super::GlommioEnv;
use super::preflight::{self, PreflightError};
use crate::executor;
use crate::fork::ProcessLocal;

/// Locked memory that glommio registers with each of a core's three rings for its own file I/O.
/// Coracle's files go through [`crate::uring`] instead, so this is glommio's minimum.
pub const IO_MEMORY_BYTES: usize = 64 << 10;

/// The stack of a core: 8 MiB for a machine, as on a main thread, and Rust's usual 2 MiB for the calls
/// that lead to it. CPython's limits on recursion assume the former. Only the pages in use take memory.
const STACK_BYTES: usize = (8 + 2) << 20;

/// Returns the builder of a thread that runs cores. `RUST_MIN_STACK` can raise the size of its stack.
pub fn core_thread(name: String) -> thread::Builder {
    let wanted = std::env::var("RUST_MIN_STACK").ok().and_then(|bytes| bytes.parse().ok());
    thread::Builder::new().name(name).stack_size(STACK_BYTES.max(wanted.unwrap_or(0)))
}

/// Settings for one core.
#[derive(Clone, Debug)]
pub struct CoreSpec {
    /// The thread name. The kernel keeps the first 15 bytes.
    pub name: String,
    /// The CPU to pin the core to. `None` leaves placement to the scheduler.
    pub cpu: Option<usize>,
    /// Locked memory for glommio's own file I/O in bytes, rounded up to at least 64 KiB.
    pub io_memory_bytes: usize,
    /// Time that an idle core busy-polls before it sleeps. This needs a dedicated CPU, so an
    /// unpinned core ignores it with a warning.
    pub spin: Option<Duration>,
}

impl CoreSpec {
    /// Creates settings for an unpinned core that never busy-polls.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), cpu: None, io_memory_bytes: IO_MEMORY_BYTES, spin: None }
    }

    /// Pins the core to `cpu`, if one is given.
    #[must_use]
    pub fn pinned_to(mut self, cpu: Option<usize>) -> Self {
        self.cpu = cpu;
        self
    }
}

/// An error from starting or running a core.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RuntimeError {
    /// The host cannot run cores.
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    /// The thread could not be spawned.
    #[error("cannot start a thread for core {name}: {source}")]
    Thread {
        /// The core's name.
        name: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The runtime failed to start on the core's thread.
    #[error("cannot start core {name}: {reason}")]
    Start {
        /// The core's name.
        name: String,
        /// A description of the failure.
        reason: String,
    },
    /// The core's task panicked, which indicates a bug.
    #[error("core {name} panicked: {message}")]
    Panicked {
        /// The core's name.
        name: String,
        /// The panic's message.
        message: String,
    },
}

/// A running core.
#[derive(Debug)]
pub struct CoreHandle<T> {
    name: String,
    /// Yields `None` only if the executor failed to start, which `spawn_core` has already reported.
    thread: ProcessLocal<JoinHandle<Option<T>>>,
}

impl<T> CoreHandle<T> {
    /// Waits until the core's task ends. Blocking.
    ///
    /// # Errors
    /// [`RuntimeError::Panicked`], in builds whose panics unwind. [`RuntimeError::Start`] in the
    /// child of a `fork`.
    pub fn join(self) -> Result<T, RuntimeError> {
        let name = self.name;
        let Some(thread) = self.thread.into_inner() else {
            let reason = "it belongs to the parent process; start cores only after forking".into();
            return Err(RuntimeError::Start { name, reason });
        };
        match thread.join() {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err(RuntimeError::Start { name, reason: "it never ran".into() }),
            Err(panic) => Err(RuntimeError::Panicked { name, message: message_of(&*panic) }),
        }
    }

    /// Returns true if the core's task has ended.
    pub fn is_finished(&self) -> bool {
        self.thread.get().is_none_or(JoinHandle::is_finished)
    }
}

/// Returns true if the core was started by the parent of this forked process.
pub fn is_inherited<T>(core: &CoreHandle<T>) -> bool {
    core.thread.get().is_none()
}

/// Starts a core that runs until `task` completes. Returns once the core is running.
///
/// # Errors
/// Fails if the host is unsuitable or the runtime cannot start. Nothing is left running.
pub fn spawn_core<T, F, Fut>(spec: CoreSpec, task: F) -> Result<CoreHandle<T>, RuntimeError>
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
    T: Send + 'static,
{
    spawn_boxed(spec, Box::new(|env| Box::pin(task(env))))
}

/// Takes a boxed task, so that the event loop is not compiled again for each caller.
fn spawn_boxed<T: Send + 'static>(
    spec: CoreSpec,
    task: Box<dyn FnOnce(GlommioEnv) -> LocalBoxFuture<'static, T> + Send>,
) -> Result<CoreHandle<T>, RuntimeError> {
    preflight::prepare(1, spec.io_memory_bytes)?;
    let name = spec.name.clone();
    let (started, outcome) = mpsc::sync_channel(1);
    let thread = core_thread(spec.name.clone())
        .spawn(move || {
            #[cfg(feature = "glommio")]
            let host = executor::host::start(
                &spec.name,
                spec.io_memory_bytes,
                preflight::io() == preflight::Io::Rings,
            );
            let result = become_core(&spec);
            let runs = result.is_ok();
            let _ = started.send(result); // the caller is waiting for this
            let main = runs.then_some(async { task(GlommioEnv::of_this_core()).await })?;
            #[cfg(feature = "glommio")]
            if let Some(host) = host {
                return Some(executor::host::run(&host, main));
            }
            Some(executor::run(main))
        })
        .map_err(|source| RuntimeError::Thread { name: name.clone(), source })?;
    match outcome.recv() {
        Ok(Ok(())) => Ok(CoreHandle { name, thread: ProcessLocal::new(thread) }),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(RuntimeError::Start { name, reason: "its thread exited immediately".into() }),
    }
}

/// Runs `task` on a thread that has sockets and timers, but no disk. It needs neither io_uring nor
/// locked memory.
pub(super) fn spawn_network_thread<F, Fut>(name: &str, task: F) -> io::Result<()>
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let (started, outcome) = mpsc::sync_channel(1);
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let result = executor::start(Duration::ZERO, executor::Sockets::Epoll);
        let runs = result.is_ok();
        let _ = started.send(result); // the caller is waiting for this
        if runs {
            executor::run(async { task(GlommioEnv::of_this_core()).await });
        }
    })?;
    outcome.recv().map_err(io::Error::other)?
}

/// Pins the current thread and initializes its event loop.
fn become_core(spec: &CoreSpec) -> Result<(), RuntimeError> {
    let refused = |reason| RuntimeError::Start { name: spec.name.clone(), reason };
    match spec.cpu {
        Some(cpu) => crate::affinity::pin(cpu)
            .map_err(|error| refused(format!("{error} (pinned to CPU {cpu})")))?,
        None if spec.spin.is_some() => {
            coracle_wal::log_warn!(core = spec.name, "an unpinned core does not spin");
        }
        None => {}
    }
    let spin = spec.spin.filter(|_| spec.cpu.is_some());
    executor::start(spin.unwrap_or_default(), preflight::sockets())
        .map_err(|error| refused(error.to_string()))
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}
