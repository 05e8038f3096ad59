//! The threads that the clients of a process share.
//!
//! A client gets a new thread until the limit is reached, and then the one with the fewest clients.
//! Only its clients keep a thread's inbox open, so the thread ends with the last of them.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use arc_swap::ArcSwapOption;
use futures_channel::mpsc;
use futures_util::{FutureExt, StreamExt};

use super::GlommioEnv;
use super::core::spawn_network_thread;
use crate::fork::ProcessLocal;
use crate::limits::CLIENT_THREADS_MAX;
use crate::{affinity, executor};

type Start = Box<dyn FnOnce(GlommioEnv) + Send>;
/// The channel is unbounded, but each client sends only one message.
type Inbox = mpsc::UnboundedSender<Start>;
type Pool = Mutex<Vec<Weak<Inbox>>>;

/// A forked child replaces the whole pool, because a thread of the parent may have held its lock.
static POOL: ArcSwapOption<ProcessLocal<Pool>> = ArcSwapOption::const_empty();

/// Runs `task` on a shared thread that has sockets and timers. A panic ends only this task. It must
/// itself end the tasks that it spawns, and catch their panics.
pub fn spawn_client<F, Fut>(task: F) -> io::Result<()>
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    let inbox = join_pool()?;
    let held = inbox.clone();
    let start: Start = Box::new(move |env| {
        executor::spawn(async move {
            let task = AssertUnwindSafe(async move { task(env).await });
            if task.catch_unwind().await.is_err() {
                coracle_wal::log_error!("a client has stopped after a panic");
            }
            drop(held);
        });
    });
    inbox.unbounded_send(start).map_err(|_| io::Error::other("its thread has exited"))
}

fn join_pool() -> io::Result<Arc<Inbox>> {
    loop {
        let current = POOL.load_full();
        if let Some(pool) = current.as_deref().and_then(ProcessLocal::get) {
            return choose_thread(pool);
        }
        let empty = Arc::new(ProcessLocal::new(Pool::default()));
        drop(POOL.compare_and_swap(&current, Some(empty)));
    }
}

fn choose_thread(pool: &Pool) -> io::Result<Arc<Inbox>> {
    let mut threads = pool.lock().unwrap_or_else(PoisonError::into_inner);
    threads.retain(|inbox| inbox.upgrade().is_some_and(|inbox| !inbox.is_closed()));
    if threads.len() >= affinity::allowed_cpus().len().min(CLIENT_THREADS_MAX)
        && let Some(inbox) = threads.iter().filter_map(Weak::upgrade).min_by_key(Arc::strong_count)
    {
        return Ok(inbox);
    }
    let (inbox, mut starts) = mpsc::unbounded::<Start>();
    spawn_network_thread("coracle-client", move |env| async move {
        // Later clients must not be confined to the CPU of a core that started the first one.
        affinity::unpin_thread();
        while let Some(start) = starts.next().await {
            start(env.clone());
        }
    })?;
    let inbox = Arc::new(inbox);
    threads.push(Arc::downgrade(&inbox));
    Ok(inbox)
}
