//! A program that uses the client library: proposals, proposals in sessions, batches, producers and
//! queries, several at a time or in bursts.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use coracle::batch::Replies;
use coracle::error::{BatchError, ClientError};
use coracle::internals::LocalClient;
use coracle::{Batch, Client, Consistency};
use coracle_base::ShardId;
use coracle_server::kv::op::{Expiry, Fence, Read, Steps, Write};
use fastrand::Rng;
use futures_util::future::{Either, join, join_all, select};

use super::Users;
use super::history::{Call, Origin};
use super::model::{Key, Reply, Step, WriteId, decode};
use super::witness::encoder;
use crate::client_env::{self, FIRST_HOST};
use crate::clock::UNIX_START_MS;
use crate::env::SimEnv;
use crate::members::PEER_PORT;
use crate::net::HostId;
use crate::settings::{log_uniform, one_of};

/// Maximum calls in a burst. Each write lengthens a value that the history copies at every entry.
const BURST_CALLS_MAX: u32 = 16;

/// How long after its deadline a call may end.
const LATENESS_MAX: Duration = Duration::from_millis(20);

/// How many election timeouts later than that a call may end if its link is slowly moving bytes.
const SLOW_LINK_TIMEOUTS: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Propose,
    ProposeOnce,
    Query(Key),
}

/// Runs the program; see [`Users::start`].
pub async fn work(users: &Users, env: SimEnv, mut rng: Rng, rounds: u32, end: Duration) {
    let seeds: Vec<_> =
        (1..=users.settings.nodes).map(|node| (format!("n{node}"), PEER_PORT)).collect();
    let timeout = 2 * users.timeout();
    let client = loop {
        match client_env::connect(&users.world, env.clone(), seeds.clone(), timeout).await {
            Ok(client) => break client,
            Err(error) => users.world.story(|| format!("library: {error}")),
        }
    };
    let shard = |rng: &mut Rng| ShardId(rng.u32(..users.settings.shards));
    let connection = new_connection(users);
    let mut bursts = users.world.rng_for(&format!("bursts/{connection}"));
    for _ in 0..rounds {
        if !users.next_round(&mut rng, end).await {
            break;
        }
        if rng.u8(..4) == 0 {
            // Reset the client's connections here, because the plan's faults only break connections
            // between nodes.
            let (net, node) = (users.net.clone(), rng.u32(1..=users.settings.nodes) as u16);
            let reset = move || net.reset(HostId(FIRST_HOST), HostId(node));
            users.world.call_in(users.mix.pause(&mut rng) / 2, reset);
        }
        let calls = (0..rng.u32(1..=3)).map(|_| {
            let query = Method::Query(one_of(&mut rng, &Key::ALL));
            let method = one_of(&mut rng, &[Method::Propose, Method::ProposeOnce, query]);
            call(users, &client, connection, shard(&mut rng), method, timeout)
        });
        let calls = join(join_all(calls), async {
            if bursts.u8(..4) == 0 {
                burst(users, &client, connection, timeout, &mut bursts).await;
            }
        });
        let (shard, count) = (shard(&mut rng), rng.usize(1..=4));
        match rng.u8(..4) {
            0 => drop(join(calls, batch(users, &client, shard, count)).await),
            1 => {
                let producer = produce(users, (&client, connection), shard, count, rng.fork());
                drop(join(calls, producer).await);
            }
            _ => drop(calls.await),
        }
    }
    while !call(users, &client, connection, shard(&mut rng), Method::ProposeOnce, timeout).await {
        users.next_round(&mut rng, end).await;
    }
}

/// Allocates a connection number. The history checks that requests with the same number take effect
/// in order.
fn new_connection(users: &Users) -> u32 {
    users.connections.replace(users.connections.get() + 1)
}

/// Registers an append that is about to be sent. Appends make duplicate application visible.
fn append(users: &Users, shard: ShardId, connection: Option<u32>) -> (WriteId, Call, Bytes) {
    let mut history = users.history.borrow_mut();
    let id = history.new_write(shard, |id| vec![Step::Append(Key::Library, id.value(0))]);
    let key = &users.mix.names.of(shard, Key::Library);
    let payload = encoder().write(&Write::Append { key, value: &id.value(0) });
    let origin = connection.map(|connection| Origin { connection, number: id.0 as u32 });
    (id, history.send(shard, origin, Some(id)), payload)
}

/// Like [`append`], in a transaction that first sets a deadline. The append ensures that the state
/// shows whether the transaction was applied.
fn expire_and_append(
    users: &Users,
    shard: ShardId,
    connection: Option<u32>,
    deadline_ms: u64,
) -> (WriteId, Call, Bytes) {
    let mut history = users.history.borrow_mut();
    let id = history.new_write(shard, |id| {
        vec![Step::ExpireAt(Key::Library, deadline_ms), Step::Append(Key::Library, id.value(0))]
    });
    let key = &users.mix.names.of(shard, Key::Library);
    let (expiry, mut steps) = (Expiry::At(deadline_ms as i64), Steps::default());
    steps.push(&encoder().write(&Write::Expire { key, expiry, conditions: 0 }));
    steps.push(&encoder().write(&Write::Append { key, value: &id.value(0) }));
    let origin = connection.map(|connection| Origin { connection, number: id.0 as u32 });
    (id, history.send(shard, origin, Some(id)), encoder().exec_atomic(Fence::OPEN, &steps))
}

/// Registers the write of a single call. In a varied run, some of them set a deadline, which may
/// have passed when they are applied.
fn single_write(users: &Users, shard: ShardId, connection: Option<u32>) -> (WriteId, Call, Bytes) {
    let now = users.world.now();
    let mut rng = Rng::with_seed(now.as_nanos() as u64);
    if !users.mix.is_varied || rng.u8(..4) > 0 {
        return append(users, shard, connection);
    }
    let ttl_ms = log_uniform(&mut rng, 1, 3 * users.mix.period_ms);
    expire_and_append(users, shard, connection, UNIX_START_MS + now.as_millis() as u64 + ttl_ms)
}

/// Returns the reply to each step of a write.
fn replies_of(reply: &[u8]) -> Vec<Reply> {
    match decode(reply) {
        Reply::Array(replies) => replies,
        reply => vec![reply],
    }
}

/// Checks the error returned for the writes `ids`, which were not acknowledged.
fn failed(users: &Users, ids: impl Iterator<Item = WriteId>, error: &ClientError) {
    let mut history = users.history.borrow_mut();
    if error.is_retryable() {
        ids.for_each(|id| history.refused(id));
    } else if !error.outcome_is_unknown() {
        history.fail("reply", format!("a batch failed: {error}"));
    }
}

async fn batch(users: &Users, client: &Client, shard: ShardId, count: usize) {
    let connection = Some(new_connection(users));
    let writes: Vec<_> = (0..count).map(|_| append(users, shard, connection)).collect();
    let batch: Batch = writes.iter().map(|(.., payload)| payload).collect();
    let result = client.propose_batch(shard, batch.with_replies(Replies::All)).await;
    if let Ok(applied) | Err(BatchError::Interrupted { applied, .. }) = &result {
        users.world.count("client.batch");
        for ((id, call, _), reply) in writes.iter().zip(applied.replies.iter_shared()) {
            users.history.borrow_mut().written(*call, *id, &[decode(&reply)], &[]);
        }
    }
    if let Err(error) = result {
        let cause = error.cause().cloned().unwrap_or(ClientError::Rejected(error.to_string()));
        failed(users, writes[error.applied()..].iter().map(|(id, ..)| *id), &cause);
    }
}

async fn produce(
    users: &Users,
    (client, own_connection): (&Client, u32),
    shard: ShardId,
    count: usize,
    mut rng: Rng,
) {
    let connection = Some(new_connection(users));
    let handle = client.shard::<Bytes>(shard).await.expect("the cluster has this fixed shard");
    let (mut producer, mut ids) = (handle.producer().max_in_flight(rng.usize(1..=8)), Vec::new());
    for _ in 0..2 * count {
        let (id, _, payload) = append(users, shard, connection);
        ids.push(id);
        // Ignore the result, because `flush` below reports any failure.
        drop(producer.send(payload).await);
        users.world.sleep_until(users.world.now() + users.mix.pause(&mut rng) / 4).await;
    }
    let result = producer.flush().await;
    let (applied, rest) = ids.split_at(producer.acknowledged() as usize);
    for (id, position) in applied.iter().zip(0..) {
        let mut history = users.history.borrow_mut();
        history.acknowledged(*id);
        match producer.index_of(position) {
            Some(index) => history.located(*id, coracle_base::LogIndex(index)),
            None => users.world.count("client.producer_index_unknown"),
        }
    }
    match result {
        Ok(()) => users.world.count("client.producer"),
        Err(error) => {
            for id in rest {
                users.history.borrow_mut().abandon(own_connection, *id);
            }
            failed(users, rest.iter().copied(), &error.cause);
        }
    }
}

/// Makes many calls to one shard, most of them at the same instant. Some have a short timeout, and
/// some are dropped. The history still checks that those are applied at most once and in order.
async fn burst(users: &Users, client: &Client, connection: u32, timeout: Duration, rng: &mut Rng) {
    let shard = ShardId(rng.u32(..users.settings.shards));
    let methods =
        [Method::Propose, Method::ProposeOnce, Method::ProposeOnce, Method::Query(Key::Library)];
    let usual = one_of(rng, &methods);
    let calls = (0..rng.u32(5..=BURST_CALLS_MAX)).map(|_| {
        let method = if rng.u8(..3) == 0 { one_of(rng, &methods) } else { usual };
        let timeout = match rng.u8(..10) {
            0 => users.mix.pause(rng) / 2,
            1 => users.settings.election_timeout().mul_f64(rng.f64()),
            _ => timeout,
        };
        // A late query must see the writes that were answered since the earlier queries began.
        let delay = (rng.u8(..4) == 0).then(|| users.mix.pause(rng));
        let drop_after = (rng.u8(..6) == 0).then(|| users.mix.pause(rng) * rng.u32(..2));
        async move {
            if let Some(delay) = delay {
                users.world.sleep(delay).await;
            }
            let call = call(users, client, connection, shard, method, timeout);
            match drop_after {
                Some(time) => within(users, time, call).await,
                None => Some(call.await),
            }
        }
    });
    let outcomes = join_all(calls).await;
    if outcomes.contains(&Some(true)) {
        users.world.count("client.burst");
        if outcomes.contains(&Some(false)) {
            users.world.count("client.burst_partly_failed");
        }
        if outcomes.contains(&None) {
            users.world.count("client.dropped");
        }
    }
}

/// Polls `future` at least once, and drops it if it takes longer than `time`.
async fn within<T>(users: &Users, time: Duration, future: impl Future<Output = T>) -> Option<T> {
    match select(pin!(future), users.world.sleep(time)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Makes one call, and checks its result and its duration. Returns true if the call succeeded.
async fn call(
    users: &Users,
    client: &Client,
    connection: u32,
    shard: ShardId,
    method: Method,
    timeout: Duration,
) -> bool {
    let (client, start) = (client.with_timeout(timeout), users.world.now());
    let punctual = timeout + LATENESS_MAX;
    let slow_timeouts = if users.settings.net_weather { SLOW_LINK_TIMEOUTS } else { 0 };
    let limit = punctual + slow_timeouts * users.settings.election_timeout();
    let outcome = within(users, limit, exchange(users, &client, connection, shard, method)).await;
    let Some(succeeded) = outcome else {
        let message = format!("{method:?} with a timeout of {timeout:?} took more than {limit:?}");
        users.history.borrow_mut().fail("deadline", message);
        return false;
    };
    if !succeeded && (timeout..=punctual).contains(&(users.world.now() - start)) {
        users.world.count("client.timed_out");
    }
    succeeded
}

/// Sends one request and checks its result. Returns true if it succeeded.
async fn exchange(
    users: &Users,
    client: &Client,
    connection: u32,
    shard: ShardId,
    method: Method,
) -> bool {
    let history = &users.history;
    let (write, result) = if let Method::Query(key) = method {
        let payload = encoder().read(&Read::Get { key: &users.mix.names.of(shard, key) });
        let mut call = history.borrow_mut().send(shard, None, None);
        let abandoned = history.borrow().abandoned(connection, shard);
        let result = client.query(shard, payload, Consistency::Linearizable).await.map(|reply| {
            history.borrow_mut().settle(&mut call, &abandoned);
            history.borrow_mut().read(call, &[Step::Get(key)], &[decode(&reply)], &[]);
        });
        (None, result)
    } else {
        let (id, call, payload) =
            single_write(users, shard, (method == Method::ProposeOnce).then_some(connection));
        let reply = match method {
            Method::Propose => {
                client.propose(shard, payload).await.map(|committed| committed.reply)
            }
            _ => LocalClient::write(client, shard, &payload).await.map(|answer| {
                if answer.is_duplicate {
                    users.world.count("client.duplicate");
                }
                answer.reply.unwrap_or_default()
            }),
        };
        (
            Some(id),
            reply.map(|reply| history.borrow_mut().written(call, id, &replies_of(&reply), &[])),
        )
    };
    users.world.story(|| format!("library: {method:?} of {write:?} on shard {shard}: {result:?}"));
    let mut tally = users.tally.borrow_mut();
    match &result {
        Ok(()) => {
            tally.replied += 1;
            users.world.count(match method {
                Method::Propose => "client.propose",
                Method::ProposeOnce => "client.propose_once",
                Method::Query(_) => "client.query",
            });
        }
        Err(ClientError::OutcomeUnknown(_)) => {
            tally.unknown += 1;
            users.world.count("client.unknown");
            if let (Some(id), Method::ProposeOnce) = (write, method) {
                history.borrow_mut().abandon(connection, id);
            }
        }
        Err(error) if error.is_retryable() => {
            tally.refused += 1;
            write.into_iter().for_each(|id| history.borrow_mut().refused(id));
        }
        Err(error) => history.borrow_mut().fail("reply", format!("{method:?} failed: {error}")),
    }
    result.is_ok()
}
