//! A core's periodic work: removing expired keys, counting keys, updating permissions and closing
//! stalled clients.

use std::rc::Rc;

use coracle::service::Env;
use coracle::{Consistency, CoreId, ShardId, Term};
use tracing::debug;

use super::kv::op::Read;
use super::kv::{ExpiryReport, key_count};
use super::limits::{
    ANONYMOUS_IDLE_MAX, HOUSEKEEPING_PERIOD, KEY_COUNT_INTERVAL, LINGER_MAX, SLOW_READER_MAX,
    STALL_MIN, TICKS_PER_PERIOD_MAX,
};
use super::state::Shared;

/// Does the periodic work until the server stops.
pub(super) async fn run<E: Env>(server: Rc<Shared<E>>) {
    let mut next_count = server.env.now();
    while !server.stopping.get() {
        server.env.sleep(HOUSEKEEPING_PERIOD).await;
        server.refresh_users();
        check_clients(&server);
        check_clock(&server);
        server.leaderships.note(&server.core.view(), server.env.now());
        if server.env.now() >= next_count {
            next_count = server.env.now() + KEY_COUNT_INTERVAL;
            server.metrics.keys.set(server.shards(true).into_iter().map(key_count).sum());
        }
        remove_expired(&server).await;
    }
    // The server is shutting down. The drain timeout now closes slow and lingering clients.
}

/// Warns about wall clock jumps. Only core 0 checks, because all cores share the clock.
fn check_clock<E: Env>(server: &Shared<E>) {
    if server.core.view().core != CoreId(0) {
        return;
    }
    if let Some(jump_ms) = server.clocks.jump_ms(server.env.unix_ms(), server.env.now()) {
        coracle::service::log_warn!(
            jump_ms,
            "the clock of this machine has jumped; check what sets it"
        );
    }
}

fn check_clients<E: Env>(server: &Shared<E>) {
    let now = server.env.now();
    for client in server.clients.borrow().values() {
        if client.writing_since.get().is_some_and(|since| now.saturating_sub(since) >= STALL_MIN) {
            client.room.notify(); // Read-ahead may need to start.
        }
    }
    let overdue: Vec<_> = server
        .clients
        .borrow()
        .values()
        .filter(|client| {
            let since = |start: Option<_>| start.map(|start| now.saturating_sub(start));
            let idle = now.saturating_sub(client.last_active.get());
            let asks_nothing = client.is_idle() && client.reply_bytes() == 0;
            let is_anonymous = client.login.is_missing() && idle >= ANONYMOUS_IDLE_MAX;
            is_anonymous
                || asks_nothing
                    && server.settings.idle_max().is_some_and(|idle_max| idle >= idle_max)
                || since(client.writing_since.get()).is_some_and(|time| time >= SLOW_READER_MAX)
                || client.reply_bytes() == 0
                    && since(client.lingering_since.get()).is_some_and(|time| time >= LINGER_MAX)
        })
        .cloned()
        .collect();
    for client in overdue {
        debug!(id = client.id, address = %client.address, "closing a client that is idle or does \
            not read its replies");
        client.kill();
    }
}

/// Proposes a `Tick` to each led shard that has due keys.
async fn remove_expired<E: Env>(server: &Shared<E>) {
    let Some(now_ms) = server.core.unix_ms(&server.env) else { return };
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
        remove_expired_in(server, shard, term).await;
    }
}

async fn remove_expired_in<E: Env>(server: &Shared<E>, shard: ShardId, term: Term) {
    for _ in 0..TICKS_PER_PERIOD_MAX {
        server.expiry.begin_query(shard, term, server.now_ms(shard));
        let question = server.encode(Default::default(), true, |out| out.read(&Read::Expiring));
        let answer = server.core.query(shard, question, Consistency::Stale).await;
        let Some(report) = answer.ok().and_then(ExpiryReport::decode) else {
            return server.expiry.note_write(shard);
        };
        let Some(unix_ms) = server.core.unix_ms(&server.env) else {
            return server.expiry.note_write(shard);
        };
        server.clocks.note(shard, report.log_time_ms, unix_ms, server.env.now());
        server.expiry.end_query(shard, report.next_ms);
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
