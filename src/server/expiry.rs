//! Active expiry, which removes expired keys even if they are never accessed.
//!
//! The leader's core tracks when each shard's next key is due. It queries the shard on becoming
//! leader, after a command that may set a deadline, and after each `Tick`. When a key is due, the
//! core proposes a `Tick`, so all replicas remove the same keys. A shard without expiring keys
//! costs one table lookup per period.

use std::cell::RefCell;
use std::collections::HashMap;

use bytes::Bytes;
use coracle_engine::core::Consistency;
use coracle_engine::env::Env;
use coracle_engine::{ShardId, Term};

use super::kv::ExpiryReport;
use super::kv::op::Read;
use super::limits::{EXPIRY_REFRESH_MS, TICKS_PER_PERIOD_MAX};
use super::state::Shared;

/// The next expiry time of each shard that this core leads.
#[derive(Debug, Default)]
pub(super) struct ExpiryPlan {
    known: RefCell<HashMap<ShardId, Known>>,
}

#[derive(Clone, Copy, Debug)]
struct Known {
    term: Term,
    next_ms: Option<u64>,
    asked_ms: u64,
}

impl ExpiryPlan {
    /// Schedules a new query because a command may have set a deadline. Call this once the command
    /// is applied. If its connection has closed by then, the periodic refresh finds the deadline.
    pub(super) fn note_write(&self, shard: ShardId) {
        self.known.borrow_mut().remove(&shard);
    }

    fn is_due(&self, shard: ShardId, term: Term, now_ms: u64) -> bool {
        match self.known.borrow().get(&shard) {
            Some(known) if known.term == term => {
                known.next_ms.is_some_and(|next| next <= now_ms)
                    || now_ms.abs_diff(known.asked_ms) >= EXPIRY_REFRESH_MS
            }
            _ => true,
        }
    }
}

/// Proposes a `Tick` to each led shard that has due keys.
pub(super) async fn remove_due<E: Env>(server: &Shared<E>) {
    let now_ms = server.env.unix_ms();
    let due: Vec<(ShardId, Term)> = {
        let view = server.core.view();
        let led =
            view.leaders.iter().zip(0..).filter(|((_, leader), _)| *leader == Some(view.node));
        led.map(|((term, _), shard)| (ShardId(shard), *term))
            .filter(|(shard, _)| view.is_local(*shard))
            .filter(|(shard, term)| {
                let (now_ms, now) = (now_ms, server.env.now());
                server.expiry.is_due(*shard, *term, server.clocks.now_ms(*shard, now_ms, now))
            })
            .collect()
    };
    for (shard, term) in due {
        remove_due_of(server, shard, term).await;
    }
}

async fn remove_due_of<E: Env>(server: &Shared<E>, shard: ShardId, term: Term) {
    for _ in 0..TICKS_PER_PERIOD_MAX {
        // Insert before querying, so that an invalidation by a concurrent write is not lost.
        let asked_ms = server.now_ms(shard);
        server.expiry.known.borrow_mut().insert(shard, Known { term, next_ms: None, asked_ms });
        let question = server.encode(Default::default(), true, |out| out.read(&Read::Expiring));
        let answer: Result<Bytes, _> = server.core.query(shard, question, Consistency::Stale).await;
        let Some(report) = answer.ok().and_then(ExpiryReport::decode) else {
            return server.expiry.note_write(shard);
        };
        server.clocks.note(shard, report.log_time_ms, server.env.unix_ms(), server.env.now());
        if let Some(known) = server.expiry.known.borrow_mut().get_mut(&shard) {
            known.next_ms = report.next_ms;
        }
        if report.next_ms.is_none_or(|next| next > server.now_ms(shard)) {
            return;
        }
        let tick = server.tick(shard);
        if server.core.propose(shard, tick).await.is_err() {
            // Retry in the next period: the leader may have changed, or space may become available.
            return server.expiry.note_write(shard);
        }
    }
}
