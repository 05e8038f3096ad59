//! [`Links`]: decides which links of a shard have a courier.
//!
//! A core has a fixed number of *slots* for couriers. A link without one is only a row of its shard. It
//! gets a courier when it begins a turn. If that leaves before the turn is over, a *sweep* through the
//! shard's active links finds the link again.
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

use coracle_engine::ShardId;
use coracle_engine::limits::MAIL_PAGE;
use coracle_engine::mail::{ActiveLink, Outbox, Question};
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
    needs_sweep: RefCell<mpsc::Sender<()>>,
    needs_sweep_now: RefCell<mpsc::Sender<()>>,
}

/// Runs the sweeps of a shard. Its couriers end when this is dropped.
pub(super) struct Sweeper<E: ClientEnv> {
    links: Rc<Links<E>>,
    needs_sweep: mpsc::Receiver<()>,
    needs_sweep_now: mpsc::Receiver<()>,
}

/// How a link was found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    WithNewTurn,
    InSweep,
}

impl<E: ClientEnv> Links<E> {
    pub(super) fn new(couriers: Rc<Couriers<E>>, shard: ShardId) -> (Rc<Self>, Sweeper<E>) {
        let (later, needs_sweep) = mpsc::channel(0);
        let (now, needs_sweep_now) = mpsc::channel(0);
        let grace = STUCK_MESSAGES_TIMEOUTS * couriers.election_timeout;
        let links = Rc::new(Self {
            stuck: RefCell::new(StuckLinks::new(couriers.core.clone(), shard, grace)),
            couriers,
            shard,
            seen: Cell::new(0),
            running: RefCell::default(),
            needs_sweep: RefCell::new(later),
            needs_sweep_now: RefCell::new(now),
        });
        (links.clone(), Sweeper { links, needs_sweep, needs_sweep_now })
    }

    pub(super) fn seen(&self) -> u64 {
        self.seen.get()
    }

    /// Offers couriers to a `page` of the links that follow [`seen`](Self::seen).
    pub(super) async fn start_new(self: &Rc<Self>, page: Outbox) {
        let end = last_turn(&page);
        for active in page.links {
            let turn = active.link.turn;
            self.start(active, Found::WithNewTurn).await;
            self.seen.set(turn);
        }
        self.seen.set(end);
    }

    /// Offers couriers to the links that have been seen before. Returns the time that reading them took.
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
                return Err("the replica has gone back".to_owned());
            }
            self.stuck.borrow_mut().clear_ended(after + 1..=end, &page.links);
            for active in page.links {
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
            return self.pass_over(&active, Hindrance::Stopped(&why));
        }
        let destination = Destination::of(name, link);
        // The messages that an operator has given up leave the link without its target.
        let admission = match link.stage.settled < link.abandoned {
            true => Admission::Open,
            false => outages.admit(&destination, env.now()),
        };
        let trial = match admission {
            Admission::Open => None,
            Admission::Trial => Some(destination),
            Admission::Closed(why) => {
                return self.pass_over(&active, Hindrance::Passing(&why, env.now()));
            }
        };
        let slot = slots.take().await;
        let links = self.clone();
        // The courier removes its record, and an executor may run it before `spawn` returns.
        let (task, ended) = Task::new();
        self.running.borrow_mut().insert(turn, task);
        self.couriers.spawn_until(ended, async move {
            let departure = Courier::new(&links, active).carry(found, trial).await;
            drop(slot);
            links.end(turn, departure);
        });
    }

    fn pass_over(&self, ActiveLink { name, link }: &ActiveLink, hindrance: Hindrance<'_>) {
        self.stuck.borrow_mut().note(link.turn, name, hindrance, self.couriers.env.now());
        signal(&self.needs_sweep);
    }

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
    pub(super) async fn run(mut self) {
        let links = self.links.clone();
        let Couriers { env, election_timeout, .. } = &*links.couriers;
        while self.needs_sweep.next().await.is_some() {
            select(pin!(env.sleep(*election_timeout)), self.needs_sweep_now.next()).await;
            match links.sweep().await {
                // A shard with very many waiting links must not read them all the time.
                Ok(reading) => env.sleep(SWEEP_REST_FACTOR * reading).await,
                Err(_) => signal(&links.needs_sweep),
            }
        }
    }
}

impl<E: ClientEnv> Drop for Sweeper<E> {
    fn drop(&mut self) {
        self.links.running.take();
    }
}

fn signal(sender: &RefCell<mpsc::Sender<()>>) {
    // A full channel already has the signal.
    let _ = sender.borrow_mut().try_send(());
}

/// Returns the turn up to which `page` has all active links.
fn last_turn(page: &Outbox) -> u64 {
    match page.links.get(MAIL_PAGE - 1) {
        Some(last) => last.link.turn,
        None => page.summary.turns,
    }
}
