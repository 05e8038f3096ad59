//! [`Script`]: a simulated cluster that a test steers step by step.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::{ShardId, Term};
use coracle_engine::core::CoreHandle;

use crate::batches::Batches;
use crate::durable_model::Host;
use crate::plan::{Fault, Plan};
use crate::run::{Driver, Due, Failure, Report};
use crate::settings::Settings;
use crate::world::World;

/// Runs `plan` with batches. Returns the report, and the final members of shard 0.
#[must_use]
pub fn run_for_members(plan: &Plan) -> (Report, String) {
    let mut driver = Driver::new(&World::new(plan.seed), plan, &Batches::make);
    let report = driver.report(plan, false);
    (report, driver.checks.configuration(ShardId(0)).to_string())
}

/// A cluster without random faults. Nodes are counted from 0.
pub struct Script(Driver<Batches>);

impl Script {
    /// Starts all nodes.
    #[must_use]
    pub fn start(settings: Settings) -> Self {
        let plan = Plan { seed: 1, settings, faults: Vec::new() };
        let mut driver = Driver::new(&World::new(plan.seed), &plan, &Batches::make);
        (0..plan.settings.cores.len()).for_each(|at| driver.perform(Due::Restart(at)));
        Self(driver)
    }

    /// Starts all nodes with durable machines.
    #[must_use]
    pub fn start_durable(settings: Settings) -> Self {
        let plan = Plan { seed: 1, settings, faults: Vec::new() };
        let driver = Driver::new(&World::new(plan.seed), &plan, &Batches::make);
        let host = Host::new(&driver.world, &plan.settings, &driver.programs);
        host.calm();
        host.model().lock().logs = None;
        driver.cluster.borrow_mut().host = Some(Rc::new(host));
        (0..driver.nodes()).for_each(|at| driver.restart(at));
        Self(driver)
    }

    /// Holds up the jobs of a node's durable machines for a number of election timeouts.
    pub fn hang(&self, at: usize, timeouts: u32) {
        self.0.hang_machines(at, self.0.settings.election_timeout() * timeouts);
    }

    /// Returns the core of a running node that hosts `shard`.
    #[must_use]
    pub fn handle(&self, at: usize, shard: ShardId) -> Option<CoreHandle> {
        self.0.cluster.borrow().handle_of(at, shard)
    }

    /// Runs for a number of election timeouts, or until an invariant is violated.
    pub fn wait(&mut self, timeouts: u32) -> Result<(), Failure> {
        let end = self.0.world.now() + self.0.settings.election_timeout() * timeouts;
        self.0.advance(end, &|_| false).map(drop)
    }

    /// Runs until the leaders are balanced, and returns how long that took.
    pub fn wait_for_balance(&mut self) -> Result<Duration, Failure> {
        let began = self.0.world.now();
        self.0.leaders_must_spread()?;
        Ok(self.0.world.now() - began)
    }

    /// Injects a fault.
    pub fn inflict(&mut self, fault: Fault) {
        self.0.inflict(fault);
    }

    /// Returns the number of shards that a node leads.
    #[must_use]
    pub fn led_by(&self, at: usize) -> usize {
        let cluster = self.0.cluster.borrow();
        let shards = (0..self.0.settings.shards).map(ShardId);
        shards.filter(|shard| cluster.leader_of(*shard) == Some(at)).count()
    }

    /// Returns the term of each shard, as a running node knows it.
    #[must_use]
    pub fn terms(&self, at: usize) -> Vec<Option<Term>> {
        let term = |shard| Some(self.handle(at, ShardId(shard))?.view().leaders[shard as usize].0);
        (0..self.0.settings.shards).map(term).collect()
    }

    /// Returns true if leadership was withheld from a node because of repeated failures.
    #[must_use]
    pub fn kept_failing(&self, at: usize) -> bool {
        self.0.kept_failing(at)
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        self.0.world.end();
    }
}
