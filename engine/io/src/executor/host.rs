//! Runs a core's event loop inside a glommio executor, so that an embedder can run glommio tasks on
//! the same thread.
//!
//! Coracle's own I/O does not use glommio, which needs 24 system calls per request, mostly to sleep
//! and wake up. The loop has two modes:
//!
//! - **Exclusive**, the initial mode. The loop sleeps in its own poller, and glommio runs once per
//!   [`PROBE_EVERY`].
//! - **Shared**, after [`enable`] or after a probe finds that glommio is in use. Glommio runs after
//!   every turn, and the thread sleeps in glommio's reactor, which watches the core's events
//!   through a [`Waiter`].

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use coracle_base::panics::contain_panic;
use futures_util::FutureExt as _;
use futures_util::future::select;
use glommio::io::PollableFd;
use glommio::timer::Timer;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};

use super::waiter::Waiter;
use super::{Core, with_core};

/// The interval at which glommio runs in exclusive mode. Each such run is a *probe*. The interval
/// exceeds glommio's time slice of 100 ms, so glommio polls its reactor in each probe.
const PROBE_EVERY: Duration = Duration::from_millis(120);
/// The interval at which a busy core in shared mode lets glommio poll for I/O and timers.
const POLL_EVERY: Duration = Duration::from_micros(500);
/// The delays of the [`backstop`] timers. The loop replaces the timers before the first one
/// expires.
const BACKSTOPS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_secs(2), Duration::from_secs(60)];

thread_local! {
    /// `Ok` if this thread has a glommio executor, otherwise the reason that it has none.
    static STARTED: OnceCell<Result<(), String>> = const { OnceCell::new() };
    /// The waiter through which glommio's reactor watches this core's events. Set only in shared
    /// mode.
    static WAITER: OnceCell<Rc<Waiter>> = const { OnceCell::new() };
    /// True while the core's event loop is suspended and has received no new work.
    static IS_SUSPENDED: Cell<bool> = const { Cell::new(false) };
    static WAKER: Cell<Option<Waker>> = const { Cell::new(None) };
}

/// Creates the glommio executor of this thread, or returns `None` if glommio cannot run here.
///
/// Call this before pinning the thread: glommio starts a helper thread, which would inherit the
/// CPU.
pub(crate) fn start(name: &str, io_memory_bytes: usize, uses_uring: bool) -> Option<LocalExecutor> {
    // Any placement other than `Unbound` makes glommio read `/sys`, and panic if `/sys` is missing.
    let builder =
        LocalExecutorBuilder::new(Placement::Unbound).name(name).io_memory(io_memory_bytes);
    let made = match uses_uring {
        false => Err("this process does not use io_uring".to_owned()),
        true => contain_panic(|| builder.make())
            .and_then(|made| made.map_err(|error| error.to_string()))
            .inspect_err(|reason| tracing::info!(core = name, "running without glommio: {reason}")),
    };
    let outcome = made.as_ref().map(drop).map_err(String::clone);
    STARTED.with(|started| drop(started.set(outcome)));
    made.ok()
}

/// Switches this core to shared mode.
pub(crate) fn enable() -> io::Result<()> {
    let started = STARTED.with(|started| started.get().cloned());
    started.unwrap_or_else(|| Err("this thread is not a core".to_owned())).map_err(|reason| {
        io::Error::new(io::ErrorKind::Unsupported, format!("glommio is not available: {reason}"))
    })?;
    if !is_shared() {
        let waiter = with_core(|core| Waiter::new(&core.poller))?;
        WAITER.with(|place| drop(place.set(Rc::new(waiter))));
    }
    Ok(())
}

/// Returns true if this core is in shared mode.
pub(crate) fn is_shared() -> bool {
    WAITER.with(|waiter| waiter.get().is_some())
}

/// Resumes the loop if it is suspended. Called whenever code on this thread may have given the loop
/// work.
#[inline]
pub(super) fn resume() {
    #[cold]
    fn wake() {
        IS_SUSPENDED.set(false);
        if let Ok(Some(waker)) = WAKER.try_with(Cell::take) {
            waker.wake();
        }
    }
    if IS_SUSPENDED.get() {
        wake();
    }
}

/// Runs this core inside `executor` until `main` completes.
pub(crate) fn run<T: 'static>(
    executor: &LocalExecutor,
    main: impl Future<Output = T> + 'static,
) -> T {
    executor.run(async {
        let (mut probed, mut polled) = (Instant::now(), Instant::now());
        let mut timers = backstop();
        let host = async move |core: &Core, now: Instant, sleep_max: Duration| {
            let is_probe_due = now.saturating_duration_since(probed) >= PROBE_EVERY;
            if is_probe_due {
                probed = now;
                drop(std::mem::replace(&mut timers, backstop()));
            }
            if let Some(waiter) = WAITER.with(|waiter| waiter.get().cloned()) {
                if now.saturating_duration_since(polled) >= POLL_EVERY && sleep_max.is_zero() {
                    polled = now;
                    poll_reactor(waiter.always_writable()).await;
                } else if let Some(events) = waiter.arm(&core.poller, sleep_max) {
                    sleep(events).await;
                } else {
                    glommio::executor().yield_task_queue_now().await;
                }
            } else if !is_probe_due {
                return sleep_max;
            } else if probe().await
                && let Err(error) = enable()
            {
                coracle_wal::log_warn!(%error, "glommio tasks on this core are delayed");
            }
            Duration::ZERO
        };
        super::drive(main, host).await
    })
}

/// Returns timers that bound glommio's sleep. They cost no system call in exclusive mode.
///
/// If the thread is descheduled for a whole time slice just as the slice begins, glommio goes to
/// sleep although tasks are runnable. For the same reason, the time slice must not be shortened.
fn backstop() -> [Timer; 3] {
    BACKSTOPS.map(|delay| {
        let mut timer = Timer::new(delay);
        (&mut timer).now_or_never(); // registers it
        timer
    })
}

/// Makes glommio poll its reactor, which it otherwise does only when it is idle or a time slice
/// ends.
async fn poll_reactor(always_writable: &OwnedFd) {
    if let Ok(file) = PollableFd::new(always_writable.as_fd()) {
        let _ = file.writable().await; // only the wait matters
    }
}

/// Lets glommio run. Returns true if it ran another task, or woke one of the core's.
async fn probe() -> bool {
    // After the first yield glommio polls its reactor, after the second it runs the woken tasks,
    // and after the third its statistics include those tasks.
    const YIELDS: u64 = 3;
    IS_SUSPENDED.set(true);
    for _ in 0..YIELDS {
        glommio::executor().yield_task_queue_now().await;
    }
    let was_resumed = !IS_SUSPENDED.replace(false);
    was_resumed || glommio::executor().executor_stats().tasks_executed() > YIELDS
}

/// Suspends the loop until `events` is readable or [`resume`] is called.
async fn sleep(events: &OwnedFd) {
    let readable = async { PollableFd::new(events.as_fd())?.readable().await };
    let resumed = poll_fn(|cx| {
        if !IS_SUSPENDED.get() {
            return Poll::Ready(());
        }
        WAKER.set(Some(cx.waker().clone()));
        Poll::Pending
    });
    IS_SUSPENDED.set(true);
    select(pin!(readable), pin!(resumed)).await;
    IS_SUSPENDED.set(false);
    WAKER.take();
}
