//! Starts one executor per core, each on a thread of its own.

use std::any::Any;
use std::future::Future;
use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use coracle_engine::core::contain_panic;
use futures_util::FutureExt as _;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};
use thiserror::Error;

use super::GlommioEnv;
use super::preflight::{self, Io, PreflightError};
use crate::executor;

/// Locked memory that the runtime registers per core for its own file I/O. We use that for reads of
/// eight bytes only (files go through [`crate::uring`]), so the least it takes is enough; it is
/// registered three times.
pub const IO_MEMORY_BYTES: usize = 64 << 10;

/// What one core is to be.
#[derive(Clone, Debug)]
pub struct CoreSpec {
    /// Name of its thread; the kernel keeps the first 15 bytes.
    pub name: String,
    /// The CPU it is pinned to; `None` leaves it to the scheduler.
    pub cpu: Option<usize>,
    /// Locked memory for the runtime's own file I/O in bytes, rounded up to 64 KiB at least.
    pub io_memory_bytes: usize,
    /// How long an idle core looks for work before it sleeps. Only where it has its CPU for itself:
    /// ignored, with a warning, on a core that is not pinned.
    pub spin: Option<Duration>,
}

impl CoreSpec {
    /// An unpinned core that never spins.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), cpu: None, io_memory_bytes: IO_MEMORY_BYTES, spin: None }
    }

    /// The same core, pinned to `cpu` if there is one.
    #[must_use]
    pub fn pinned_to(mut self, cpu: Option<usize>) -> Self {
        self.cpu = cpu;
        self
    }
}

/// Why a core did not start, or how it ended.
#[derive(Debug, Error)]
pub enum RuntimeError {
    /// The host cannot run cores.
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    /// The system gave no thread.
    #[error("cannot start a thread for core {name}: {source}")]
    Thread {
        /// The core's name.
        name: String,
        /// The system's reason.
        source: io::Error,
    },
    /// The runtime refused to start on that thread.
    #[error("cannot start core {name}: {reason}")]
    Start {
        /// The core's name.
        name: String,
        /// The runtime's reason.
        reason: String,
    },
    /// The core's task panicked: a bug of this program.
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
    /// Gives nothing only when the executor did not start, of which `spawn_core` has told.
    thread: JoinHandle<Option<T>>,
}

impl<T> CoreHandle<T> {
    /// Waits until the core's task ends. Blocking.
    ///
    /// # Errors
    /// [`RuntimeError::Panicked`], in builds whose panics unwind.
    pub fn join(self) -> Result<T, RuntimeError> {
        let name = self.name;
        match self.thread.join() {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err(RuntimeError::Start { name, reason: "it never ran".into() }),
            Err(panic) => Err(RuntimeError::Panicked { name, message: message_of(&*panic) }),
        }
    }

    /// Whether the core's task has ended.
    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }
}

/// Starts a core and runs `task` on it; the core ends with that task. Returns when the core runs.
///
/// # Errors
/// The host or the runtime refuses; nothing is left behind then.
pub fn spawn_core<T, F, Fut>(spec: CoreSpec, task: F) -> Result<CoreHandle<T>, RuntimeError>
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
    T: Send + 'static,
{
    preflight::prepare(1, spec.io_memory_bytes)?;
    let name = spec.name.clone();
    let (started, outcome) = mpsc::sync_channel(1);
    let thread = thread::Builder::new()
        .name(spec.name.clone())
        .spawn(move || {
            let host = match Host::new(&spec) {
                Ok(host) => host,
                Err(error) => {
                    let _ = started.send(Err(error)); // the other side waits for it
                    return None;
                }
            };
            let _ = started.send(Ok(()));
            Some(host.run(async { task(GlommioEnv::of_this_core()).await }))
        })
        .map_err(|source| RuntimeError::Thread { name: name.clone(), source })?;
    match outcome.recv() {
        Ok(Ok(())) => Ok(CoreHandle { name, thread }),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(RuntimeError::Start { name, reason: "its thread ended at once".into() }),
    }
}

/// Runs `task` on a thread that has sockets and timers, but no disk. It needs neither io_uring nor locked memory.
pub(crate) fn spawn_network_thread<F, Fut>(name: &str, task: F) -> io::Result<()>
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let (started, outcome) = mpsc::sync_channel(1);
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let result = executor::start(Duration::ZERO, executor::Sockets::Epoll);
        let runs = result.is_ok();
        let _ = started.send(result); // the other side waits for it
        if runs {
            Host::Thread.run(async { task(GlommioEnv::of_this_core()).await });
        }
    })?;
    outcome.recv().map_err(io::Error::other)?
}

/// What runs the loop of a core on its thread.
enum Host {
    Glommio(LocalExecutor),
    /// Where io_uring is denied, without which glommio can't be.
    Thread,
}

impl Host {
    /// Makes the current thread a core.
    fn new(spec: &CoreSpec) -> Result<Self, RuntimeError> {
        let refused = |reason| RuntimeError::Start { name: spec.name.clone(), reason };
        let at = |error: io::Error| match spec.cpu {
            Some(cpu) => refused(format!("{error} (pinned to CPU {cpu})")),
            None => refused(error.to_string()),
        };
        let host = match preflight::io() {
            Io::Rings => Self::Glommio(make_executor(spec, at)?),
            Io::Threads => {
                spec.cpu.map_or(Ok(()), preflight::pin).map_err(at)?;
                Self::Thread
            }
        };
        if spec.spin.is_some() && spec.cpu.is_none() {
            tracing::warn!(core = spec.name, "an unpinned core does not spin");
        }
        let spin = spec.spin.filter(|_| spec.cpu.is_some());
        executor::start(spin.unwrap_or_default(), preflight::sockets())
            .map_err(|error| refused(error.to_string()))?;
        Ok(host)
    }

    fn run<T: 'static>(self, task: impl Future<Output = T> + 'static) -> T {
        match self {
            Self::Glommio(host) => host.run(executor::run(task, async || {
                glommio::executor().yield_now().await;
            })),
            Self::Thread => {
                let run = executor::run(task, async || {});
                run.now_or_never().expect("the loop waits within its turns")
            }
        }
    }
}

/// Makes the executor of the current thread. The runtime panics where it finds a host unfit; that
/// becomes an error here, in builds whose panics unwind.
fn make_executor(
    spec: &CoreSpec,
    at: impl Fn(io::Error) -> RuntimeError,
) -> Result<LocalExecutor, RuntimeError> {
    let placement = spec.cpu.map_or(Placement::Unbound, Placement::Fixed);
    let builder =
        LocalExecutorBuilder::new(placement).name(&spec.name).io_memory(spec.io_memory_bytes);
    let made = contain_panic(|| builder.make())
        .map_err(|reason| RuntimeError::Start { name: spec.name.clone(), reason })?;
    made.map_err(io::Error::from).map_err(|error| match error.raw_os_error() {
        Some(libc::ENOMEM) => preflight::locked_memory_used_up(spec.io_memory_bytes).into(),
        _ => at(error),
    })
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}
