//! The couriers of a core: tasks that carry the [messages](coracle_engine::mail) of the shards that it leads.
//!
//! | task | one for each | work |
//! |---|---|---|
//! | `dispatch`, here | core | starts and ends the next one |
//! | `outbox.rs`, `links.rs` | leader with an errand | gives the shard its name, reopens its outbox, and starts the next two |
//! | `link.rs` | link that can move, up to a limit | delivers and settles its messages |
//! | `held.rs` | shard with held messages | offers them to the machine again |
//! | `outages.rs` | core | probes the targets that do not answer |
//! | `deleted.rs` | core | makes its shards forget deleted senders and targets |
//!
//! They keep no state that matters, so any of them may end at any time. Each repeats what has failed. Their
//! memory does not depend on the number of links, because all that they hold of a link needs a permit.

mod deleted;
mod held;
mod link;
mod links;
mod outages;
mod outbox;
mod permits;
mod stuck;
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
use futures_util::future::{join3, select};

use self::outages::Outages;
use self::permits::Permits;
pub(super) use self::switchboard::Pause;
pub use self::switchboard::Switchboard;
use crate::App;
use crate::client::{Carrier, ClientEnv};
use crate::limits::{
    BUSY_COURIERS_MAX, COURIER_BATCHES_MAX, COURIER_PAGES_MAX, COURIER_QUESTIONS_MAX, COURIERS_MAX,
};

/// All that the couriers of a core share.
struct Couriers<E: ClientEnv> {
    env: E,
    core: CoreHandle,
    carrier: Carrier<E>,
    app: App,
    switchboard: Arc<Switchboard>,
    election_timeout: Duration,
    outages: Outages,
    /// One for each courier of a link, and a further one for each that may stay for as long as it is busy.
    slots: Permits,
    busy_slots: Permits,
    /// One for each page of links that wait for slots. Sweeps have their own, so that new turns need
    /// not queue behind whole pages of links that have failed before.
    new_pages: Permits,
    swept_pages: Permits,
    /// One for each batch of messages.
    batches: Permits,
    /// One for each request of a shard's task to the catalog.
    questions: Permits,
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
    let (outages, silent) = Outages::new(config.election_timeout);
    let couriers = Rc::new(Couriers {
        env: env.clone(),
        core: core.handle(),
        carrier: Carrier::new(env.clone(), address),
        app,
        switchboard,
        election_timeout: config.election_timeout,
        outages,
        slots: Permits::new(COURIERS_MAX),
        busy_slots: Permits::new(BUSY_COURIERS_MAX),
        new_pages: Permits::new(COURIER_PAGES_MAX),
        swept_pages: Permits::new(COURIER_PAGES_MAX),
        batches: Permits::new(COURIER_BATCHES_MAX),
        questions: Permits::new(COURIER_QUESTIONS_MAX),
        linked: RefCell::default(),
        unsearched: RefCell::default(),
    });
    env.spawn(async move {
        // Most cores never have an errand, and then need no timer.
        let work = async {
            let first = couriers.core.next_errand().await;
            let probes = outages::probe_all(&couriers, silent);
            join3(couriers.dispatch(first), probes, deleted::forget_deleted(&couriers)).await;
        };
        select(pin!(couriers.core.stopping()), pin!(work)).await;
    });
}

/// Ends its task when it is dropped.
struct Task(oneshot::Sender<()>);

impl Task {
    /// Also returns the argument for [`Couriers::spawn_until`].
    fn new() -> (Self, oneshot::Receiver<()>) {
        let (task, ended) = oneshot::channel();
        (Self(task), ended)
    }

    fn is_finished(&self) -> bool {
        self.0.is_canceled()
    }
}

/// The task of a shard that this core leads.
struct Served {
    term: Term,
    /// Tells the task that the errand has changed.
    changes: mpsc::Sender<()>,
    _task: Task,
}

impl<E: ClientEnv> Couriers<E> {
    async fn dispatch(self: &Rc<Self>, mut next: (ShardId, Option<Errand>)) {
        let mut served = BTreeMap::<ShardId, Served>::new();
        loop {
            let (shard, errand) = next;
            self.note_links(shard, errand.as_ref());
            let errand = errand.filter(|errand| errand.turns > 0 || errand.lacks_name);
            match (errand, served.get_mut(&shard)) {
                (None, _) => drop(served.remove(&shard)),
                (Some(errand), Some(known)) if known.term == errand.term => {
                    // A full channel already has the signal.
                    let _ = known.changes.try_send(());
                }
                (Some(Errand { term, .. }), _) => {
                    let (changes, receiver) = mpsc::channel(0);
                    let task = self.spawn(outbox::serve(self.clone(), shard, receiver));
                    served.insert(shard, Served { term, changes, _task: task });
                }
            }
            next = self.core.next_errand().await;
        }
    }

    /// Records whether `shard` may know deleted senders or targets.
    fn note_links(&self, shard: ShardId, errand: Option<&Errand>) {
        if !errand.is_some_and(|errand| errand.has_senders || errand.turns > 0) {
            self.linked.borrow_mut().remove(&shard);
        } else if self.linked.borrow_mut().insert(shard) {
            self.unsearched.borrow_mut().insert(shard);
        }
    }

    fn spawn(&self, work: impl Future<Output = ()> + 'static) -> Task {
        let (task, ended) = Task::new();
        self.spawn_until(ended, work);
        task
    }

    fn spawn_until(&self, ended: oneshot::Receiver<()>, work: impl Future<Output = ()> + 'static) {
        let work = Box::pin(work);
        self.env.spawn(async move { drop(select(ended, work).await) });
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
