//! Tests of `SessionClient`.

use std::time::Duration;

use bytes::Buf;
use coracle::{Consistency, NodeHandle, SessionClient, SessionError, ShardId};
use futures_executor::block_on;

use crate::embedding::client::SHARD;
use crate::embedding::cluster::Fixture;
use crate::embedding::machines::{counter, plain_counter};

async fn increment<F: Future<Output = ()>>(
    nodes: Vec<NodeHandle>,
    sleep: fn(Duration) -> F,
) -> Result<(), SessionError> {
    let pause = |attempt: u32| sleep(Duration::from_millis(10 * u64::from(attempt.min(50))));
    let client = SessionClient::open(nodes, ShardId(0), 100, pause).await?;
    let answer = client.request(b"increment").await?;
    println!("{:?}, applied by an earlier attempt: {}", answer.reply, answer.is_duplicate);
    client.close().await
}

#[test]
fn a_session_through_handles() {
    let Fixture { client, cluster } = &Fixture::start(1, counter());
    block_on(increment(cluster.handles(), |pause| async move { std::thread::sleep(pause) }))
        .unwrap();
    let mut total = client.query(SHARD, "", Consistency::Linearizable).wait().unwrap();
    assert_eq!(total.get_u64(), 1);
}

#[test]
fn no_request_reaches_a_machine_without_sessions() {
    let Fixture { client, cluster } = &Fixture::start(1, plain_counter());
    let opened = block_on(SessionClient::open(cluster.handles(), SHARD, 1, |_| async {}));
    assert!(opened.err().unwrap().to_string().contains("has no sessions"));
    assert_eq!(client.query(SHARD, "", Consistency::Linearizable).wait().unwrap().get_u64(), 0);
}
