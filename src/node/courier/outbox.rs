//! The task of a shard: gives it its name, passes on the links that have a new turn, and reopens its outbox
//! after a deletion that has not finished.

use std::pin::pin;
use std::rc::Rc;

use coracle_engine::ShardId;
use coracle_engine::mail::{Entry, Outbox, Question, Summary};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::select;

use super::links::Links;
use super::{Couriers, Task, held};
use crate::client::ClientEnv;
use crate::limits::OUTBOX_CLOSED_TIMEOUTS;

struct Sender<E: ClientEnv> {
    couriers: Rc<Couriers<E>>,
    shard: ShardId,
    links: Rc<Links<E>>,
    held: Option<Task>,
    /// The turn at which the outbox was closed, and the task that reopens it.
    closed: Option<(u64, Task)>,
}

/// Runs for one term of a leader. `changes` signals a change of its errand.
pub(super) async fn serve(
    couriers: Rc<Couriers<impl ClientEnv>>,
    shard: ShardId,
    changes: mpsc::Receiver<()>,
) {
    let (links, sweeper) = Links::new(couriers.clone(), shard);
    let sender = Sender { couriers, shard, links, held: None, closed: None };
    select(pin!(sender.run(changes)), pin!(sweeper.run())).await;
}

impl<E: ClientEnv> Sender<E> {
    async fn run(mut self, mut changes: mpsc::Receiver<()>) {
        let mut failures = 0;
        loop {
            let has_succeeded = match self.couriers.core.errand(self.shard) {
                Some(errand) if errand.lacks_name => {
                    self.name().await;
                    // Only a change of the errand shows that this has worked.
                    false
                }
                Some(errand) if self.links.seen() < errand.turns => {
                    self.serve_new_turns().await.is_ok()
                }
                _ => match changes.next().await {
                    Some(()) => true,
                    None => return,
                },
            };
            if has_succeeded {
                failures = 0;
            } else {
                failures += 1;
                self.couriers.back_off(failures).await;
            }
        }
    }

    async fn name(&self) {
        let _permit = self.couriers.questions.take().await;
        if let Ok(Some(name)) = self.couriers.carrier.name_of(self.shard).await {
            self.couriers.core.label(self.shard, name);
        }
    }

    /// Starts the tasks for the next page of turns.
    async fn serve_new_turns(&mut self) -> Result<(), String> {
        let couriers = self.couriers.clone();
        let permit = couriers.new_pages.take().await;
        let page: Outbox = couriers.ask(self.shard, &Question::Outbox(self.links.seen())).await?;
        if page.summary.needs_review {
            // A review can take long, and changes the links.
            drop((permit, page));
            return self.review().await;
        }
        self.start_own_tasks(&page.summary);
        self.links.start_new(page).await;
        Ok(())
    }

    /// Has the shard check all its links, after a restore.
    async fn review(&self) -> Result<(), String> {
        let mut next = Some(String::new());
        while let Some(from) = next {
            next = self.couriers.propose(self.shard, &Entry::Review(from)).await?;
        }
        Ok(())
    }

    /// Starts the tasks that belong to no link.
    fn start_own_tasks(&mut self, summary: &Summary) {
        let (couriers, shard) = (&self.couriers, self.shard);
        if summary.held > 0 && self.held.as_ref().is_none_or(Task::is_finished) {
            self.held = Some(couriers.spawn(held::offer(couriers.clone(), shard)));
        }
        if summary.closed > self.closed.as_ref().map_or(0, |(turn, _)| *turn) {
            let task = couriers.spawn(reopen(couriers.clone(), shard, summary.closed));
            self.closed = Some((summary.closed, task));
        }
    }
}

/// Gives the deletion that has closed the outbox at `turn` some time, and then calls it off.
async fn reopen(couriers: Rc<Couriers<impl ClientEnv>>, shard: ShardId, turn: u64) {
    couriers.env.sleep(OUTBOX_CLOSED_TIMEOUTS * couriers.election_timeout).await;
    let mut failures = 0;
    // This voids all other deletions too, so it is not repeated once it has succeeded.
    loop {
        let permit = couriers.questions.take().await;
        match couriers.carrier.cancel_deletion(shard).await {
            Ok(true) => break,
            // The shard is deleted.
            Ok(false) => return,
            Err(_) => drop(permit),
        }
        failures += 1;
        couriers.back_off(failures).await;
    }
    while couriers.core.propose(shard, Entry::Reopen(turn).to_payload()).await.is_err() {
        failures += 1;
        couriers.back_off(failures).await;
    }
}
