//! Tests of proposing batches through a node's handle.

use std::assert_matches;
use std::sync::{Arc, Barrier};

use bytes::{Buf, Bytes, BytesMut};
use coracle::batch::Replies;
use coracle::error::{BatchError, ProposeError};
use coracle::memory::MemoryLimit;
use coracle::{
    App, Apply, ApplyRun, Batch, CommittedBatch, Config, Consistency, Kind, Node, NodeBuilder,
    NodeHandle, ShardId, StateMachine,
};

use crate::embedding::cluster::{Cluster, Fixture};
use crate::embedding::machines::plain_counter;
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(0);

/// Appends each command to a text, and replies with the text.
#[derive(Default)]
struct Text(Vec<u8>);

impl StateMachine for Text {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0.extend_from_slice(entry.payload);
        reply.extend_from_slice(&self.0);
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    fn memory_bytes(&self) -> u64 {
        self.0.len() as u64
    }
}

fn app(kind: Kind) -> App {
    App::new().fixed("text", kind, 1)
}

fn text(config: Config) -> NodeBuilder {
    Node::for_app(config, &app(Kind::bytes(|_| Text::default()).without_sessions()))
}

/// Starts a single node, and waits until it leads.
fn single(build: impl Fn(Config) -> NodeBuilder) -> (Cluster, NodeHandle) {
    let mut cluster = Cluster::new(1, 1);
    cluster.start(0, build);
    let node = cluster.node(0);
    read(&node);
    (cluster, node)
}

/// Reads the text, retrying until the node is the leader.
fn read(node: &NodeHandle) -> Bytes {
    wait::until("a read", SOON, || {
        node.query(SHARD, "", Consistency::Linearizable).wait().map_err(|e| e.to_string())
    })
}

fn propose(
    node: &NodeHandle,
    commands: &[&str],
    replies: Replies,
) -> Result<CommittedBatch, BatchError> {
    let batch = commands.iter().collect::<Batch>().with_replies(replies);
    node.propose_batch(SHARD, batch).wait()
}

#[test]
fn batches_get_consecutive_indexes_and_their_replies_and_survive_a_restart() {
    let (mut cluster, node) = single(text);
    let all = propose(&node, &["a", "", "b"], Replies::All).unwrap();
    assert_eq!(all.replies.iter_shared().collect::<Vec<_>>(), ["a", "a", "ab"]);
    let last = propose(&node, &["c", "d"], Replies::Last).unwrap();
    assert_eq!(last.replies.iter_shared().collect::<Vec<_>>(), ["abcd"]);
    assert_eq!(last.first_index.0, all.first_index.0 + 3);
    let none = propose(&node, &["e", "f"], Replies::None).unwrap();
    assert_eq!((none.count, none.replies.len()), (2, 0));

    assert_eq!(propose(&node, &[], Replies::None), Err(BatchError::Empty));
    let many = propose(&node, &vec!["x"; 100_000], Replies::None);
    assert_matches!(many, Err(BatchError::TooLarge { commands: 100_000, .. }));
    let large = propose(&node, &["x", &"x".repeat(2 << 20)], Replies::None);
    assert_matches!(large, Err(BatchError::CommandTooLarge { position: 1, .. }));

    cluster.start(0, text);
    assert_eq!(read(&cluster.node(0)), "abcdef");
}

#[test]
fn the_memory_limit_refuses_a_whole_batch() {
    let (_cluster, node) = single(|config| text(config).memory_limit(MemoryLimit::new(1000)));
    node.propose(SHARD, vec![0; 1000]).wait().unwrap();
    let refused = propose(&node, &["a", "b"], Replies::None);
    assert_eq!(refused, Err(BatchError::Failed(ProposeError::OutOfMemory)));
    assert_eq!(read(&node).len(), 1000);
}

#[test]
fn overload_refuses_whole_batches() {
    /// Records the first byte of each command. An empty command blocks the core until the test has
    /// waited on the barrier twice.
    struct Gate(Arc<Barrier>, Vec<u8>);

    impl StateMachine for Gate {
        fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
            if entry.payload.is_empty() {
                self.0.wait();
                self.0.wait();
            }
            self.1.extend(entry.payload.first());
        }

        fn query(&self, _: &Bytes, reply: &mut BytesMut) {
            reply.extend_from_slice(&self.1);
        }
    }

    let barrier = Arc::new(Barrier::new(2));
    let gate = barrier.clone();
    let app = app(Kind::bytes(move |_| Gate(gate.clone(), Vec::new())).without_sessions());
    let (_cluster, node) = single(|config| Node::for_app(config, &app));
    let blocking = node.propose(SHARD, "");
    barrier.wait();
    // The core is blocked, so all batches reach the shard together. The 17th batch crosses the
    // shard's limit of 64 MiB of uncommitted entries.
    let batch = |number| std::iter::repeat_n(vec![number; 1_000_000], 4).collect();
    let pending: Vec<_> = (0..18).map(|it| node.propose_batch(SHARD, batch(it))).collect();
    barrier.wait();
    blocking.wait().unwrap();
    let mut accepted = Vec::new();
    for (number, pending) in (0..).zip(pending) {
        match pending.wait() {
            Ok(_) => accepted.extend([number; 4]),
            Err(BatchError::Failed(ProposeError::Overloaded(_))) => {}
            Err(error) => panic!("batch {number}: {error}"),
        }
    }
    assert!((1..18).contains(&(accepted.len() / 4)), "{accepted:?}");
    assert_eq!(read(&node), accepted);
    propose(&node, &["a", "b"], Replies::None).unwrap();
}

#[test]
fn a_follower_refuses_a_batch_and_names_the_leader() {
    let Fixture { client, cluster } = &Fixture::start(3, plain_counter());
    let nodes = cluster.handles();
    wait::until("a follower that knows the leader", SOON, || {
        let leads = |at: &usize| nodes[*at].shard_status(SHARD).wait().is_ok();
        let at = (0..3).find(leads).ok_or("no leader")?;
        let batch = ["a", "b"].into_iter().collect();
        let outcome = nodes[(at + 1) % 3].propose_batch(SHARD, batch).wait();
        let refusal = ProposeError::NotLeader { shard: SHARD, leader: Some(nodes[at].id()) };
        (outcome == Err(BatchError::Failed(refusal))).then_some(()).ok_or(format!("{outcome:?}"))
    });
    assert_eq!(client.propose(SHARD, "").wait().unwrap().reply.get_u64(), 1);
}

#[test]
fn raw_commands_for_a_shard_with_sessions_are_reported_as_rejected() {
    let (_cluster, node) =
        single(|config| Node::for_app(config, &app(Kind::bytes(|_| Text::default()))));
    let outcome = propose(&node, &["a", "b"], Replies::None);
    assert_matches!(outcome, Err(BatchError::Rejected { position: 0, .. }));
    assert_eq!(read(&node), "");
}

#[test]
fn a_panic_in_a_run_names_its_entry() {
    struct Fragile;

    impl StateMachine for Fragile {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

        fn apply_run(&mut self, run: &mut ApplyRun<'_>, _: &mut BytesMut) {
            run.for_each(|(_, command)| assert_ne!(command, b"stone"));
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    let app = app(Kind::bytes(|_| Fragile).without_sessions());
    let (_cluster, node) = single(|config| Node::for_app(config, &app));
    let before = propose(&node, &["a"], Replies::None).unwrap().last_index();
    // The shard may pause after any entry, so add a command after "stone" to keep it from being
    // applied alone.
    let error = propose(&node, &["b", "c", "stone", "d"], Replies::None).unwrap_err();
    assert!(error.cause().is_some_and(ProposeError::outcome_is_unknown), "{error:?}");
    assert!(error.to_string().contains(&format!("entry {} of term", before.0 + 3)), "{error}");
}
