//! [`Operator`]: rolls out the releases, moves replicas, and aims faults at shards that take steps.
//!
//! It reacts to the cluster, so its actions follow from the seed and are not listed in the plan.
//! They end with the other faults.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use fastrand::Rng;
use futures_util::future::{join4, select};

use super::customers::Customers;
use super::plan::{STAGE_TIME, Stage, stages};
use crate::cluster::{CLIENTS, Cluster, Health};
use crate::plan::{Damage, Fault, Tampering, Who};
use crate::releases::{Program, Release, Rollout};
use crate::settings::{log_uniform, one_of};
use crate::tenants::Tenants;

pub(super) struct Operator {
    tenants: Rc<Tenants>,
    cluster: Rc<RefCell<Cluster>>,
    rollout: Rc<Rollout>,
    customers: Rc<Customers>,
    /// The shard to move next.
    moving: Cell<Option<ShardId>>,
}

impl Operator {
    pub(super) fn start(
        tenants: &Rc<Tenants>,
        cluster: &Rc<RefCell<Cluster>>,
        rollout: Rc<Rollout>,
        customers: Rc<Customers>,
    ) {
        let (world, end) = (&tenants.world, Duration::from_millis(tenants.settings.chaos_ms));
        let (tenants, cluster, end) = (tenants.clone(), cluster.clone(), world.sleep_until(end));
        let it = Self { tenants, cluster, rollout, customers, moving: Cell::default() };
        world.spawn(CLIENTS, async move {
            let work = join4(it.release(), it.disturb(), it.move_replicas(), it.replace_disks());
            select(pin!(end), pin!(work)).await;
        });
    }

    async fn release(&self) {
        let Tenants { world, settings, .. } = &*self.tenants;
        let rng = &mut world.rng_for("operator");
        let odd = loop {
            match self.customers.odd_shard() {
                Some(shard) => break shard,
                None => self.pause(0.5).await,
            }
        };
        for &stage in stages(world.seed()) {
            world.story(|| format!("the operator begins {stage:?}"));
            let (version, fails_for) = match stage {
                Stage::Release(version) | Stage::Canary(version) => (version, None),
                Stage::Faulty | Stage::Exclude => (2, Some(odd)),
            };
            let release = Release { program: Program(version), fails_for };
            let mut nodes = self.shuffled_nodes(rng);
            let spared = nodes.pop_if(|_| matches!(stage, Stage::Canary(_)));
            self.rollout.offer(release, spared);
            let (customers, timeout) = (self.customers.clone(), settings.election_timeout());
            if rng.u8(..3) > 0 {
                world.call_in(timeout.mul_f64(6.0 * rng.f64()), move || customers.open_branch());
            }
            // The next release may arrive while shards still work on this one.
            let (mut rounds, end) = (rng.u32(3..10), world.now() + timeout * STAGE_TIME * 3 / 2);
            while rounds > 0 && world.now() < end {
                if let Some(node) = nodes.iter().find(|it| self.rollout.release_on(**it) != release)
                {
                    self.restart(*node, rng).await;
                    continue;
                }
                if stage == Stage::Exclude {
                    self.exclude(odd, version);
                }
                rounds -= 1;
                self.pause(1.0).await;
            }
        }
    }

    async fn restart(&self, node: NodeId, rng: &mut Rng) {
        let who = who(node);
        let down_ms = log_uniform(rng, 1, self.tenants.settings.election_timeout_ms / 2);
        let cut = Fault::PowerCut { who, down_ms, mid_write: false };
        self.rollout.request(one_of(rng, &[Fault::Crash { who, down_ms }, cut]));
        self.pause(0.6 + rng.f64()).await;
    }

    /// Asks all running nodes, without waiting for their answers.
    fn exclude(&self, shard: ShardId, version: u32) {
        self.rollout.note_exclusion();
        let cluster = self.cluster.borrow();
        for core in (0..cluster.len()).filter_map(|at| cluster.core_of(at, shard)) {
            let stored = core.exclude_from_upgrade(vec![shard], Some(version));
            self.tenants.world.spawn(CLIENTS, async move { drop(stored.await) });
        }
    }

    /// Injects faults while a shard is between two steps.
    async fn disturb(&self) {
        let Tenants { world, settings, .. } = &*self.tenants;
        let (rng, timeout) = (&mut world.rng_for("disturbances"), settings.election_timeout_ms);
        loop {
            self.pause(0.3 * rng.f64()).await;
            let Some((leader, shard)) = self.rollout.busy_leader() else { continue };
            if rng.u8(..3) == 0 {
                self.moving.set(Some(shard));
            }
            let any = self.shuffled_nodes(rng)[0];
            let node = one_of(rng, &[leader, any]);
            let handle = self.cluster.borrow().handle_of(place(leader), shard);
            if let Some(handle) = handle.filter(|_| rng.bool()) {
                select(pin!(handle.snapshot(shard)), pin!(self.pause(0.5))).await;
            }
            let (who, down_ms) = (who(node), log_uniform(rng, 1, 2 * timeout));
            let damage = [Damage::Rot, Damage::Unreadable, Damage::Stale, Damage::LostWrite];
            self.rollout.request(match rng.u8(..12) {
                0 | 1 => Fault::Crash { who, down_ms },
                2 | 3 => Fault::PowerCut { who, down_ms, mid_write: true },
                4 => Fault::PowerCutAll { down_ms },
                5 => Fault::Isolate { who, inbound: true, outbound: rng.bool(), ms: 3 * timeout },
                6 => Fault::Transfer { who, shard: shard.0, to: None },
                7 => Fault::Wipe { who, down_ms },
                8 => Fault::Tamper { who, what: Tampering::Missing, down_ms },
                9 => Fault::Damage { who, what: one_of(rng, &damage) },
                _ => continue,
            });
            self.pause(4.0 * rng.f64()).await;
        }
    }

    /// Gives created shards other voters: those that take steps, and now and then any other.
    async fn move_replicas(&self) {
        let rng = &mut self.tenants.world.rng_for("moves");
        loop {
            self.pause(0.1).await;
            let any = || Vec::from_iter(self.tenants.replicas.borrow().held().map(|it| it.0));
            let any = (rng.u8(..150) == 0).then(any).and_then(|all| rng.choice(all));
            let shard = self.moving.take().or(any);
            if let Some(shard) = shard.filter(|it| !it.is_fixed() && *it != ShardId::CATALOG) {
                let mut voters = self.shuffled_nodes(rng);
                voters.truncate(if voters.len() == 3 { rng.usize(2..=3) } else { 3 });
                // The leader cannot know that an empty replica would fail.
                let is_fit = |node| self.rollout.release_on(node).fails_for != Some(shard);
                if self.tenants.move_to(&self.cluster, (shard, &voters), is_fit).await {
                    self.tenants.world.count("upgrades.moved");
                }
            }
        }
    }

    /// Gives empty disks to the nodes that are lost, because the barrier waits for them.
    async fn replace_disks(&self) {
        loop {
            self.pause(2.0).await;
            let cluster = self.cluster.borrow();
            for at in (0..cluster.len()).filter(|at| matches!(cluster.health(*at), Health::Lost(_)))
            {
                self.rollout.request(Fault::Wipe { who: Who::Node(at as u32), down_ms: 1 });
            }
        }
    }

    fn shuffled_nodes(&self, rng: &mut Rng) -> Vec<NodeId> {
        let mut nodes = Vec::from_iter((1..=self.tenants.settings.nodes.into()).map(NodeId));
        rng.shuffle(&mut nodes);
        nodes
    }

    async fn pause(&self, timeouts: f64) {
        self.tenants.world.sleep(self.tenants.settings.election_timeout().mul_f64(timeouts)).await;
    }
}

fn place(node: NodeId) -> usize {
    node.0 as usize - 1
}

fn who(node: NodeId) -> Who {
    Who::Node(place(node) as u32)
}
