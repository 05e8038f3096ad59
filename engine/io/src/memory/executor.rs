//! Tasks that can be killed as a group, and the clock that drives their timers.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::wait::thread_waker;

/// Maximum time that one round of polling adds to the clock, however long it really takes. An
/// election needs a few dozen rounds, which must fit well into an election timeout.
const ROUND_MAX: Duration = Duration::from_micros(200);

/// Maximum time by which the clock advances in one round when no task can run.
const IDLE_MAX: Duration = Duration::from_millis(100);

type Task = LocalBoxFuture<'static, ()>;

/// The tasks of one node, or of all clients. Dropping it kills them.
#[derive(Default)]
pub struct Tasks {
    running: FuturesUnordered<Task>,
    spawned: Rc<RefCell<Vec<Task>>>,
}

impl Tasks {
    /// Returns a handle that adds tasks to this set.
    pub fn spawner(&self) -> Spawner {
        Spawner(Rc::downgrade(&self.spawned))
    }

    /// Polls the woken tasks. Wakes `cx` if work remains.
    fn poll(&mut self, cx: &mut Context<'_>) {
        self.running.extend(self.spawned.take());
        let has_finished_one = self.running.poll_next_unpin(cx) == Poll::Ready(Some(()));
        if has_finished_one || !self.spawned.borrow().is_empty() {
            cx.waker().wake_by_ref();
        }
    }
}

/// A handle that adds tasks to a [`Tasks`]. It does nothing once the `Tasks` is dropped.
#[derive(Clone)]
pub struct Spawner(Weak<RefCell<Vec<Task>>>);

impl Spawner {
    /// Adds `task`, or drops it if the [`Tasks`] is gone.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        if let Some(spawned) = self.0.upgrade() {
            spawned.borrow_mut().push(Box::pin(task));
        }
    }
}

/// A clock that only the [`Executor`] advances.
#[derive(Default)]
pub struct Clock {
    now: Cell<Duration>,
    /// The instant that stands for its start.
    origin: OnceCell<Instant>,
    /// The time at which the wall clock stands still, if it does not follow the real one.
    pub wall_start: Cell<Option<Duration>>,
    /// How far the wall clock was moved forward.
    pub wall_offset: Cell<Duration>,
    /// Sleeping tasks, by deadline and a sequence number.
    timers: RefCell<BTreeMap<(Duration, u64), Waker>>,
    last_timer: Cell<u64>,
}

impl Clock {
    /// Returns the time since the clock started.
    pub fn now(&self) -> Duration {
        self.now.get()
    }

    /// Returns the current time as an [`Instant`].
    pub fn instant(&self) -> Instant {
        *self.origin.get_or_init(Instant::now) + self.now()
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        /// Removes the timer when its future is dropped.
        struct Timer<'a>(&'a Clock, (Duration, u64));
        impl Drop for Timer<'_> {
            fn drop(&mut self) {
                self.0.timers.borrow_mut().remove(&self.1);
            }
        }
        let deadline = self.now().saturating_add(duration);
        self.last_timer.set(self.last_timer.get() + 1);
        let timer = Timer(self, (deadline, self.last_timer.get()));
        poll_fn(|cx| {
            if self.now() >= deadline {
                return Poll::Ready(());
            }
            self.timers.borrow_mut().insert(timer.1, cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn until_next_timer(&self) -> Duration {
        let next = self.timers.borrow().first_key_value().map(|((deadline, _), _)| *deadline);
        next.map_or(IDLE_MAX, |deadline| (deadline - self.now()).min(IDLE_MAX))
    }

    fn advance(&self, duration: Duration) {
        self.now.set(self.now() + duration);
        let mut timers = self.timers.borrow_mut();
        while let Some(due) = timers.first_entry().filter(|first| first.key().0 <= self.now()) {
            due.remove().wake();
        }
    }
}

/// The executor's behavior when no task can run.
#[derive(Clone, Copy)]
pub enum Idle {
    /// Parks the thread until the next timer is due or the thread is unparked.
    Wait,
    /// Moves the clock to the next timer at once.
    Skip,
}

/// Runs tasks on the thread that created it.
pub struct Executor {
    /// The clock of its tasks.
    pub clock: Rc<Clock>,
    signal: Arc<Signal>,
}

impl Default for Executor {
    fn default() -> Self {
        Self::new()
    }
}

impl Executor {
    /// Creates an executor for the current thread, with its clock at zero.
    pub fn new() -> Self {
        let signal = Signal { is_woken: AtomicBool::new(false), thread: thread_waker() };
        Self { clock: Rc::default(), signal: Arc::new(signal) }
    }

    /// Returns a waker that wakes this executor from any thread.
    pub fn waker(&self) -> Waker {
        self.signal.clone().into()
    }

    /// Polls the woken tasks of all `groups`, and advances the clock.
    pub fn round<'a>(&self, groups: impl Iterator<Item = &'a mut Tasks>, idle: Idle) {
        let (began, waker) = (Instant::now(), self.waker());
        groups.for_each(|tasks| tasks.poll(&mut Context::from_waker(&waker)));
        let elapsed = if self.signal.is_woken.swap(false, Ordering::SeqCst) {
            began.elapsed().min(ROUND_MAX)
        } else {
            let wait = self.clock.until_next_timer();
            match idle {
                Idle::Skip => wait,
                Idle::Wait => {
                    let parked = Instant::now();
                    thread::park_timeout(wait);
                    parked.elapsed().min(wait)
                }
            }
        };
        self.clock.advance(elapsed);
    }
}

/// The waker of the executor's thread.
struct Signal {
    is_woken: AtomicBool,
    thread: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.thread.wake_by_ref();
    }
}
