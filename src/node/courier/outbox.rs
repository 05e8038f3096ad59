//! The task of a shard: gives it its name, passes on the links that have a new turn, and reopens
//! its outbox after a deletion that has not finished.

use std::pin::pin;
use std::rc::Rc;

use coracle_base::ShardId;
use coracle_engine::intake::courier::{errand_of, label};
use coracle_shard::services::mail::{Entry, Outbox, Question, Summary};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::select;

use super::links::Links;
use super::{Couriers, Task, held};
use crate::client::ClientEnv;
use crate::limits::OUTBOX_CLOSED_TIMEOUTS;

/// The state of the task of a shard.
struct Sender<E: ClientEnv> {
    couriers: Rc<Couriers<E>>,
    shard: ShardId,
    links: Rc<Links<E>>,
    /// The task that offers the held messages. It ends by itself when none is left.
    held: Option<Task>,
    reopening: Option<Reopening>,
}

/// The task that reopens a closed outbox.
struct Reopening {
    /// The turn at which the outbox was closed.
    turn: u64,
    _task: Task,
}

/// When the task of a shard checks its errand again.
enum NextCheck {
    AtOnce,
    AfterBackOff,
}

/// Serves `shard` for one term of its leader. `changes` signals a change of its errand.
pub(super) async fn serve(
    couriers: Rc<Couriers<impl ClientEnv>>,
    shard: ShardId,
    changes: mpsc::Receiver<()>,
) {
    let (links, sweeper) = Links::new(couriers.clone(), shard);
    let sender = Sender { couriers, shard, links, held: None, reopening: None };
    select(pin!(sender.run(changes)), pin!(sweeper.run())).await;
}

impl<E: ClientEnv> Sender<E> {
    /// Works on the errand, and waits for a change when nothing is left to do.
    async fn run(mut self, mut changes: mpsc::Receiver<()>) {
        let mut failures = 0;
        loop {
            let next_check = match errand_of(&self.couriers.core, self.shard) {
                Some(errand) if errand.lacks_name => {
                    self.give_name().await;
                    // Only a change of the errand shows that this has worked.
                    NextCheck::AfterBackOff
                }
                Some(errand) if self.links.seen() < errand.turns => {
                    match self.serve_new_turns().await {
                        Ok(()) => NextCheck::AtOnce,
                        Err(_) => NextCheck::AfterBackOff,
                    }
                }
                _ => match changes.next().await {
                    Some(()) => NextCheck::AtOnce,
                    None => return,
                },
            };
            match next_check {
                NextCheck::AtOnce => failures = 0,
                NextCheck::AfterBackOff => {
                    failures += 1;
                    self.couriers.back_off(failures).await;
                }
            }
        }
    }

    /// Looks up the shard's name, and passes it to the leader.
    async fn give_name(&self) {
        let _permit = self.couriers.questions.take().await;
        if let Ok(Some(name)) = self.couriers.carrier.name_of(self.shard).await {
            label(&self.couriers.core, self.shard, name);
        }
    }

    /// Starts the tasks for the next page of turns.
    async fn serve_new_turns(&mut self) -> Result<(), String> {
        let couriers = self.couriers.clone();
        let permit = couriers.new_pages.take().await;
        let question = Question::Outbox(self.links.seen());
        let page: Outbox = couriers.ask(self.shard, &question).await?;
        if page.summary.needs_review {
            // A review can take long, and changes the links. The page is read again afterwards.
            drop(permit);
            drop(page);
            return self.review().await;
        }
        self.start_own_tasks(&page.summary);
        self.links.start_new(page).await;
        Ok(())
    }

    /// Makes the shard check all its links after a restore, one page for each entry.
    async fn review(&self) -> Result<(), String> {
        let mut next = Some(String::new());
        while let Some(from) = next {
            next = self.couriers.propose(self.shard, &Entry::Review(from)).await?;
        }
        Ok(())
    }

    /// Starts the tasks that belong to no link.
    fn start_own_tasks(&mut self, summary: &Summary) {
        let couriers = &self.couriers;
        let shard = self.shard;

        let is_offering = self.held.as_ref().is_some_and(|task| !task.is_finished());
        if summary.held > 0 && !is_offering {
            self.held = Some(couriers.spawn(held::offer(couriers.clone(), shard)));
        }

        // An open outbox has turn 0. A newer deletion replaces the task, and gets the full time.
        let known_turn = self.reopening.as_ref().map_or(0, |reopening| reopening.turn);
        if summary.closed > known_turn {
            let task = couriers.spawn(reopen(couriers.clone(), shard, summary.closed));
            self.reopening = Some(Reopening { turn: summary.closed, _task: task });
        }
    }
}

/// Gives the deletion that has closed the outbox at `turn` some time, and then calls it off.
async fn reopen(couriers: Rc<Couriers<impl ClientEnv>>, shard: ShardId, turn: u64) {
    couriers.env.sleep(OUTBOX_CLOSED_TIMEOUTS * couriers.election_timeout).await;

    // The catalog comes first, or the shard could be deleted with new messages in its outbox. This
    // request voids all other deletions too, so it is not repeated once it has succeeded.
    let mut failures = 0;
    loop {
        let permit = couriers.questions.take().await;
        let cancelled = couriers.carrier.cancel_deletion(shard).await;
        drop(permit);
        match cancelled {
            Ok(true) => break,
            // The shard is deleted.
            Ok(false) => return,
            Err(_) => failures += 1,
        }
        couriers.back_off(failures).await;
    }

    loop {
        let reopened = couriers.core.propose(shard, Entry::Reopen(turn).to_payload()).await;
        if reopened.is_ok() {
            return;
        }
        failures += 1;
        couriers.back_off(failures).await;
    }
}
