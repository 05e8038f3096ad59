//! Tests of the writes of a `Client` that need no handle.

use bytes::Buf;
use coracle::testing::MemoryCluster;
use coracle::{App, ShardId};

use crate::embedding::client::{SHARD, forgetful_log};
use crate::embedding::machines::{counter, plain_counter};

#[test]
fn each_way_to_write_reaches_the_machine() {
    let app = App::new().fixed("counter", counter(), 1).fixed("plain", plain_counter(), 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let client = cluster.client();
    let calls = client.propose_many(ShardId(1), ["a", "b", "c"]);
    assert!(calls.into_iter().map(|call| call.wait().unwrap().reply.get_u64()).eq(1..=3));

    let mut producer = client.producer(SHARD);
    producer.blocking_send("a").unwrap();
    producer.blocking_flush().unwrap();
    let answer = client.propose_once(SHARD, "b").wait().unwrap();
    assert_eq!((answer.is_duplicate, answer.reply.unwrap().get_u64()), (false, 2));
}

#[test]
fn an_answer_tells_that_an_earlier_attempt_was_applied() {
    let client = forgetful_log();
    assert!(client.propose_once(SHARD, "x").wait().unwrap().is_duplicate);
}
