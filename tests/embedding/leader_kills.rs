//! Tests a producer while leaders are killed. Each node runs in its own process.

use std::ops::Range;
use std::path::PathBuf;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::{
    Apply, Client, Consistency, LocalClusterConfig, Node, Producer, Restore, Sessions,
    SnapshotError, SnapshotStream, StateMachine,
};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::quick_elections;
use crate::embedding::producer::Sequence;
use crate::support::child;
use crate::support::harness::Harness;
use crate::support::wait::{self, SOON};

const KILLS: u64 = 5;
const IN_FLIGHT: u64 = 512;

/// A [`Sequence`] whose answers start with the id of its node.
struct Signed(u64, Sequence);

impl StateMachine for Signed {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.1.apply(entry, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        reply.put_u64(self.0);
        self.1.query(request, reply);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.1.snapshot()
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.1.restore(part)
    }
}

fn node((id, port, data_dir): (u64, u16, PathBuf)) {
    let cluster = LocalClusterConfig { nodes: 3, cores: 1, shards: 1, port, data_dir };
    let mut config = cluster.nodes().remove(id as usize - 1);
    config.segment_mib = 16;
    quick_elections(&mut config);
    let machine = move |_| Box::new(Sessions::new(Signed(id, Sequence::default()))) as _;
    let _node = Node::builder(config, machine).start().unwrap();
    loop {
        std::thread::park();
    }
}

fn start(nodes: &mut Harness, id: u64) {
    nodes.start_child(id, &(id, nodes.ports.base, nodes.path("")));
}

/// Connects a client whose stale reads go to node `id` first.
fn connect(nodes: &Harness, id: u64) -> Client {
    Client::builder([nodes.peer_address(id)]).timeout(2 * SOON).connect().wait().unwrap()
}

/// Waits until each replica has applied `total` commands, and checks that none was out of order.
fn check_replicas(nodes: &Harness, total: u64) {
    for id in 1..=3 {
        let counts = wait::until(&format!("{total} commands on node {id}"), SOON, || {
            match read(&connect(nodes, id), Consistency::Stale) {
                (node, counts) if node == id && counts[0] >= total => Ok(counts),
                other => Err(format!("{other:?}")),
            }
        });
        assert_eq!(counts, [total, 0], "applied and misplaced commands on node {id}");
    }
}

/// Returns the id of the node that answered, and its counts of all and of out-of-order commands.
fn read(client: &Client, consistency: Consistency) -> (u64, [u64; 2]) {
    let mut reply = client.query(SHARD, "", consistency).wait().unwrap();
    (reply.get_u64(), [reply.get_u64(), reply.get_u64()])
}

fn send(producer: &mut Producer, numbers: Range<u64>) {
    numbers.for_each(|number| producer.blocking_send(number.to_le_bytes()).unwrap());
}

/// `CORACLE_COMMANDS` sets the number of commands.
#[test]
fn commands_are_applied_once_and_in_order_although_five_leaders_are_killed() {
    child::main(node);
    let total = wait::from_env("CORACLE_COMMANDS", 15_000);
    let round = total / (KILLS + 1);
    assert!(round >= 4 * IN_FLIGHT, "too few commands to fill the window between the kills");
    let mut nodes = Harness::new();
    (1..=3).for_each(|id| start(&mut nodes, id));
    let client = connect(&nodes, 1);
    let mut producer = client.producer(SHARD).max_in_flight(IN_FLIGHT as usize);
    // Wait for all replicas, because a node that missed the bootstrap votes only after it has
    // caught up.
    send(&mut producer, 0..1);
    check_replicas(&nodes, 1);

    let mut sent = 1;
    for kill_at in (1..=KILLS).map(|kill| kill * round) {
        send(&mut producer, sent..kill_at - IN_FLIGHT);
        let (leader, _) = read(&client, Consistency::Linearizable);
        send(&mut producer, kill_at - IN_FLIGHT..kill_at);
        // Make sure that a command is in flight at the kill. On a busy machine, all may be
        // acknowledged already.
        sent = kill_at;
        while producer.acknowledged() == sent {
            send(&mut producer, sent..sent + 1);
            sent += 1;
        }
        nodes.kill(leader);
        println!("killed node {leader}, {} commands in flight", sent - producer.acknowledged());
        // Send more than the in-flight limit, so that the surviving nodes must commit some
        // commands.
        send(&mut producer, sent..kill_at + 2 * IN_FLIGHT);
        sent = kill_at + 2 * IN_FLIGHT;
        start(&mut nodes, leader);
    }
    send(&mut producer, sent..total);
    producer.blocking_flush().unwrap();
    assert_eq!(producer.acknowledged(), total);
    assert_eq!(read(&client, Consistency::Linearizable).1, [total, 0]);
    check_replicas(&nodes, total);
}
