//! A program that uses the client library: proposals, proposals in sessions and queries, several at a time.

use std::time::Duration;

use coracle::server::kv::op::{Read, Write};
use coracle::{ClientError, Consistency, LocalClient};
use coracle_engine::ShardId;
use fastrand::Rng;
use futures_util::future::join_all;

use super::model::{Key, Step, decode};
use super::witness::encoder;
use super::{FIRST_HOST, Users};
use crate::sim::env::SimEnv;
use crate::sim::members::PEER_PORT;
use crate::sim::net::HostId;
use crate::sim::settings::one_of;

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
    for _ in 0..rounds {
        if !users.next_round(&mut rng, end).await {
            break;
        }
        if rng.u8(..4) == 0 {
            // The faults of the plan only break connections between nodes.
            let (net, node) = (users.net.clone(), rng.u32(1..=users.settings.nodes) as u16);
            let reset = move || net.reset(HostId(FIRST_HOST), HostId(node));
            users.world.call_in(users.mix.pause(&mut rng) / 2, reset);
        }
        let calls = (0..rng.u32(1..=3)).map(|_| {
            let query = Method::Query(one_of(&mut rng, &Key::ALL));
            let method = one_of(&mut rng, &[Method::Propose, Method::ProposeOnce, query]);
            call(users, &client, shard(&mut rng), method)
        });
        join_all(calls).await;
    }
    while !call(users, &client, shard(&mut rng), Method::ProposeOnce).await {
        users.next_round(&mut rng, end).await;
    }
}

/// Makes one call and checks its result. Returns whether it has succeeded.
async fn call(users: &Users, client: &LocalClient<SimEnv>, shard: ShardId, method: Method) -> bool {
    let history = &users.history;
    let (write, result) = if let Method::Query(key) = method {
        let payload = encoder().read(&Read::Get { key: &users.mix.names.of(shard, key) });
        let call = history.borrow_mut().send(shard, None, None);
        let result = client.query(shard, payload, Consistency::Linearizable).await.map(|reply| {
            history.borrow_mut().read(call, &[Step::Get(key)], &[decode(&reply)], &[]);
        });
        (None, result)
    } else {
        // An append shows if it is applied twice.
        let id = history
            .borrow_mut()
            .new_write(shard, |id| vec![Step::Append(Key::Library, id.value(0))]);
        let key = &users.mix.names.of(shard, Key::Library);
        let payload = encoder().write(&Write::Append { key, value: &id.value(0) });
        let call = history.borrow_mut().send(shard, None, Some(id));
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
