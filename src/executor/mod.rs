//! The loop of a core: its tasks, its timers, and the places where the outside reports.
//!
//! A core goes round and round. It runs the tasks that are runnable, in the order in which they were woken, and those that
//! have given way to others, then looks at its timers, at the completion queues of its rings (in user space) and at its sockets (one system call). So everything
//! that has arrived is taken in before anything of it is worked on, and becomes one turn of the core. Without work the
//! core sleeps in that same system call, which a socket, a completed operation or another thread ends.
//!
//! A core with a [backlog](BACKLOG_TASKS) only sends, and leaves new bytes in the kernel for a moment. Otherwise it would
//! read from all connections before it answers any, and their requests would have left the processor's cache by then.
//!
//! With the feature `glommio`, the loop runs inside a glommio executor where one can start; see `host.rs`.

mod blocking;
#[cfg(feature = "glommio")]
pub(crate) mod host;
mod poller;
mod ring;
mod shared;
mod timers;
#[cfg(feature = "glommio")]
mod waiter;

pub(crate) use blocking::{spawn_blocking, unblock};
pub(crate) use poller::{Poller, Watched, Way};
pub(crate) use ring::RingStream;
pub(crate) use timers::sleep;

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
use futures_util::FutureExt as _;

use shared::Shared;
use timers::Timers;

/// Tasks that run before the next look at the outside.
const TASKS_PER_LOOK: usize = 128;
/// A look is due after this, however few tasks have run.
const LOOK_EVERY: Duration = Duration::from_micros(200);
/// Runnable tasks from which on nothing new is taken in. 4 and 24 measured the same on one node; three did worse with 4.
const BACKLOG_TASKS: usize = 24;
/// Longest time for which a backlog keeps new bytes waiting.
const INTAKE_PAUSE_MAX: Duration = Duration::from_millis(2);
/// The longest sleep of an idle core.
const SLEEP_MAX: Duration = Duration::from_millis(40);
/// How long a busy core lets those wait who want a lull. A durable write takes as much processor time as several requests,
/// so a core that has none to spare serves more with fewer writes. Longer waits gained nothing.
const LULL_MAX: Duration = Duration::from_millis(1);
/// Pause before the kernel is asked again to take what it has refused for now.
const REFUSED_PAUSE: Duration = Duration::from_millis(1);

/// Something that completes operations without a system call of ours.
pub(crate) trait Completions {
    /// Wakes those whose operations are complete.
    fn look(&self) -> Found;
}

/// What a look at completions has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Operations that are complete.
    Some,
    /// None, and the wait for them ends by a signal. Until then it is worth to look for so long.
    None { spin: Duration },
    /// None; the kernel refuses requests for now, and has to be asked again.
    Refused,
    /// Nothing will complete any more.
    Over,
}

/// How a core learns of its sockets, and moves their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Sockets {
    /// By epoll, with a system call for each transfer.
    #[default]
    Epoll,
    /// By io_uring if the kernel is new enough; see [`ring`].
    Uring,
}

/// The loop of one thread.
struct Core {
    shared: Arc<Shared>,
    runnable: RefCell<VecDeque<Runnable>>,
    /// Tasks that have given way to others: each turn comes to them once.
    yielded: RefCell<VecDeque<Waker>>,
    tasks: RefCell<Tasks>,
    timers: RefCell<Timers>,
    /// Each with the file that signals them.
    completions: RefCell<Vec<(Box<dyn Completions>, RawFd)>>,
    poller: Poller,
    /// How long an idle core looks for work before it sleeps.
    spin: Duration,
    idle_since: Cell<Option<Instant>>,
    last_intake: Cell<Instant>,
    /// Who waits for a lull, and since when the first of them does.
    waiting_for_lull: RefCell<Vec<Waker>>,
    lull_wanted: Cell<Option<Instant>>,
    /// The main task is over.
    is_over: Cell<bool>,
}

/// What runs, so that it ends with the core.
#[derive(Default)]
struct Tasks {
    next: u64,
    running: BTreeMap<u64, Task<()>>,
    /// Over, but still in `running`: a task must not drop its own handle.
    finished: Vec<u64>,
}

thread_local! {
    static CORE: OnceCell<Rc<Core>> = const { OnceCell::new() };
}

fn with_core<T>(use_it: impl FnOnce(&Core) -> T) -> T {
    resume();
    CORE.with(|core| use_it(core.get().expect("called on the thread of a core")))
}

/// Resumes the loop if it is suspended in glommio, whose tasks may give it work.
#[inline]
fn resume() {
    #[cfg(feature = "glommio")]
    host::resume();
}

/// Makes this thread a core.
///
/// # Errors
/// The system has no descriptors for it.
pub(crate) fn start(spin: Duration, sockets: Sockets) -> io::Result<()> {
    crate::fork::watch();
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
        waiting_for_lull: RefCell::default(),
        lull_wanted: Cell::new(None),
        is_over: Cell::new(false),
    };
    CORE.with(|place| assert!(place.set(Rc::new(core)).is_ok(), "a thread is one core only"));
    Ok(())
}

/// Runs this core until `main` is over, and ends all its tasks then.
pub(crate) fn run<T: 'static>(main: impl Future<Output = T> + 'static) -> T {
    let run = drive(main, async |_: &Core, _, sleep_max| sleep_max);
    run.now_or_never().expect("the loop waits within its turns")
}

/// Like [`run`], but calls `host` in each turn, with the time and with how long the core may sleep. `host` returns how
/// long the core may still sleep.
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
    /// Runs tasks, timers and completions. Returns the time, and how long the core may sleep.
    fn work(&self) -> (Instant, Duration) {
        let mut now = Instant::now();
        let look_at = now + LOOK_EVERY;
        let mut yielded = self.yielded.borrow().len();
        let wake_yielded = || {
            let next = self.yielded.borrow_mut().pop_front();
            next.into_iter().for_each(Waker::wake);
        };
        for _ in 0..TASKS_PER_LOOK {
            if self.runnable.borrow().is_empty() && !self.give_lull() && yielded > 0 {
                yielded -= 1;
                wake_yielded();
            }
            let Some(next) = self.runnable.borrow_mut().pop_front() else { break };
            next.run();
            now = Instant::now();
            if now >= look_at {
                break; // some tasks take long
            }
        }
        if yielded > 0 && !self.runnable.borrow().is_empty() {
            wake_yielded(); // others are never done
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
        let lull_wanted = self.lull_wanted.get();
        if lull_wanted.is_some_and(|since| now.saturating_duration_since(since) >= LULL_MAX) {
            self.end_wait_for_lull();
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

    /// Nobody is woken: those have their turn who wait for that, unless something has arrived. Returns whether there is
    /// something to run now.
    fn give_lull(&self) -> bool {
        if self.lull_wanted.get().is_none() {
            return false;
        }
        self.poller.look(Duration::ZERO);
        if self.runnable.borrow().is_empty() {
            self.end_wait_for_lull();
        }
        true
    }

    fn end_wait_for_lull(&self) {
        self.lull_wanted.set(None);
        self.waiting_for_lull.take().into_iter().for_each(Waker::wake);
    }

    fn has_work(&self) -> bool {
        let runs = !self.runnable.borrow().is_empty() || !self.yielded.borrow().is_empty();
        runs || self.lull_wanted.get().is_some()
    }

    /// Cancels all tasks, the newest first, and drops what they hold.
    fn end(&self) {
        loop {
            let running = std::mem::take(&mut self.tasks.borrow_mut().running);
            if running.is_empty() {
                break;
            }
            running.into_values().rev().for_each(drop);
            // A cancelled task drops its future when it runs for the last time, which may start others.
            while let Some(next) = { self.runnable.borrow_mut().pop_front() } {
                next.run();
            }
        }
        let (yielded, completions) = (self.yielded.take(), self.completions.take());
        drop((yielded, completions)); // outside of the borrows, for they may wake
    }
}

/// Runs `task` on this core until it ends, or the core does. It starts later, never inside this call: the caller may
/// hold borrows.
pub(crate) fn spawn(task: impl Future<Output = ()> + 'static) {
    spawn_as(task, false);
}

/// As [`spawn`], and whenever the task is woken on this core, it runs before others.
pub(crate) fn spawn_first(task: impl Future<Output = ()> + 'static) {
    spawn_as(task, true);
}

fn spawn_as(task: impl Future<Output = ()> + 'static, is_first: bool) {
    with_core(|core| {
        let (id, finished) = {
            let mut tasks = core.tasks.borrow_mut();
            tasks.next += 1;
            let finished = std::mem::take(&mut tasks.finished);
            let finished: Vec<_> =
                finished.iter().filter_map(|id| tasks.running.remove(id)).collect();
            (tasks.next, finished)
        };
        drop(finished); // outside of the borrow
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

/// Called by whoever wakes a task, on any thread.
fn schedule(shared: &Arc<Shared>, next: Runnable, is_first: bool) {
    let mut next = Some(next);
    // While the thread ends, its place is gone.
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

/// Lets the other tasks of this core run that are woken, and the core look outside if that is due.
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

/// Waits until this core has nothing else to do, but for tasks that give way to others, and no longer than [`LULL_MAX`].
pub(crate) async fn lull() {
    let mut asked = false;
    poll_fn(|cx| {
        with_core(|core| {
            if asked && core.lull_wanted.get().is_none() {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut asked, true) && core.lull_wanted.get().is_none() {
                core.lull_wanted.set(Some(Instant::now()));
            }
            let mut waiting = core.waiting_for_lull.borrow_mut();
            if !waiting.iter().any(|known| known.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            Poll::Pending
        })
    })
    .await;
}

/// Has this core look for completions, until they are [over](Found::Over). `signal` becomes readable with each.
///
/// # Errors
/// The system can't watch it.
pub(crate) fn look_for(completions: Box<dyn Completions>, signal: RawFd) -> io::Result<()> {
    with_core(|core| {
        core.poller.watch_signal(signal)?;
        core.completions.borrow_mut().push((completions, signal));
        Ok(())
    })
}

/// The sockets of this core.
pub(crate) fn poller() -> Poller {
    with_core(|core| core.poller.clone())
}
