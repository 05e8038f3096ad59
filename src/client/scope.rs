//! Makes the tasks of a client end together, on a thread that outlives them.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use coracle_base::env::Env;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::env::ClientEnv;

/// Runs `main`, and then cancels the tasks that were spawned through its environment. If one of them
/// panics, all are cancelled and the panic continues here.
pub(super) async fn run<E: ClientEnv, F: Future<Output = ()>>(
    env: E,
    main: impl FnOnce(Scoped<E>) -> F,
) {
    let scope = Rc::new(Scope::default());
    scope.clone().supervise(main(Scoped { env, scope: Some(scope.clone()) })).await;
    scope.end();
    if let Some(panic) = scope.panic.take() {
        resume_unwind(panic);
    }
}

#[derive(Default)]
struct Scope {
    is_over: Cell<bool>,
    started: Cell<u64>,
    /// The running tasks, ordered by their start to keep simulations deterministic.
    tasks: RefCell<BTreeMap<u64, Waker>>,
    panic: Cell<Option<Box<dyn Any + Send>>>,
}

impl Scope {
    /// Runs `task` until it or the scope ends. The future must stay in the task that first polls it.
    async fn supervise(self: Rc<Self>, task: impl Future<Output = ()>) {
        let id = self.started.replace(self.started.get() + 1);
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        self.tasks.borrow_mut().insert(id, waker);
        let mut task = pin!(AssertUnwindSafe(task).catch_unwind());
        let outcome = poll_fn(|cx| match self.is_over.get() {
            true => Poll::Ready(Ok(())),
            false => task.as_mut().poll(cx),
        })
        .await;
        self.tasks.borrow_mut().remove(&id);
        if let Err(panic) = outcome {
            self.panic.set(Some(panic));
            self.end();
        }
    }

    fn end(&self) {
        self.is_over.set(true);
        self.tasks.take().into_values().for_each(Waker::wake);
    }
}

async fn within(scope: Option<Rc<Scope>>, task: LocalBoxFuture<'static, ()>) {
    match scope {
        Some(scope) => scope.supervise(task).await,
        None => task.await,
    }
}

/// An environment whose tasks end with [`run`].
#[derive(Clone)]
pub(crate) struct Scoped<E> {
    env: E,
    scope: Option<Rc<Scope>>,
}

impl<E> Scoped<E> {
    /// Returns an environment whose tasks end with those of `env`. It lets a node use the same
    /// compiled code as a client.
    pub(super) fn unbounded(env: E) -> Self {
        Self { env, scope: None }
    }
}

impl<E: Env> Env for Scoped<E> {
    type Disk = E::Disk;
    type Listener = E::Listener;
    type Reader = E::Reader;
    type Writer = E::Writer;

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // Without the box, each future that wraps the task would double its size.
        self.env.spawn(within(self.scope.clone(), task.boxed_local()));
    }

    fn spawn_first(&self, task: impl Future<Output = ()> + 'static) {
        self.env.spawn_first(within(self.scope.clone(), task.boxed_local()));
    }

    async fn sleep(&self, duration: Duration) {
        self.env.sleep(duration).await;
    }

    async fn yield_now(&self) {
        self.env.yield_now().await;
    }

    async fn connect(
        &self,
        address: &str,
        timeout: Duration,
    ) -> io::Result<(Self::Reader, Self::Writer)> {
        self.env.connect(address, timeout).await
    }

    async fn listen(&self, address: &str) -> io::Result<Self::Listener> {
        self.env.listen(address).await
    }

    coracle_base::delegate! {
        to self.env;
        fn now(&self) -> Duration;
        fn unix_ms(&self) -> u64;
        fn random(&self) -> u64;
    }
}

impl<E: ClientEnv> ClientEnv for Scoped<E> {
    fn real(&self) -> Option<&coracle_io::runtime::GlommioEnv> {
        self.env.real()
    }

    fn instant(&self) -> Instant {
        self.env.instant()
    }

    async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<String>> {
        self.env.resolve(host, port).await
    }

    async fn sleep_to_deadline(&self, left: Duration) {
        self.env.sleep_to_deadline(left).await;
    }
}
