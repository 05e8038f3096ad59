//! Runs a cluster of durable state machines, and directs some disk faults at their files.

use std::rc::Rc;
use std::time::Duration;

use coracle_base::NodeId;

use super::{Driver, Failure, Report, ScopeClients, new_world};
use crate::durable_model::Host;
use crate::net::Net;
use crate::plan::{Damage, Fault, Plan, Tampering, Who};
use crate::program::Programs;
use crate::workload::Workload;
use crate::world::World;

/// The fraction of suitable faults that affect the machines instead of the log and the snapshots.
const SHARE: f64 = 0.75;

/// Runs the cluster of a plan with the machines and the workload that `make` creates, and with
/// the further clients that `clients` creates.
pub(crate) fn run_on_host<W: Workload>(
    plan: &Plan,
    story: bool,
    make: impl FnOnce(&World, &Programs) -> (Host, W),
    clients: impl FnOnce(&Host, &Net) -> Option<Box<dyn ScopeClients>>,
) -> Report {
    let (world, programs) = (new_world(plan, story), Programs::default());
    let (host, workload) = make(&world, &programs);
    let mut driver = Driver::with(&world, plan, workload, programs);
    host.rollout.iter().for_each(|rollout| driver.checks.follow(rollout));
    driver.users = clients(&host, &driver.net);
    driver.cluster.borrow_mut().host = Some(Rc::new(host));
    driver.report(plan, story)
}

impl<W: Workload> Driver<W> {
    pub(super) fn host(&self) -> Option<Rc<Host>> {
        self.cluster.borrow().host.clone()
    }

    /// Injects a fault into a node's durable machines. Returns false if it is left to the caller.
    pub(super) fn inflict_on_machines(&mut self, fault: Fault) -> bool {
        let Some(host) = self.host() else { return false };
        let (who, damages) = match fault {
            Fault::PowerCut { who, mid_write: true, .. } | Fault::DiskError { who, .. } => {
                (who, false)
            }
            Fault::Tamper { who, .. } | Fault::Damage { who, what: Damage::Rot } => (who, true),
            _ => return false,
        };
        let Some(at) = self.victim(who) else { return false };
        if self.rng.f64() >= SHARE || damages && !self.may_damage(at) {
            return false;
        }
        let node = NodeId(at as u64 + 1);
        match fault {
            Fault::PowerCut { down_ms, .. } => {
                host.cut_after_step(node, Duration::from_millis(down_ms));
            }
            Fault::Tamper { what, down_ms, .. } => {
                self.crash(Who::Node(at as u32), true, Duration::from_millis(down_ms));
                host.tamper(node, what == Tampering::Missing);
            }
            _ => host.fail(node, damages),
        }
        // The log is intact, so the node is not excused: it must keep its promises, and recover.
        if damages {
            self.checks.disk_error(node);
        } else if matches!(fault, Fault::DiskError { .. }) {
            self.checks.flawed(node);
        }
        true
    }

    /// Reports what the machines found, and performs the power cuts that waited for their steps.
    pub(super) fn look_at_machines(&mut self) -> Result<(), Failure> {
        let Some(host) = self.host() else { return Ok(()) };
        if let Some((invariant, message)) = host.take_wrong() {
            return Err(self.failure(invariant, message));
        }
        if let Some((node, down)) = host.take_cut() {
            self.world.count("durable.cut_after_step");
            self.crash(Who::Node(node.0 as u32 - 1), true, down);
        }
        Ok(())
    }

    pub(super) fn calm_machines(&self) {
        self.host().inspect(|host| host.calm());
    }
}
