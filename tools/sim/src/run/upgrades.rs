//! The operator of a run with several [releases](crate::releases), who inspects the nodes, finishes
//! the upgrade, and then rolls most nodes back by mistake.

use std::rc::Rc;

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{Consistency, MachineIssue, RemoteCore};

use super::{Driver, Failure, Workload, list};
use crate::cluster::CLIENTS;
use crate::releases::{Program, Rollout};
use crate::world::World;

impl<W: Workload> Driver<W> {
    /// Starts to inspect random replicas, for the rest of the run.
    pub(super) fn start_inspections(&self) {
        let Some(rollout) = self.checks.rollout() else { return };
        let (world, cluster) = (self.world.clone(), self.cluster.clone());
        let (mut rng, settings) = (world.rng_for("inspections"), self.settings.clone());
        self.world.spawn(CLIENTS, async move {
            loop {
                world.sleep(settings.election_timeout().mul_f64(rng.f64())).await;
                let Some(place) = rollout.draw_replica(&mut rng) else { continue };
                let at = cluster.borrow().place(place.0);
                let Some(core) = cluster.borrow().core_of(at, place.1) else { continue };
                world.spawn(CLIENTS, inspect(world.clone(), rollout.clone(), core.clone(), place));
                // Comparisons append entries, so they end with the faults.
                if world.now().as_millis() < settings.chaos_ms.into() && rng.bool() {
                    let verified = core.verify(place.1, settings.election_timeout());
                    let (own_world, rollout) = (world.clone(), rollout.clone());
                    world.spawn(CLIENTS, async move {
                        match verified.await {
                            Ok(found) if !found.odd.is_empty() => {
                                rollout.fail(place, "false_alarm", &format!("{found:?}"));
                            }
                            Ok(found) if found.equal.len() > 1 => {
                                own_world.count("release.verified")
                            }
                            _ => {}
                        }
                    });
                }
            }
        });
    }

    /// Reports what the checks of releases found, injects the requested faults, and upgrades a node
    /// that waits for it.
    pub(super) fn poll_rollout(&mut self) -> Result<(), Failure> {
        let Some(rollout) = self.checks.rollout() else { return Ok(()) };
        if let Some((invariant, message)) = rollout.take_wrong() {
            return Err(self.failure(invariant, message));
        }
        rollout.take_requested().into_iter().for_each(|fault| self.inflict(fault));
        if let Some(node) = rollout.awaits_upgrade() {
            self.power_cycle(&[node.0 as usize - 1]);
        }
        Ok(())
    }

    /// Upgrades the remaining nodes, and checks that the shards switch. Then checks that they serve
    /// while most of their replicas are suspended.
    pub(super) fn finish_upgrade(&mut self) -> Result<(), Failure> {
        let Some(rollout) = self.checks.rollout() else { return Ok(()) };
        self.upgrade_all(&rollout)?;
        let Some(old) = self.all_but_a_voter_of_each_shard() else { return Ok(()) };
        self.world.story(|| format!("these nodes are rolled back: {}", list(&old)));
        rollout.install(Program(self.rng.u32(1..Program::NEWEST.0)));
        self.power_cycle(&old);
        self.work_must_get_done(7000)?;
        let mut serving = self.sound();
        serving.retain(|at| {
            self.shards().any(|it| rollout.suspended_since((node(*at), it)).is_none())
        });
        if !self.is_quorum(&serving) {
            self.world.count("release.suspended_in_quorum");
        }
        self.upgrade_all(&rollout)
    }

    fn upgrade_all(&mut self, rollout: &Rollout) -> Result<(), Failure> {
        self.world.story(|| "all nodes are upgraded".to_owned());
        rollout.install(Program::NEWEST);
        let mut old = self.sound();
        let sound: Vec<NodeId> = old.iter().copied().map(node).collect();
        old.retain(|at| rollout.program(node(*at)) < Some(Program::NEWEST));
        self.power_cycle(&old);
        let has_switched = |driver: &Self| {
            // A lost node or quorum keeps the barrier closed, unless it has opened before.
            let is_final =
                |node: &NodeId| driver.shards().any(|it| rollout.has_switched((*node, it)));
            let is_whole = sound.len() == driver.nodes()
                && !driver.cluster.borrow().created_shards.has_excused();
            if !is_whole && !sound.iter().any(is_final) {
                return true;
            }
            driver.shards().all(|shard| {
                let members = driver.checks.configuration(shard).members();
                // A member that is lost prevents the switch.
                members.iter().any(|node| !sound.contains(&node))
                    || members.iter().all(|node| rollout.has_switched((node, shard)))
            })
        };
        if !self.advance(self.world.now() + self.time_limit(), &has_switched)? {
            let state = self.checks.describe();
            let message = format!("all members are upgraded, but do not switch: {state}");
            return Err(self.failure("switch", message));
        }
        self.replicas_must_converge()
    }

    /// Returns the sound nodes without one for each shard that is certain to remain a voter.
    fn all_but_a_voter_of_each_shard(&mut self) -> Option<Vec<usize>> {
        let mut sound = self.sound();
        self.rng.shuffle(&mut sound);
        let mut others = sound.clone();
        for shard in self.shards() {
            let possible = self.operators.possible(shard, None)?;
            let kept = sound.iter().find(|at| possible.iter().all(|it| it.is_voter(node(**at))))?;
            others.retain(|at| at != kept);
        }
        Some(others)
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<W> {
        (0..self.settings.shards).map(ShardId)
    }
}

/// Checks that a suspended replica answers no read, and that its core raises no alarm.
async fn inspect(world: World, rollout: Rc<Rollout>, core: RemoteCore, place: (NodeId, ShardId)) {
    if let Some(since) = rollout.suspended_since(place) {
        if core.query(place.1, Bytes::new(), Consistency::Stale).await.is_err() {
            world.count("release.suspended_read_refused");
        } else if rollout.suspended_since(place) == Some(since) {
            rollout.fail(place, "suspended", "a suspended replica answers a read");
        }
    }
    for issue in core.metrics(false).await.into_iter().flat_map(|it| it.machine_issues) {
        if matches!(issue, MachineIssue::Diverged { .. } | MachineIssue::Skipped { .. }) {
            rollout.fail(place, "false_alarm", &format!("{issue:?}"));
        }
    }
}

fn node(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}
