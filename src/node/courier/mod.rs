//! The couriers of a core: tasks that carry the [messages](coracle_shard::services::mail) of the shards that
//! it leads.
//!
//! # Protocol
//! A sender keeps its messages in its replicated outbox, in one *link* for each target's name. A
//! link begins a *turn* whenever it needs a courier. Turns are numbered within the shard, and the
//! leader publishes the newest number in its [`Errand`]. The courier of a link then does this:
//!
//! 1. **Look up.** It finds the target, and asks for a *receipt*: the messages of this sender that
//!    the target has applied or refused.
//! 2. **Settle.** It proposes the receipt to the sender. The sender removes the applied messages,
//!    returns the refused ones to its machine, and *binds* the others to the target's id.
//! 3. **Deliver.** It proposes a batch of bound messages to the target. The reply is a new receipt,
//!    so the courier goes on with step 2.
//! 4. **Acknowledge.** If the link is empty and the target still stores refusals, the courier tells
//!    the target that they are settled, and settles the reply.
//!
//! The sender ends the turn when nothing is left to do. If the target is missing, deleted or of the
//! wrong kind, the courier reports that in step 2, and the bound messages return.
//!
//! The two shards, not the couriers, make sure that a message is applied exactly once: the target
//! ignores repeated messages, and the sender ignores outdated reports. Any task here may therefore
//! end at any time, and may repeat a request whose outcome is unknown.
//!
//! # States of a link
//! | state | meaning | next state |
//! |---|---|---|
//! | idle | It has no turn. | queued, when it begins a turn |
//! | queued | It needs a *slot*, of which a core has a fixed number. | running; waiting if its target has an outage; stopped if the sender has stopped it |
//! | running | A courier holds a slot for it. | idle, when the turn ends; waiting, after failures or to free the slot; stopped |
//! | waiting | It has a turn, but its courier has left or was not admitted. | queued, when a *sweep* of the shard's links finds it |
//! | stopped | Sender and target disagree, or the sender is a copy. | queued, after an operator's decision |
//!
//! Only a running link has a task. The others are rows of their shard, which are read a page at a
//! time. Each slot, page and batch needs a [permit](Permits), so the couriers' memory does not
//! depend on the number of links.
//!
//! # Tasks
//! | code | one for each | work |
//! |---|---|---|
//! | `dispatch`, here | core | starts and ends the tasks of the shards |
//! | `outbox.rs`, `links.rs` | leader with an errand | gives the shard its name, reopens its outbox, and starts the next two |
//! | `link.rs` | running link | delivers and settles its messages |
//! | `held.rs` | shard with held messages | offers them to the machine again |
//! | `outages.rs` | core | probes the targets that do not answer |
//! | `deleted.rs` | core | makes its shards forget deleted senders and targets |

mod deleted;
mod held;
mod link;
mod links;
mod outages;
mod outbox;
mod stuck;
mod switchboard;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_base::{Permits, ShardId, Term};
use coracle_engine::core::{Consistency, Core, CoreConfig, CoreHandle};
use coracle_engine::intake::courier::{Errand, next_errand};
use coracle_shard::services::mail::{Entry, Question, Wire};
use futures_channel::{mpsc, oneshot};
use futures_util::future::{join3, select};

use self::outages::{Outages, ProbeQueue};
pub(super) use self::switchboard::Pause;
pub use self::switchboard::Switchboard;
use crate::app::App;
use crate::client::{Carrier, ClientEnv};
use crate::limits::{
    BUSY_COURIERS_MAX, COURIER_BATCHES_MAX, COURIER_PAGES_MAX, COURIER_QUESTIONS_MAX, COURIERS_MAX,
};

/// The state that the couriers of a core share.
struct Couriers<E: ClientEnv> {
    env: E,
    core: CoreHandle,
    carrier: Carrier<E>,
    app: App,
    switchboard: Arc<Switchboard>,
    election_timeout: Duration,
    outages: Outages,
    /// One permit for each running link.
    slots: Permits<COURIERS_MAX>,
    /// A further permit for each courier that may keep its slot for as long as its link is busy.
    /// There are fewer of these than slots, so busy links cannot starve the others.
    busy_slots: Permits<BUSY_COURIERS_MAX>,
    /// One permit for each page of links with new turns that wait for slots.
    new_pages: Permits<COURIER_PAGES_MAX>,
    /// One permit for each page of a sweep. These are separate, so that new turns need not queue
    /// behind whole pages of links that have failed before.
    swept_pages: Permits<COURIER_PAGES_MAX>,
    /// One permit for each batch of messages.
    batches: Permits<COURIER_BATCHES_MAX>,
    /// One permit for each request of a shard's task to the catalog.
    questions: Permits<COURIER_QUESTIONS_MAX>,
    /// The shards led here that have senders or targets.
    linked: RefCell<BTreeSet<ShardId>>,
    /// The shards that are due for a search for deleted senders and targets.
    unsearched: RefCell<BTreeSet<ShardId>>,
}

/// Runs the couriers of `core` until it stops. `address` is the first peer port of its node.
pub fn run_couriers<E: ClientEnv>(
    core: &Core<impl Env>,
    config: &CoreConfig,
    (env, address): (E, (String, u16)),
    (app, switchboard): (App, Arc<Switchboard>),
) {
    let (couriers, probe_queue) = Couriers::new(
        env.clone(),
        core.handle(),
        address,
        app,
        switchboard,
        config.election_timeout,
    );
    env.spawn(async move {
        let work = async {
            // Most cores never have an errand. Waiting for the first one spares them all timers.
            let (shard, errand) = next_errand(&couriers.core).await;
            let dispatch = couriers.dispatch(shard, errand);
            let probes = outages::probe_all(&couriers, probe_queue);
            let searches = deleted::forget_deleted(&couriers);
            join3(dispatch, probes, searches).await;
        };
        select(pin!(couriers.core.stopping()), pin!(work)).await;
    });
}

/// A handle that ends its task when it is dropped.
struct Task(oneshot::Sender<()>);

impl Task {
    /// Returns a handle, and the argument for [`Couriers::spawn_until`] that ties a task to it.
    fn new() -> (Self, oneshot::Receiver<()>) {
        let (task, ended) = oneshot::channel();
        (Self(task), ended)
    }

    fn is_finished(&self) -> bool {
        self.0.is_canceled()
    }
}

/// The task of a shard that this core leads.
struct ShardTask {
    term: Term,
    /// Tells the task that the errand has changed.
    changes: mpsc::Sender<()>,
    _task: Task,
}

impl<E: ClientEnv> Couriers<E> {
    /// Returns the shared state, and the argument for [`outages::probe_all`]. Starts no task.
    fn new(
        env: E,
        core: CoreHandle,
        address: (String, u16),
        app: App,
        switchboard: Arc<Switchboard>,
        election_timeout: Duration,
    ) -> (Rc<Self>, ProbeQueue) {
        let (outages, probe_queue) = Outages::new(election_timeout);
        let couriers = Self {
            env: env.clone(),
            core,
            carrier: Carrier::new(env, address),
            app,
            switchboard,
            election_timeout,
            outages,
            slots: Permits::default(),
            busy_slots: Permits::default(),
            new_pages: Permits::default(),
            swept_pages: Permits::default(),
            batches: Permits::default(),
            questions: Permits::default(),
            linked: RefCell::default(),
            unsearched: RefCell::default(),
        };
        (Rc::new(couriers), probe_queue)
    }

    /// Keeps one task running for each shard that needs one. The arguments are the core's first
    /// change of an errand.
    async fn dispatch(self: &Rc<Self>, mut shard: ShardId, mut errand: Option<Errand>) {
        let mut tasks = BTreeMap::new();
        loop {
            self.note_links(shard, errand.as_ref());
            if let Some(errand) = errand
                && (errand.turns > 0 || errand.lacks_name)
            {
                self.wake_or_start(&mut tasks, shard, errand.term);
            } else {
                // The shard is no longer led here, or only receives messages.
                tasks.remove(&shard);
            }
            (shard, errand) = next_errand(&self.core).await;
        }
    }

    /// Wakes the task that serves `shard` in this `term`, or starts it.
    fn wake_or_start(
        self: &Rc<Self>,
        tasks: &mut BTreeMap<ShardId, ShardTask>,
        shard: ShardId,
        term: Term,
    ) {
        if let Some(running) = tasks.get_mut(&shard)
            && running.term == term
        {
            // A full channel already has the signal.
            let _ = running.changes.try_send(());
            return;
        }
        // This ends the task of an earlier term. Another leader may have changed the links since.
        let (changes, receiver) = mpsc::channel(0);
        let task = self.spawn(outbox::serve(self.clone(), shard, receiver));
        tasks.insert(shard, ShardTask { term, changes, _task: task });
    }

    /// Records whether `shard` may know deleted senders or targets.
    fn note_links(&self, shard: ShardId, errand: Option<&Errand>) {
        let is_linked = errand.is_some_and(|errand| errand.has_senders || errand.turns > 0);
        if !is_linked {
            self.linked.borrow_mut().remove(&shard);
            return;
        }
        let is_new = self.linked.borrow_mut().insert(shard);
        if is_new {
            // Its previous leader may have missed a deletion.
            self.unsearched.borrow_mut().insert(shard);
        }
    }

    /// Runs `work` in a task, until the returned handle is dropped.
    fn spawn(&self, work: impl Future<Output = ()> + 'static) -> Task {
        let (task, ended) = Task::new();
        self.spawn_until(ended, work);
        task
    }

    /// Runs `work` in a task, until the [`Task`] that belongs to `ended` is dropped.
    fn spawn_until(&self, ended: oneshot::Receiver<()>, work: impl Future<Output = ()> + 'static) {
        let work = Box::pin(work);
        self.env.spawn(async move {
            // `ended` is polled first, so the work takes no further step once its handle is gone.
            select(ended, work).await;
        });
    }

    /// Asks this core's replica of `shard`.
    async fn ask<T: Wire>(&self, shard: ShardId, question: &Question) -> Result<T, String> {
        let reply = self.core.query(shard, question.to_payload(), Consistency::Stale).await;
        let reply = reply.map_err(|error| error.to_string())?;
        decode(&reply)
    }

    /// Proposes an entry to a shard that this core leads. The entry is queued by the call, not by
    /// the first poll, so the entries of consecutive calls keep their order.
    fn propose<T: Wire>(
        &self,
        shard: ShardId,
        entry: &Entry,
    ) -> impl Future<Output = Result<T, String>> + use<T, E> {
        let proposal = self.core.propose(shard, entry.to_payload());
        async {
            let committed = proposal.await.map_err(|error| error.to_string())?;
            decode(&committed.reply)
        }
    }

    /// Waits after this many failures in a row. The pause doubles with each failure, up to an
    /// election timeout.
    async fn back_off(&self, failures: u32) {
        const DOUBLINGS_MAX: u32 = 6;
        let factor = 1 << failures.min(DOUBLINGS_MAX);
        let pause = self.election_timeout * factor / (1 << DOUBLINGS_MAX);
        self.env.sleep(pause).await;
    }
}

fn decode<T: Wire>(reply: &[u8]) -> Result<T, String> {
    T::decode(reply).ok_or_else(|| "a reply cannot be read".to_owned())
}
