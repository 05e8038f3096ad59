//! Short runs with batches, in which faults split runs of entries in every possible place.
//!
//! `callers` propose batches and single commands and report their outcomes. The state machines
//! (`machine`) report every entry that they apply. `ledger` compares both with the contract of
//! [`Batch`](coracle_engine::Batch) and [`BatchError`](coracle_engine::BatchError). `plan` draws
//! the cluster and its faults.
//!
//! - `prefix`: a prefix of each batch is applied, once and at consecutive indexes.
//! - `outcome`: indexes and replies match the log. The applied count is exact, or a lower bound if
//!   the outcome is unknown.
//! - `order`: batches that one caller sends to one core are applied in the order sent.
//! - `replicas`: all replicas apply the same commands, however they split them into runs.
//!
//! Not covered: the frames of older protocol versions, because all nodes use the newest one.

mod callers;
mod ledger;
mod machine;
mod plan;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};
use coracle_shard::StateMachine;
use fastrand::Rng;
pub use plan::draw;

use self::callers::Callers;
use self::ledger::Ledger;
use self::machine::Digest;
use super::cluster::Cluster;
use super::plan::Plan;
use super::releases::{Program, Rollout};
use super::run::{Report, ScopeClients, run_with_clients};
use super::settings::Settings;
use super::workload::{Ask, Outcome, Request, Then, Workload};
use super::world::World;

/// Name of the counter for batch runs.
pub(super) const RUNS: &str = "batch.runs";

/// Runs a plan, usually one from [`draw`]. If `story` is set, records a readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    let clients = |workload: &Batches, _: &_, cluster: &Rc<RefCell<Cluster>>| {
        let Batches { world, ledger, has_sessions, rollout, .. } = workload;
        world.count(RUNS);
        let mut rng = world.rng_for("upgrade");
        rollout.iter().for_each(|rollout| cluster.borrow().checks.follow(rollout));
        // Replicas repeat the leader's check only once all nodes run this release of Coracle.
        if rng.u8(..4) == 0 && rollout.as_ref().is_none_or(|it| !it.has_mistakes) {
            world.count("batch.late_upgrade");
            let timeouts = rng.u32(3..12);
            cluster.borrow_mut().upgrade_at(plan.settings.election_timeout() * timeouts);
        }
        let callers = Callers::new(world, cluster, &plan.settings, ledger, *has_sessions);
        Some(Box::new(callers) as Box<dyn ScopeClients>)
    };
    let make = |settings: &_, world: &_| Batches {
        rollout: Rollout::of(world, settings),
        ..Batches::make(settings, world)
    };
    run_with_clients(plan, &make, &clients, story)
}

/// Makes the state machines, and reads their state at the end of each phase.
pub(super) struct Batches {
    world: World,
    ledger: Rc<RefCell<Ledger>>,
    /// Whether the kind has sessions, which take their headers off the entries.
    has_sessions: bool,
    rollout: Option<Rc<Rollout>>,
    rng: RefCell<Rng>,
    /// For each client, the shard being read and the number of commands that the shard had applied
    /// when the read began.
    reads: BTreeMap<u32, (ShardId, u64)>,
}

impl Batches {
    pub(super) fn make(settings: &Settings, world: &World) -> Self {
        let mut rng = world.rng_for("batch machines");
        Self {
            world: world.clone(),
            ledger: Rc::new(RefCell::new(Ledger::new(settings.shards))),
            has_sessions: rng.u8(..4) == 0,
            rollout: None,
            rng: RefCell::new(rng),
            reads: BTreeMap::new(),
        }
    }

    fn machine_of(&self, program: Option<Program>) -> Box<dyn StateMachine> {
        Box::new(Digest::new(&self.world, &self.ledger, program, self.rng.borrow_mut().fork()))
    }

    fn read(&mut self, client: u32, shard: ShardId) -> (String, Request) {
        self.reads.insert(client, (shard, self.ledger.borrow().applied(shard)));
        let request = Request { shard, payload: Bytes::new(), write: false, staleness: None };
        (format!("read shard {shard}"), request)
    }
}

impl Workload for Batches {
    fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
        self.machine_of(None)
    }

    fn machine_on(&self, node: NodeId, _: ShardId) -> Box<dyn StateMachine> {
        self.machine_of(self.rollout.as_ref().and_then(|rollout| rollout.program(node)))
    }

    fn has_sessions(&self) -> bool {
        self.has_sessions
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        self.read(ask.client, ShardId(ask.rng.u32(..ask.shards)))
    }

    fn ended(&mut self, client: u32, _: Duration, outcome: Outcome) -> Result<Then, String> {
        if let (Some((shard, least)), Outcome::Replied(reply)) =
            (self.reads.remove(&client), outcome)
        {
            self.ledger.borrow().check_read(shard, least, &reply)?;
        }
        Ok(Then::Done)
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        (number < ask.shards as usize).then(|| self.read(ask.client, ShardId(number as u32)))
    }

    fn verdict(&mut self) -> Result<(), String> {
        self.ledger.borrow_mut().take_wrong().map_or(Ok(()), |(_, message)| Err(message))
    }
}
