//! The couriers of a core: tasks that carry the [messages](coracle_engine::mail) of the shards that it leads.
//!
//! | task | one for each | work |
//! |---|---|---|
//! | `dispatch`, here | core | starts and ends the next one |
//! | `outbox.rs` | leader with an errand | gives the shard its name, reopens its outbox, and starts the next two |
//! | `link.rs` | target with messages | delivers and settles them |
//! | `held.rs` | shard with held messages | offers them to the machine again |
//! | `deleted.rs` | core | makes its shards forget deleted senders and targets |
//!
//! They keep no state that matters, so any of them may end at any time. Each repeats what has failed.

mod deleted;
mod held;
mod link;
mod outbox;
mod permits;
mod switchboard;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_engine::core::{Consistency, Core, CoreConfig, CoreHandle};
use coracle_engine::courier::Errand;
use coracle_engine::env::Env;
use coracle_engine::mail::{Entry, Question, Wire};
use coracle_engine::{ShardId, Term};
use futures_channel::{mpsc, oneshot};
use futures_util::future::{join, select};

use self::permits::Permits;
pub(super) use self::switchboard::Pause;
pub use self::switchboard::Switchboard;
use crate::App;
use crate::client::{Carrier, ClientEnv};
use crate::limits::{COURIER_BATCHES_MAX, COURIER_QUESTIONS_MAX};

/// All that the couriers of a core share.
struct Couriers<E: ClientEnv> {
    env: E,
    core: CoreHandle,
    carrier: Carrier<E>,
    app: App,
    switchboard: Arc<Switchboard>,
    election_timeout: Duration,
    questions: Permits,
    batches: Permits,
    /// The shards led here that have senders or targets, and those of them that have not been searched for deleted ones.
    linked: RefCell<BTreeSet<ShardId>>,
    unsearched: RefCell<BTreeSet<ShardId>>,
}

/// Runs the couriers of a `core`, which has this `config`. `address` is that of its node's first peer port.
pub fn run_couriers<E: ClientEnv>(
    core: &Core<impl Env>,
    config: &CoreConfig,
    (env, address): (E, (String, u16)),
    (app, switchboard): (App, Arc<Switchboard>),
) {
    let couriers = Rc::new(Couriers {
        env: env.clone(),
        core: core.handle(),
        carrier: Carrier::new(env.clone(), address),
        app,
        switchboard,
        election_timeout: config.election_timeout,
        questions: Permits::new(COURIER_QUESTIONS_MAX),
        batches: Permits::new(COURIER_BATCHES_MAX),
        linked: RefCell::default(),
        unsearched: RefCell::default(),
    });
    env.spawn(async move {
        // Most cores never have an errand, and then need no timer.
        let work = async {
            let first = couriers.core.next_errand().await;
            join(couriers.dispatch(first), deleted::forget_deleted(&couriers)).await;
        };
        select(pin!(couriers.core.stopping()), pin!(work)).await;
    });
}

/// Ends its task when it is dropped.
struct Task(oneshot::Sender<()>);

impl Task {
    fn is_finished(&self) -> bool {
        self.0.is_canceled()
    }
}

/// Makes health report why messages are stuck, until it is dropped.
struct Trouble<'a> {
    core: &'a CoreHandle,
    shard: ShardId,
    /// The turn of a link, or 0 for the held messages.
    turn: u64,
}

impl Trouble<'_> {
    fn set(&self, text: Option<String>) {
        self.core.report_trouble(self.shard, self.turn, text);
    }
}

impl Drop for Trouble<'_> {
    fn drop(&mut self) {
        self.set(None);
    }
}

impl<E: ClientEnv> Couriers<E> {
    async fn dispatch(self: &Rc<Self>, mut next: (ShardId, Option<Errand>)) {
        let mut tasks = BTreeMap::<ShardId, (Term, mpsc::Sender<()>, Task)>::new();
        loop {
            let (shard, errand) = next;
            if errand.as_ref().is_some_and(|it| it.has_senders || it.turns > 0) {
                let is_new = self.linked.borrow_mut().insert(shard);
                self.unsearched.borrow_mut().extend(is_new.then_some(shard));
            } else {
                self.linked.borrow_mut().remove(&shard);
            }
            match (errand.filter(|it| it.turns > 0 || it.lacks_name), tasks.get_mut(&shard)) {
                (None, _) => drop(tasks.remove(&shard)),
                (Some(errand), Some((term, changes, _))) if *term == errand.term => {
                    drop(changes.try_send(()))
                }
                (Some(errand), _) => {
                    let (sender, changes) = mpsc::channel(0);
                    let task = self.spawn(outbox::serve(self.clone(), shard, changes));
                    tasks.insert(shard, (errand.term, sender, task));
                }
            }
            next = self.core.next_errand().await;
        }
    }

    fn spawn(&self, work: impl Future<Output = ()> + 'static) -> Task {
        let ((task, ended), work) = (oneshot::channel(), Box::pin(work));
        self.env.spawn(async move { drop(select(ended, work).await) });
        Task(task)
    }

    /// Asks this core's replica of `shard`.
    async fn ask<T: Wire>(&self, shard: ShardId, question: &Question) -> Result<T, String> {
        let reply = self.core.query(shard, question.to_payload(), Consistency::Stale).await;
        decode(&reply.map_err(|error| error.to_string())?)
    }

    /// Proposes an entry to a shard that this core leads. The entries of consecutive calls keep their order.
    fn propose<T: Wire>(
        &self,
        shard: ShardId,
        entry: &Entry,
    ) -> impl Future<Output = Result<T, String>> + use<T, E> {
        let committed = self.core.propose(shard, entry.to_payload());
        async { decode(&committed.await.map_err(|error| error.to_string())?.reply) }
    }

    /// Waits after this many failures in a row.
    async fn back_off(&self, failures: u32) {
        self.env.sleep(self.election_timeout * (1 << failures.min(6)) / 64).await;
    }
}

fn decode<T: Wire>(reply: &[u8]) -> Result<T, String> {
    T::decode(reply).ok_or_else(|| "a reply cannot be read".to_owned())
}
