//! Tests a producer and typed calls while leaders are killed. Each node runs in its own process.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::snapshot::{Restore, SnapshotError, SnapshotStream};
use coracle::{
    App, Apply, Call, Client, Consistency, Context, Error, Kind, Machine, Node, Producer, Shard,
    StateMachine, Tables,
};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{child_config, open, quick_elections, run_until_killed};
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

/// The id of a node, the first port of its cluster, and its data directory.
type Place = (u64, u16, PathBuf);

fn node(place: Place) {
    let id = place.0;
    let sequence = Kind::bytes(move |_| Signed(id, Sequence::default()));
    run_node(place, &App::new().fixed("sequence", sequence, 1));
}

fn run_node((id, port, data_dir): Place, app: &App) {
    let mut config = child_config(id, port, data_dir, 1);
    quick_elections(&mut config);
    run_until_killed(Node::for_app(config, app));
}

fn start(nodes: &mut Harness, id: u64) {
    nodes.start_child(id, &(id, nodes.ports.base, nodes.data_dir(id)));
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
    let sequence = open::<Bytes>(client, SHARD).with_consistency(consistency);
    let mut reply = sequence.read("").wait().unwrap();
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
    let mut producer = open::<Bytes>(&client, SHARD).producer().max_in_flight(IN_FLIGHT as usize);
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
        let resent = kill_at - IN_FLIGHT..kill_at + 1;
        let indexes = Vec::from_iter(resent.map(|position| producer.index_of(position).unwrap()));
        assert!(indexes.is_sorted_by(|one, next| one < next), "{indexes:?}");
        start(&mut nodes, leader);
    }
    send(&mut producer, sent..total);
    producer.blocking_flush().unwrap();
    assert_eq!(producer.acknowledged(), total);
    assert_eq!(read(&client, Consistency::Linearizable).1, [total, 0]);
    check_replicas(&nodes, total);
}

const THREADS: u64 = 4;

/// The id of the node that this process runs.
static NODE: AtomicU64 = AtomicU64::new(0);

/// Counts the commands of each thread.
#[derive(Default, Serialize, Deserialize)]
struct Turns([u64; THREADS as usize]);

impl Machine for Turns {
    /// A thread, and the number of its earlier commands.
    type Command = (u64, u64);
    type Query = ();
    /// The command itself. For a query, the id of the node and its count of all commands.
    type Reply = (u64, u64);
    /// The number that was due instead.
    type Error = u64;

    fn apply(
        &mut self,
        _: &mut Context<Self>,
        (thread, number): (u64, u64),
    ) -> Result<(u64, u64), u64> {
        let due = self.0[thread as usize];
        self.0[thread as usize] += 1;
        if number == due { Ok((thread, number)) } else { Err(due) }
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(u64, u64), u64> {
        Ok((NODE.load(Ordering::Relaxed), self.0.iter().sum()))
    }
}

/// The calls of one thread.
#[derive(Default)]
struct Caller {
    thread: u64,
    sent: u64,
    pending: VecDeque<Call<(u64, u64), Error<u64>>>,
}

impl Caller {
    /// Checks the oldest replies until at most `in_flight` calls remain.
    fn settle(&mut self, in_flight: u64) {
        for number in self.sent - self.pending.len() as u64..self.sent.saturating_sub(in_flight) {
            assert_eq!(self.pending.pop_front().unwrap().wait(), Ok((self.thread, number)));
        }
    }
}

/// Runs the callers in parallel until each has made `count` calls. The last ones stay in flight.
fn call_until(turns: &Shard<Turns>, callers: &mut [Caller], count: u64) {
    std::thread::scope(|scope| {
        for caller in callers {
            scope.spawn(move || {
                while caller.sent < count {
                    caller.settle(IN_FLIGHT - 1);
                    caller.pending.push_back(turns.write(&(caller.thread, caller.sent)));
                    caller.sent += 1;
                }
            });
        }
    });
}

/// Waits until each replica has applied exactly `total` commands.
fn check_turns(nodes: &Harness, total: u64) {
    for id in 1..=3 {
        wait::until(&format!("{total} commands on node {id}"), SOON, || {
            let turns = open::<Turns>(&connect(nodes, id), SHARD);
            let found = turns.with_consistency(Consistency::Stale).read(&()).wait();
            if found == Ok((id, total)) { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }
}

/// `CORACLE_COMMANDS` sets the number of calls. The default is enough for two kills, and 20,480 are
/// enough for all five.
#[test]
fn typed_calls_of_several_threads_are_applied_once_and_in_order_although_leaders_are_killed() {
    child::main(|place: Place| {
        NODE.store(place.0, Ordering::Relaxed);
        run_node(place, &App::new().fixed("turns", Kind::of::<Turns>(), 1));
    });
    let each = wait::from_env("CORACLE_COMMANDS", 8192) / THREADS;
    let kills = KILLS.min(each / (2 * IN_FLIGHT));
    assert!(kills > 0, "too few commands to fill the windows before and after a kill");
    let mut nodes = Harness::new();
    (1..=3).for_each(|id| start(&mut nodes, id));
    let turns = open::<Turns>(&connect(&nodes, 1), SHARD);
    let mut callers: Vec<_> =
        (0..THREADS).map(|thread| Caller { thread, ..Caller::default() }).collect();
    // A node that missed the bootstrap votes only after it has caught up.
    call_until(&turns, &mut callers, 1);
    check_turns(&nodes, THREADS);

    for kill_at in (0..kills).map(|kill| (2 * kill + 1) * each / (2 * kills)) {
        call_until(&turns, &mut callers, kill_at - IN_FLIGHT);
        let (leader, _) = turns.read(&()).wait().unwrap();
        call_until(&turns, &mut callers, kill_at);
        nodes.kill(leader);
        // The surviving nodes must answer all calls that were in flight.
        call_until(&turns, &mut callers, kill_at + IN_FLIGHT);
        start(&mut nodes, leader);
    }
    call_until(&turns, &mut callers, each);
    callers.iter_mut().for_each(|caller| caller.settle(0));
    check_turns(&nodes, each * THREADS);
}

/// Counts its commands, and ends its process at the command `true`.
#[derive(Default, Serialize, Deserialize)]
struct Fatal(u64);

impl Machine for Fatal {
    type Command = bool;
    type Query = ();
    type Reply = u64;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, is_fatal: bool) -> Result<u64, ()> {
        self.0 += 1;
        if is_fatal {
            std::process::exit(1);
        }
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
        Ok(self.0)
    }
}

#[test]
fn a_command_that_ends_its_leaders_is_given_up_and_leaves_no_trace() {
    child::main(|place: Place| run_node(place, &App::new().fixed("fatal", Kind::of::<Fatal>(), 1)));
    let mut nodes = Harness::new();
    for id in 1..=3 {
        start(&mut nodes, id);
    }
    let shard = open::<Fatal>(&connect(&nodes, 1), SHARD);
    assert_eq!(shard.write(&false).wait(), Ok(1));
    // A node that has missed the bootstrap votes only after it has caught up.
    wait::until("three replicas", SOON, || match shard.verify().wait() {
        Ok(found) if found.equal.len() == 3 => Ok(()),
        other => Err(format!("{other:?}")),
    });

    let mut running = [1, 2, 3].map(|id| (id, nodes.take(id)));
    let mut finish = |mut call| {
        wait::until("the end of the call", 3 * SOON, || {
            for (id, node) in &mut running {
                if !node.is_running() {
                    start(&mut nodes, *id);
                    *node = nodes.take(*id);
                }
            }
            FutureExt::now_or_never(&mut call).ok_or_else(|| "it is still retried".to_owned())
        })
    };
    let result = finish(shard.write(&true));
    let Err(Error::Unknown(cause)) = result else { panic!("{result:?}") };
    assert!(cause.to_string().contains("not sent again"), "{cause}");
    assert_eq!(finish(shard.read(&())), Ok(1));
    assert_eq!(finish(shard.write(&false)), Ok(2));
}
