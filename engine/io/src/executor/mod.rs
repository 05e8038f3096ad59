//! The event loop of a core: tasks, timers and I/O.
//!
//! Each turn runs the runnable tasks in the order in which they were woken, then the tasks that
//! have yielded. It then polls the timers, the completion queues of the rings (in user space) and
//! the sockets (one system call). All input that has arrived is therefore collected before any of
//! it is processed, and is handled in one turn. An idle core sleeps in that same system call until
//! a socket, a completed operation or another thread wakes it.
//!
//! A core with a backlog only sends, and briefly leaves incoming bytes in the
//! kernel. Otherwise it would read from all connections before replying to any, and the requests
//! would have left the CPU cache by then.
//!
//! With the `glommio` feature, the loop runs inside a glommio executor if one can be started; see
//! `host.rs`.

mod blocking;
#[cfg(feature = "glommio")]
pub(crate) mod host;
mod poller;
mod ring;
mod shared;
mod timers;
#[cfg(feature = "glommio")]
mod waiter;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use async_task::{Runnable, Task};
pub use blocking::{spawn_blocking, spawn_blocking_or_drop, unblock};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
pub(crate) use poller::{Poller, Watched, Way};
pub(crate) use ring::RingStream;
use shared::Shared;
use timers::Timers;
pub use timers::sleep;

/// Maximum number of tasks to run between two I/O polls.
const TASKS_PER_LOOK: usize = 128;
/// Time after which I/O is polled, regardless of how many tasks have run.
const LOOK_EVERY: Duration = Duration::from_micros(200);
/// Number of runnable tasks at which the core stops receiving. Values of 4 and 24 performed the
/// same on one node, but 4 was worse on three nodes.
const BACKLOG_TASKS: usize = 24;
/// Maximum time for which a backlog of runnable tasks delays receiving from sockets.
const INTAKE_PAUSE_MAX: Duration = Duration::from_millis(2);
/// Maximum time that an idle core sleeps.
const SLEEP_MAX: Duration = Duration::from_millis(40);
/// Maximum time that a task waits for an idle moment on a busy core. The log waits for such a
/// moment before it writes. A durable write costs as much CPU time as several requests, so a
/// saturated core serves more requests if it makes fewer writes. Longer waits gained nothing.
const IDLE_WAIT_MAX: Duration = Duration::from_millis(1);
/// Delay before resubmitting requests that the kernel has temporarily refused.
const REFUSED_PAUSE: Duration = Duration::from_millis(1);

/// The message of the panic when code that needs a core runs on another thread.
const OUTSIDE_CORE: &str = "this call needs a Coracle core: make it in a service of a node, or \
    inside `coracle::wal::run`";

/// A source of completions that can be polled without a system call.
pub(crate) trait Completions {
    /// Wakes the tasks whose operations have completed.
    fn look(&self) -> Found;
}

/// The result of polling for completions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Some operations completed.
    Some,
    /// No operation completed. The source will signal its next completion, but the core should
    /// busy-poll for `spin` before it sleeps.
    None { spin: Duration },
    /// No operation completed. The kernel is temporarily refusing requests, so they must be
    /// resubmitted.
    Refused,
    /// The source is closed and will produce no more completions.
    Over,
}

/// The mechanism that a core uses for socket I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Sockets {
    /// Uses epoll, with one system call per transfer.
    #[default]
    Epoll,
    /// Uses io_uring if the kernel is new enough; see [`ring`].
    Uring,
}

/// The event loop of one thread.
struct Core {
    shared: Arc<Shared>,
    runnable: RefCell<VecDeque<Runnable>>,
    /// Tasks that have yielded. Each turn runs them at most once.
    yielded: RefCell<VecDeque<Waker>>,
    tasks: RefCell<Tasks>,
    timers: RefCell<Timers>,
    /// Completion sources, each with the descriptor that signals it.
    completions: RefCell<Vec<(Box<dyn Completions>, RawFd)>>,
    poller: Poller,
    /// Time that an idle core busy-polls before it sleeps.
    spin: Duration,
    idle_since: Cell<Option<Instant>>,
    last_intake: Cell<Instant>,
    /// Tasks waiting for an idle moment. `idle_wait_since` is when the first of them started
    /// waiting.
    idle_waiters: RefCell<Vec<Waker>>,
    idle_wait_since: Cell<Option<Instant>>,
    /// Whether the main task has finished.
    is_over: Cell<bool>,
}

/// The spawned tasks, tracked so that they end with the core.
#[derive(Default)]
struct Tasks {
    next: u64,
    running: BTreeMap<u64, Task<()>>,
    /// Tasks that have finished but are still in `running`, because a task must not drop its own
    /// handle.
    finished: Vec<u64>,
}

thread_local! {
    static CORE: OnceCell<Rc<Core>> = const { OnceCell::new() };
}

fn with_core<T>(use_it: impl FnOnce(&Core) -> T) -> T {
    resume();
    CORE.with(|core| use_it(core.get().expect(OUTSIDE_CORE)))
}

/// Returns true if the current thread is a core.
pub fn is_core() -> bool {
    CORE.with(|core| core.get().is_some())
}

/// Resumes the loop if it is suspended in glommio, whose tasks may give it work.
#[inline]
fn resume() {
    #[cfg(feature = "glommio")]
    host::resume();
}

/// Initializes the current thread as a core.
///
/// # Errors
/// Fails if the required file descriptors cannot be created.
pub(crate) fn start(spin: Duration, sockets: Sockets) -> io::Result<()> {
    crate::fork::watch();
    crate::stderr::enable();
    let poller = Poller::new(sockets)?;
    let core = Core {
        shared: Arc::new(Shared::new(&poller)?),
        runnable: RefCell::default(),
        yielded: RefCell::default(),
        tasks: RefCell::default(),
        timers: RefCell::default(),
        completions: RefCell::default(),
        poller,
        spin,
        idle_since: Cell::new(None),
        last_intake: Cell::new(Instant::now()),
        idle_waiters: RefCell::default(),
        idle_wait_since: Cell::new(None),
        is_over: Cell::new(false),
    };
    CORE.with(|place| assert!(place.set(Rc::new(core)).is_ok(), "a thread runs only one core"));
    Ok(())
}

/// Runs this core until `main` completes, then cancels all remaining tasks.
pub(crate) fn run<T: 'static>(main: impl Future<Output = T> + 'static) -> T {
    let run = drive(main, async |_: &Core, _, sleep_max| sleep_max);
    run.now_or_never().expect("the event loop blocks instead of yielding")
}

/// Like [`run`], but calls `host` in each turn with the current time and the maximum sleep
/// duration. `host` returns the remaining sleep duration.
async fn drive<T: 'static>(
    main: impl Future<Output = T> + 'static,
    mut host: impl AsyncFnMut(&Core, Instant, Duration) -> Duration,
) -> T {
    let core = CORE.with(|core| core.get().expect("started before").clone());
    let result = Rc::new(Cell::new(None));
    let place = result.clone();
    spawn(async move {
        place.set(Some(main.await));
        with_core(|core| core.is_over.set(true));
    });
    let result = loop {
        let (now, sleep_max) = core.work();
        let sleep_max = host(&core, now, sleep_max).await;
        core.poll(now, sleep_max);
        if let Some(result) = result.take() {
            break result;
        }
    };
    core.end();
    result
}

impl Core {
    /// Runs tasks, timers and completions. Returns the current time and how long the core may
    /// sleep.
    fn work(&self) -> (Instant, Duration) {
        let mut now = Instant::now();
        let look_at = now + LOOK_EVERY;
        let mut yielded = self.yielded.borrow().len();
        let wake_yielded = || {
            let next = self.yielded.borrow_mut().pop_front();
            next.into_iter().for_each(Waker::wake);
        };
        for _ in 0..TASKS_PER_LOOK {
            if self.runnable.borrow().is_empty() && !self.notify_idle() && yielded > 0 {
                yielded -= 1;
                wake_yielded();
            }
            let Some(next) = self.runnable.borrow_mut().pop_front() else { break };
            next.run();
            now = Instant::now();
            if now >= look_at {
                break; // some tasks are slow
            }
        }
        if yielded > 0 && !self.runnable.borrow().is_empty() {
            wake_yielded(); // avoid starving yielded tasks
        }
        while let Some(next) = self.shared.pop() {
            self.runnable.borrow_mut().push_back(next);
        }
        let next_timer = self.timers.borrow_mut().wake_due(now);
        let next_timer = next_timer.map(|at| at.saturating_duration_since(now));
        let mut sleep_max = next_timer.map_or(SLEEP_MAX, |next| next.min(SLEEP_MAX));
        let mut spin = self.spin;
        self.completions.borrow_mut().retain(|(source, signal)| {
            match source.look() {
                Found::Some => {}
                Found::None { spin: longer } => spin = spin.max(longer),
                Found::Refused => {
                    sleep_max = sleep_max.min(REFUSED_PAUSE);
                }
                Found::Over => {
                    self.poller.forget_signal(*signal);
                    return false;
                }
            }
            true
        });
        let idle_wait_since = self.idle_wait_since.get();
        if idle_wait_since
            .is_some_and(|since| now.saturating_duration_since(since) >= IDLE_WAIT_MAX)
        {
            self.wake_idle_waiters();
        }
        let is_idle = !self.has_work();
        let since = self.idle_since.get().filter(|_| is_idle).unwrap_or(now);
        self.idle_since.set(is_idle.then_some(since));
        let spins = !spin.is_zero() && now.saturating_duration_since(since) < spin;
        if !is_idle || spins || self.is_over.get() || !self.shared.may_sleep() {
            sleep_max = Duration::ZERO;
        }
        (now, sleep_max)
    }

    /// Polls the sockets, and waits up to `sleep_max` for an event.
    fn poll(&self, now: Instant, sleep_max: Duration) {
        let has_backlog = self.runnable.borrow().len() >= BACKLOG_TASKS;
        if has_backlog && now < self.last_intake.get() + INTAKE_PAUSE_MAX {
            self.poller.send();
        } else {
            self.poller.look(sleep_max);
            self.last_intake.set(now);
        }
        self.shared.woke();
    }

    /// Called when no task is runnable. Wakes the tasks waiting for an idle moment, unless new
    /// input has arrived. Returns true if a task is now runnable.
    fn notify_idle(&self) -> bool {
        if self.idle_wait_since.get().is_none() {
            return false;
        }
        self.poller.look(Duration::ZERO);
        if self.runnable.borrow().is_empty() {
            self.wake_idle_waiters();
        }
        true
    }

    fn wake_idle_waiters(&self) {
        self.idle_wait_since.set(None);
        self.idle_waiters.take().into_iter().for_each(Waker::wake);
    }

    fn has_work(&self) -> bool {
        let runs = !self.runnable.borrow().is_empty() || !self.yielded.borrow().is_empty();
        runs || self.idle_wait_since.get().is_some()
    }

    /// Cancels all tasks, newest first, and drops their resources.
    fn end(&self) {
        let next_runnable = || self.runnable.borrow_mut().pop_front().or_else(|| self.shared.pop());
        loop {
            let running = std::mem::take(&mut self.tasks.borrow_mut().running);
            if running.is_empty() {
                break;
            }
            let cancel = |task: Task<()>| Box::pin(task.cancel());
            let mut rest = Vec::from_iter(running.into_values().rev().map(cancel));
            while !rest.is_empty() {
                rest.retain_mut(|cancelled| cancelled.now_or_never().is_none());
                // A cancelled task drops its future on its final run, which may spawn more tasks.
                // If another thread has woken it, it is in the shared queue, or about to be.
                while let Some(next) = next_runnable() {
                    next.run();
                }
                std::thread::yield_now();
            }
        }
        let (yielded, completions) = (self.yielded.take(), self.completions.take());
        drop((yielded, completions)); // outside the borrows, since dropping may wake tasks
    }
}

/// Spawns `task` on this core, where it runs until it completes or the core stops. The task never
/// starts inside this call, so the caller may hold borrows.
pub fn spawn(task: impl Future<Output = ()> + 'static) {
    spawn_as(Box::pin(task), false);
}

/// Like [`spawn`], but the task runs ahead of other tasks whenever it is woken from this core.
pub fn spawn_first(task: impl Future<Output = ()> + 'static) {
    spawn_as(Box::pin(task), true);
}

/// With the box, the code that runs a task is compiled once instead of for each type of task.
fn spawn_as(task: LocalBoxFuture<'static, ()>, is_first: bool) {
    with_core(|core| {
        let (id, finished) = {
            let mut tasks = core.tasks.borrow_mut();
            tasks.next += 1;
            let finished = std::mem::take(&mut tasks.finished);
            let finished: Vec<_> =
                finished.iter().filter_map(|id| tasks.running.remove(id)).collect();
            (tasks.next, finished)
        };
        drop(finished); // outside the borrow
        let tracked = async move {
            task.await;
            with_core(|core| core.tasks.borrow_mut().finished.push(id));
        };
        let shared = core.shared.clone();
        let (runnable, task) =
            async_task::spawn_local(tracked, move |next| schedule(&shared, next, is_first));
        core.tasks.borrow_mut().running.insert(id, task);
        runnable.schedule();
    });
}

/// Queues a woken task. May be called from any thread.
fn schedule(shared: &Arc<Shared>, next: Runnable, is_first: bool) {
    let mut next = Some(next);
    // The thread-local may already be destroyed if the thread is exiting.
    let _ = CORE.try_with(|core| {
        if let Some(core) = core.get().filter(|core| Arc::ptr_eq(&core.shared, shared)) {
            resume();
            let mut runnable = core.runnable.borrow_mut();
            match next.take() {
                Some(next) if is_first => runnable.push_front(next),
                next => runnable.extend(next),
            }
        }
    });
    if let Some(next) = next {
        shared.push(next);
    }
}

/// Yields to the other runnable tasks of this core, and lets the core poll I/O if that is due.
pub(crate) async fn yield_now() {
    let mut yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        with_core(|core| core.yielded.borrow_mut().push_back(cx.waker().clone()));
        Poll::Pending
    })
    .await;
}

/// Waits for at most [`IDLE_WAIT_MAX`] until this core is idle. Tasks that have yielded do not
/// count as work.
pub(crate) async fn until_idle() {
    let mut asked = false;
    poll_fn(|cx| {
        with_core(|core| {
            if asked && core.idle_wait_since.get().is_none() {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut asked, true) && core.idle_wait_since.get().is_none() {
                core.idle_wait_since.set(Some(Instant::now()));
            }
            let mut waiting = core.idle_waiters.borrow_mut();
            if !waiting.iter().any(|known| known.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    })
    .await;
}

/// Registers a completion source, which the core polls until it is [closed](Found::Over). `signal`
/// must become readable with each completion.
///
/// # Errors
/// Fails if `signal` cannot be registered with the poller.
pub(crate) fn look_for(completions: Box<dyn Completions>, signal: RawFd) -> io::Result<()> {
    with_core(|core| {
        core.poller.watch_signal(signal)?;
        core.completions.borrow_mut().push((completions, signal));
        Ok(())
    })
}

/// Returns this core's socket poller.
pub(crate) fn poller() -> Poller {
    with_core(|core| core.poller.clone())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures_channel::oneshot;

    use super::*;

    #[test]
    fn a_task_that_another_thread_wakes_during_the_stop_is_dropped() {
        start(Duration::ZERO, Sockets::Epoll).unwrap();
        let (resource, (wake, woken)) = (Rc::new(()), oneshot::channel::<()>());
        let held = resource.clone();
        spawn(async move { drop((woken.await, held)) });
        with_core(Core::work);
        std::thread::spawn(move || drop(wake)).join().unwrap();
        with_core(Core::end);
        assert_eq!(Rc::strong_count(&resource), 1);
    }
}
