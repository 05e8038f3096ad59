//! [`Links`]: decides which links of a shard have a courier.
//!
//! A core has a fixed number of *slots* for couriers. A link without one is only a row of its
//! shard. It gets a courier when it begins a turn. If the courier leaves before the turn is over, a
//! *sweep* through the shard's active links finds the link again.
//!
//! | a courier leaves because | the next sweep begins |
//! |---|---|
//! | its link is stopped, or its steps fail | after an election timeout |
//! | its link is busy, and others wait for a slot | at once |
//!
//! A sweep passes over the links whose target has an [outage](super::outages).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_shard::limits::MAIL_PAGE;
use coracle_shard::services::mail::{ActiveLink, Outbox, Question};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::select;

use super::link::{Courier, Departure};
use super::outages::{Admission, Destination};
use super::stuck::{Hindrance, StuckLinks};
use super::{Couriers, Task};
use crate::client::ClientEnv;
use crate::limits::{STUCK_MESSAGES_TIMEOUTS, SWEEP_REST_FACTOR};

/// The links of a shard, for one term of its leader.
pub(super) struct Links<E: ClientEnv> {
    pub(super) couriers: Rc<Couriers<E>>,
    pub(super) shard: ShardId,
    pub(super) stuck: RefCell<StuckLinks>,
    /// The newest turn that has been offered a courier.
    seen: Cell<u64>,
    /// The couriers, by the turns of their links.
    running: RefCell<BTreeMap<u64, Task>>,
    /// Asks the [`Sweeper`] for a sweep.
    needs_sweep: RefCell<mpsc::Sender<()>>,
    /// Cuts short the pause before that sweep.
    needs_sweep_now: RefCell<mpsc::Sender<()>>,
}

/// Runs the sweeps of a shard. Dropping it ends the shard's couriers.
pub(super) struct Sweeper<E: ClientEnv> {
    links: Rc<Links<E>>,
    needs_sweep: mpsc::Receiver<()>,
    needs_sweep_now: mpsc::Receiver<()>,
}

/// How a link was found.
#[derive(Clone, Copy)]
pub(super) enum Found {
    /// The turn is offered a courier for the first time.
    WithNewTurn,
    /// The link has been waiting.
    InSweep,
}

impl<E: ClientEnv> Links<E> {
    pub(super) fn new(couriers: Rc<Couriers<E>>, shard: ShardId) -> (Rc<Self>, Sweeper<E>) {
        let (sweep_sender, needs_sweep) = mpsc::channel(0);
        let (sweep_now_sender, needs_sweep_now) = mpsc::channel(0);
        let grace = STUCK_MESSAGES_TIMEOUTS * couriers.election_timeout;
        let links = Rc::new(Self {
            stuck: RefCell::new(StuckLinks::new(couriers.core.clone(), shard, grace)),
            couriers,
            shard,
            seen: Cell::new(0),
            running: RefCell::default(),
            needs_sweep: RefCell::new(sweep_sender),
            needs_sweep_now: RefCell::new(sweep_now_sender),
        });
        let sweeper = Sweeper { links: links.clone(), needs_sweep, needs_sweep_now };
        (links, sweeper)
    }

    /// Returns the newest turn that has been offered a courier.
    pub(super) fn seen(&self) -> u64 {
        self.seen.get()
    }

    /// Offers couriers to a `page` of the links that follow [`seen`](Self::seen).
    pub(super) async fn start_new(self: &Rc<Self>, page: Outbox) {
        let end = last_turn(&page);
        for active in page.links {
            let turn = active.link.turn;
            self.start(active, Found::WithNewTurn).await;
            // A sweep may take the link only from here on, or it could get two couriers.
            self.seen.set(turn);
        }
        // The turns that are missing from the page have ended.
        self.seen.set(end);
    }

    /// Offers couriers to the links that have been seen before. Returns the time spent on reading
    /// them, without the waits for permits.
    async fn sweep(self: &Rc<Self>) -> Result<Duration, String> {
        let Couriers { env, swept_pages, .. } = &*self.couriers;
        let newest = self.seen();
        let mut after = 0;
        let mut reading = Duration::ZERO;
        while after < newest {
            let _permit = swept_pages.take().await;
            let began = env.now();
            let page: Outbox = self.couriers.ask(self.shard, &Question::Outbox(after)).await?;
            reading += env.now().saturating_sub(began);
            let end = last_turn(&page);
            if end <= after {
                // The same question would be asked forever.
                return Err("the replica has gone back".to_owned());
            }
            self.stuck.borrow_mut().clear_ended(after + 1..=end, &page.links);
            for active in page.links {
                // Later turns belong to `start_new`.
                if active.link.turn <= newest {
                    self.start(active, Found::InSweep).await;
                }
            }
            after = end;
        }
        Ok(reading)
    }

    /// Waits for a slot and starts a courier, unless the link has one or could not move.
    async fn start(self: &Rc<Self>, active: ActiveLink, found: Found) {
        let Couriers { env, outages, slots, .. } = &*self.couriers;
        let ActiveLink { name, link } = &active;
        let turn = link.turn;
        if self.running.borrow().contains_key(&turn) {
            return;
        }
        if let Some(why) = link.why_stopped() {
            self.pass_over(&active, Hindrance::Stopped(&why));
            return;
        }

        let destination = Destination::of(name, link);
        let has_abandoned_messages = link.stage.settled < link.abandoned;
        let admission = if has_abandoned_messages {
            // The messages that an operator has given up leave the link without its target.
            Admission::Open
        } else {
            outages.admit(&destination, env.now())
        };
        let trial = match admission {
            Admission::Open => None,
            Admission::Trial => Some(destination),
            Admission::Closed(why) => {
                self.pass_over(&active, Hindrance::Passing { why: &why, since: env.now() });
                return;
            }
        };

        // The caller waits for the slot, not the new task, so queued links cost no tasks.
        let slot = slots.take().await;
        let links = self.clone();
        // The record comes first: the courier removes it, and an executor may run the courier
        // before `spawn_until` returns.
        let (task, ended) = Task::new();
        self.running.borrow_mut().insert(turn, task);
        self.couriers.spawn_until(ended, async move {
            let departure = Courier::new(&links, active).carry(found, trial).await;
            drop(slot);
            links.end(turn, departure);
        });
    }

    /// Leaves a link that cannot move to a later sweep.
    fn pass_over(&self, active: &ActiveLink, hindrance: Hindrance<'_>) {
        let now = self.couriers.env.now();
        self.stuck.borrow_mut().note(active.link.turn, &active.name, hindrance, now);
        signal(&self.needs_sweep);
    }

    /// Records that the courier of `turn` has left. An unfinished link keeps its turn, so only a
    /// sweep can find it again.
    fn end(&self, turn: u64, departure: Departure) {
        self.running.borrow_mut().remove(&turn);
        match departure {
            Departure::Finished => self.stuck.borrow_mut().clear(turn),
            Departure::Waiting => signal(&self.needs_sweep),
            Departure::Busy => {
                signal(&self.needs_sweep);
                signal(&self.needs_sweep_now);
            }
        }
    }
}

impl<E: ClientEnv> Sweeper<E> {
    /// Sweeps whenever a link has been left waiting.
    pub(super) async fn run(mut self) {
        let links = self.links.clone();
        let Couriers { env, election_timeout, .. } = &*links.couriers;
        while self.needs_sweep.next().await.is_some() {
            // A link that has failed needs a pause. A link that was only busy does not.
            select(pin!(env.sleep(*election_timeout)), self.needs_sweep_now.next()).await;
            match links.sweep().await {
                // A shard with very many waiting links must not read them all the time.
                Ok(reading) => env.sleep(SWEEP_REST_FACTOR * reading).await,
                // The links that this sweep has not reached still wait.
                Err(_) => signal(&links.needs_sweep),
            }
        }
    }
}

impl<E: ClientEnv> Drop for Sweeper<E> {
    fn drop(&mut self) {
        // Each courier keeps the `Links` alive, so dropping this reference would not end them.
        drop(self.links.running.take());
    }
}

fn signal(sender: &RefCell<mpsc::Sender<()>>) {
    // A full channel already has the signal.
    let _ = sender.borrow_mut().try_send(());
}

/// Returns the turn up to which `page` has all active links.
fn last_turn(page: &Outbox) -> u64 {
    match page.links.get(MAIL_PAGE - 1) {
        // A full page may be followed by more links.
        Some(last) => last.link.turn,
        None => page.summary.turns,
    }
}
