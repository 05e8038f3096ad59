//! A program that uses the client library: proposals, proposals in sessions, batches, producers and
//! queries, several at a time.

use std::time::Duration;

use bytes::Bytes;
use coracle::server::kv::op::{Read, Write};
use coracle::{Batch, BatchError, ClientError, Consistency, LocalClient, Replies};
use coracle_engine::ShardId;
use fastrand::Rng;
use futures_util::future::{join, join_all};

use super::Users;
use super::history::{Call, Origin};
use super::model::{Key, Step, WriteId, decode};
use super::witness::encoder;
use crate::client_env::FIRST_HOST;
use crate::env::SimEnv;
use crate::members::PEER_PORT;
use crate::net::HostId;
use crate::settings::one_of;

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
    let client = loop {
        match LocalClient::connect(env.clone(), seeds.clone(), 2 * users.timeout()).await {
            Ok(client) => break client,
            Err(error) => users.world.story(|| format!("library: {error}")),
        }
    };
    let shard = |rng: &mut Rng| ShardId(rng.u32(..users.settings.shards));
    let connection = new_connection(users);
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
            call(users, &client, connection, shard(&mut rng), method)
        });
        let calls = join_all(calls);
        let (shard, count) = (shard(&mut rng), rng.usize(1..=4));
        match rng.u8(..4) {
            0 => drop(join(calls, batch(users, &client, shard, count)).await),
            1 => drop(join(calls, produce(users, &client, shard, count, rng.fork())).await),
            _ => drop(calls.await),
        }
    }
    while !call(users, &client, connection, shard(&mut rng), Method::ProposeOnce).await {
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

/// Checks the error returned for the writes `ids`, which were not acknowledged.
fn failed(users: &Users, ids: impl Iterator<Item = WriteId>, error: &ClientError) {
    let mut history = users.history.borrow_mut();
    if error.is_retryable() || *error == ClientError::UpgradeUnfinished {
        ids.for_each(|id| history.refused(id));
    } else if !error.outcome_is_unknown() {
        history.fail("reply", format!("a batch failed: {error}"));
    }
}

async fn batch(users: &Users, client: &LocalClient<SimEnv>, shard: ShardId, count: usize) {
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
    client: &LocalClient<SimEnv>,
    shard: ShardId,
    count: usize,
    mut rng: Rng,
) {
    let connection = Some(new_connection(users));
    let (mut producer, mut ids) =
        (client.producer(shard).max_in_flight(rng.usize(1..=8)), Vec::new());
    for _ in 0..2 * count {
        let (id, _, payload) = append(users, shard, connection);
        ids.push(id);
        // Ignore the result, because `flush` below reports any failure.
        drop(producer.send(payload).await);
        users.world.sleep_until(users.world.now() + users.mix.pause(&mut rng) / 4).await;
    }
    let result = producer.flush().await;
    let (applied, rest) = ids.split_at(producer.acknowledged() as usize);
    applied.iter().for_each(|id| users.history.borrow_mut().acknowledged(*id));
    match result {
        Ok(()) => users.world.count("client.producer"),
        Err(error) => failed(users, rest.iter().copied(), &error.cause),
    }
}

/// Makes one call and checks its result. Returns true if the call succeeded.
async fn call(
    users: &Users,
    client: &LocalClient<SimEnv>,
    connection: u32,
    shard: ShardId,
    method: Method,
) -> bool {
    let history = &users.history;
    let (write, result) = if let Method::Query(key) = method {
        let payload = encoder().read(&Read::Get { key: &users.mix.names.of(shard, key) });
        let call = history.borrow_mut().send(shard, None, None);
        let result = client.query(shard, payload, Consistency::Linearizable).await.map(|reply| {
            history.borrow_mut().read(call, &[Step::Get(key)], &[decode(&reply)], &[]);
        });
        (None, result)
    } else {
        let (id, call, payload) =
            append(users, shard, (method == Method::ProposeOnce).then_some(connection));
        let reply = match method {
            Method::Propose => {
                client.propose(shard, payload).await.map(|committed| committed.reply)
            }
            _ => client.propose_once(shard, payload).await.map(|answer| {
                if answer.is_duplicate {
                    users.world.count("client.duplicate");
                }
                answer.reply.unwrap_or_default()
            }),
        };
        (
            Some(id),
            reply.map(|reply| history.borrow_mut().written(call, id, &[decode(&reply)], &[])),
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
        }
        Err(error) if error.is_retryable() => {
            tally.refused += 1;
            write.into_iter().for_each(|id| history.borrow_mut().refused(id));
        }
        Err(error) => history.borrow_mut().fail("reply", format!("{method:?} failed: {error}")),
    }
    result.is_ok()
}
