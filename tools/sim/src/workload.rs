//! The user-supplied part of a simulation: the requests that clients send, and the checks on their
//! replies.
//!
//! A [`Workload`] provides the state machine of each shard, generates operations and receives their
//! outcomes. It records the history and checks it. The simulator does the rest: it finds the
//! leader, retries requests that were definitely not executed, and reports requests that may have
//! been executed as unknown.
//!
//! A minimal useful workload, with one counter per shard:
//!
//! ```
//! use std::collections::BTreeMap;
//! use std::time::Duration;
//!
//! use bytes::{BufMut, Bytes, BytesMut};
//! use coracle::{Apply, ShardId, StateMachine};
//! use coracle_sim::{Ask, Campaign, Outcome, Request, Then, Workload};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) {
//!         self.0 += 1;
//!         reply.put_u64(self.0);
//!     }
//!     fn query(&self, _: &Bytes, reply: &mut BytesMut) {
//!         reply.put_u64(self.0);
//!     }
//! }
//!
//! #[derive(Default)]
//! struct Increments {
//!     /// The shard and minimum expected count of each pending request, by client.
//!     asked: BTreeMap<u32, (ShardId, u64)>,
//!     /// The highest count in any reply, by shard.
//!     told: BTreeMap<ShardId, u64>,
//! }
//!
//! impl Increments {
//!     fn request(&mut self, client: u32, shard: ShardId, write: bool) -> Request {
//!         let told = self.told.get(&shard).copied().unwrap_or(0);
//!         // A read sees all counts returned before it began, and a write exceeds them.
//!         self.asked.insert(client, (shard, told + u64::from(write)));
//!         Request { shard, payload: Bytes::new(), write, staleness: None }
//!     }
//! }
//!
//! impl Workload for Increments {
//!     fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
//!         Box::new(Counter::default())
//!     }
//!     fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
//!         let shard = ShardId(ask.rng.u32(..ask.shards));
//!         let write = ask.rng.bool();
//!         let words = format!("{} counter {shard}", if write { "increment" } else { "read" });
//!         (words, self.request(ask.client, shard, write))
//!     }
//!     fn ended(&mut self, client: u32, _: Duration, outcome: Outcome) -> Result<Then, String> {
//!         if let (Outcome::Replied(reply), Some((shard, least))) = (outcome, self.asked.remove(&client)) {
//!             let count = reply[..].try_into().map_or(0, u64::from_be_bytes);
//!             if count < least {
//!                 return Err(format!("the counter of shard {shard} was {count}, not {least} or more"));
//!             }
//!             let told = self.told.entry(shard).or_default();
//!             *told = (*told).max(count);
//!         }
//!         Ok(Then::Done)
//!     }
//!     fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
//!         let shard = ShardId(number as u32);
//!         (shard.0 < ask.shards)
//!             .then(|| (format!("read counter {shard}"), self.request(ask.client, shard, false)))
//!     }
//!     fn verdict(&mut self) -> Result<(), String> {
//!         Ok(()) // every reply was checked on arrival
//!     }
//! }
//!
//! let campaign = Campaign::of(20);
//! # let is_small = |it: coracle_sim::Settings| (it.nodes, it.shards, it.clients) == (3, 1, 1);
//! # let first_seed = (1..).find(|seed| is_small(coracle_sim::Plan::draw(*seed).settings)).unwrap();
//! # let campaign = Campaign { first_seed, seeds: Some(1), ..campaign };
//! match campaign.check(|_settings, _world| Increments::default()) {
//!     Ok(total) => println!("{total}"),
//!     Err(found) => panic!("{found}"),
//! }
//! ```
//!
//! `tools/examples/own_state_machine.rs` instead runs a whole application, with two bugs to find.
//!
//! # Requirements
//! - **Same seed, same run.** Take all randomness from [`Ask::rng`] and all time from the
//!   arguments. Do not iterate over hash maps, read files or start threads. A run that differs when
//!   repeated is reported as a violation of `determinism`.
//! - **[`Outcome::Unknown`] is not a failure.** The request may have been executed, may be executed
//!   later, or may never be. A checker that treats it as "not executed" reports false bugs. To
//!   retry safely, the state machine must recognise the request by an ID.
//! - **Allow for concurrency.** Clients run concurrently. A request that is sent before another one
//!   is answered may see the state before or after that request.

use std::time::Duration;

use bytes::Bytes;
use coracle::Kind;
use coracle_base::{NodeId, ShardId};
use coracle_shard::StateMachine;
use fastrand::Rng;

/// The context in which a client starts an operation.
pub struct Ask<'a> {
    /// The client's number, from 0.
    pub client: u32,
    /// Number of shards in the cluster.
    pub shards: u32,
    /// Simulated time since the start of the run.
    pub now: Duration,
    /// Wall clock of the node that the client talks to, in milliseconds since 1970. It may jump.
    pub unix_ms: u64,
    /// This client's random number generator.
    pub rng: &'a mut Rng,
}

/// A request to one shard.
#[derive(Clone, Debug)]
pub struct Request {
    /// The shard.
    pub shard: ShardId,
    /// The input for the state machine.
    pub payload: Bytes,
    /// Whether the request goes through the log (`apply`) or only reads (`query`).
    pub write: bool,
    /// Maximum staleness of a read that any replica may answer, measured by that node's clock. Such
    /// a read is sent once, to one node. `None` makes the read linearizable.
    pub staleness: Option<Duration>,
}

impl Request {
    /// Creates a request that goes through the log.
    pub(crate) fn write(shard: ShardId, payload: Bytes) -> Self {
        Self { shard, payload, write: true, staleness: None }
    }
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request succeeded with this reply.
    Replied(Bytes),
    /// The request was definitely not executed.
    Refused,
    /// The request may have been executed, or may be executed later.
    Unknown,
}

/// A client's next step after a reply.
#[derive(Clone, Debug)]
pub enum Then {
    /// The operation is complete.
    Done,
    /// The operation continues with another request.
    Ask(Request),
}

/// Generates client operations and checks their results. See the [module](self) documentation.
pub trait Workload: 'static {
    /// Creates an empty state machine for a shard.
    fn machine(&self, shard: ShardId) -> Box<dyn StateMachine>;

    /// Like [`Workload::machine`], for the built-in workloads whose nodes run different programs.
    fn machine_on(&self, _node: NodeId, shard: ShardId) -> Box<dyn StateMachine> {
        self.machine(shard)
    }

    /// Returns a kind in memory that makes the state machines, in place of [`Workload::machine`]. It is
    /// called whenever a replica starts.
    fn kind(&self) -> Option<Kind> {
        None
    }

    /// Returns true if the kind has sessions. Each write is then a [session
    /// entry](coracle_shard::machine::layers::session::Entry); see [`sessions`](crate::sessions).
    fn has_sessions(&self) -> bool {
        false
    }

    /// Wraps a new state machine, in order to observe its calls.
    fn observe(&self, machine: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
        machine
    }

    /// Returns a description of a client's next operation for the event log, and the operation's
    /// first request.
    fn next(&mut self, ask: Ask<'_>) -> (String, Request);

    /// Handles the outcome of a client's request. Each client has one request outstanding at a
    /// time.
    ///
    /// # Errors
    /// Returns a description of the problem if the reply is wrong.
    fn ended(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String>;

    /// Returns true if an entry is read-only. It may then be [read in
    /// order](coracle_engine::core::CoreHandle::read_in_order_here).
    fn changes_nothing(&self, _payload: &Bytes) -> bool {
        false
    }

    /// Returns read `number` of a series that covers the whole state, or `None` after the last one.
    /// The reads run sequentially after all faults have ended. Each outcome is passed to
    /// [`Workload::ended`] as an operation of client `ask.client`.
    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)>;

    /// Returns request `number` of a series that eventually frees space in every shard. A full disk
    /// accepts these requests because [`StateMachine::frees_space`] returns true for them. Outcomes
    /// are reported as for [`Workload::final_read`]. Returns `None` after the last request, or if
    /// the workload has none.
    fn free_space(&mut self, _number: usize, _ask: Ask<'_>) -> Option<(String, Request)> {
        None
    }

    /// Returns true if a full disk must accept this write.
    fn frees_space(&self, shard: ShardId, payload: &Bytes) -> bool {
        self.machine(shard).frees_space(payload)
    }

    /// Returns true once the state machines have finished all work that their hooks initiate. The
    /// simulator waits for this at the end of a run, after all faults have ended.
    fn is_done(&self) -> bool {
        true
    }

    /// Checks the whole history, including the final reads.
    ///
    /// # Errors
    /// Returns a description of the violation.
    fn verdict(&mut self) -> Result<(), String>;
}
