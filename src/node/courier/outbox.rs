//! The courier of a shard: gives it its name, starts a task for each link that has a new turn, and reopens
//! its outbox after a deletion that has not finished.

use std::collections::BTreeMap;
use std::rc::Rc;

use coracle_engine::ShardId;
use coracle_engine::limits::MAIL_PAGE;
use coracle_engine::mail::{Entry, Outbox, Question};
use futures_channel::mpsc;
use futures_util::StreamExt;

use super::{Couriers, Task, held, link};
use crate::client::ClientEnv;
use crate::limits::OUTBOX_CLOSED_TIMEOUTS;

struct Courier<E: ClientEnv> {
    couriers: Rc<Couriers<E>>,
    shard: ShardId,
    /// The last turn that has a task.
    seen: u64,
    links: BTreeMap<String, Task>,
    /// The size of `links` at which the finished ones are removed.
    sweep_at: usize,
    held: Option<Task>,
    /// The turn at which the outbox was closed, and the task that reopens it.
    closed: Option<(u64, Task)>,
}

/// Runs for one term of a leader. `changes` signals a change of its errand.
pub(super) async fn serve(
    couriers: Rc<Couriers<impl ClientEnv>>,
    shard: ShardId,
    mut changes: mpsc::Receiver<()>,
) {
    let (seen, links, sweep_at, held, closed, mut failures) = Default::default();
    let mut courier = Courier { couriers, shard, seen, links, sweep_at, held, closed };
    loop {
        let errand = courier.couriers.core.errand(shard);
        let is_done = if errand.as_ref().is_some_and(|it| it.lacks_name) {
            // Only a change of the errand shows that this has worked.
            courier.name().await.and(None)
        } else if errand.is_some_and(|it| courier.seen < it.turns) {
            courier.start_tasks().await.ok()
        } else {
            let Some(()) = changes.next().await else { return };
            Some(())
        };
        failures = if is_done.is_some() { 0 } else { failures + 1 };
        if failures > 0 {
            courier.couriers.back_off(failures).await;
        }
    }
}

impl<E: ClientEnv> Courier<E> {
    async fn name(&self) -> Option<()> {
        let _permit = self.couriers.questions.take().await;
        let name = self.couriers.carrier.name_of(self.shard).await.ok()??;
        self.couriers.core.label(self.shard, name);
        Some(())
    }

    async fn start_tasks(&mut self) -> Result<(), String> {
        let (couriers, shard) = (&self.couriers, self.shard);
        let Outbox { summary, links } = couriers.ask(shard, &Question::Outbox(self.seen)).await?;
        let mut unreviewed = summary.needs_review.then(String::new);
        while let Some(from) = unreviewed {
            unreviewed = couriers.propose(shard, &Entry::Review(from)).await?;
        }
        if summary.held > 0 && self.held.as_ref().is_none_or(Task::is_finished) {
            self.held = Some(couriers.spawn(held::offer(couriers.clone(), shard)));
        }
        if summary.closed > self.closed.as_ref().map_or(0, |(turn, _)| *turn) {
            let task = couriers.spawn(reopen(couriers.clone(), shard, summary.closed));
            self.closed = Some((summary.closed, task));
        }
        self.seen = links.get(MAIL_PAGE - 1).map_or(summary.turns, |it| it.link.turn);
        for active in links {
            let name = active.name.clone();
            self.links.insert(name, couriers.spawn(link::carry(couriers.clone(), shard, active)));
        }
        if self.links.len() >= self.sweep_at {
            self.links.retain(|_, task| !task.is_finished());
            self.sweep_at = 2 * self.links.len() + 1;
        }
        Ok(())
    }
}

/// Gives the deletion that has closed the outbox at `turn` some time, and then calls it off.
async fn reopen(couriers: Rc<Couriers<impl ClientEnv>>, shard: ShardId, turn: u64) {
    couriers.env.sleep(OUTBOX_CLOSED_TIMEOUTS * couriers.election_timeout).await;
    let (mut is_cancelled, mut failures) = (false, 0);
    let mut attempt = async || {
        let _permit = couriers.questions.take().await;
        // This voids all other deletions too, so it is not repeated.
        is_cancelled = is_cancelled || couriers.carrier.cancel_deletion(shard).await.ok()?;
        if is_cancelled {
            couriers.core.propose(shard, Entry::Reopen(turn).to_payload()).await.ok()?;
        }
        Some(())
    };
    while attempt().await.is_none() {
        failures += 1;
        couriers.back_off(failures).await;
    }
}
