//! Runs the balancer on every node, directs it during the faults, and checks what it does.
//!
//! - No step may leave a shard with fewer voters than the replication factor, unless it had fewer
//!   before. This is not checked while operators also change members by hand.
//! - Once the faults have ended, a last change is acknowledged and all nodes lose power. The
//!   replicas must then reach the nodes and zones that this change asks for, and stay there.
//!
//! The balancer's changes go through [`Operators`], which refuses those that the injected damage
//! has made unsafe in a way that no node can know.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_engine::AdminError;
use coracle_engine::balancer::Host;
use coracle_engine::core::{Core, Position, RemoteCore};
use coracle_engine::placement::{Change, Directives, NodeRole, Zone};
use coracle_raft::membership;
use coracle_raft::membership::Reconfiguration;
use fastrand::Rng;

use super::churn::Operators;
use super::{Driver, Failure, Report, new_world};
use crate::cluster::{CLIENTS, Cluster};
use crate::env::SimEnv;
use crate::plan::{Fault, Plan};
use crate::settings::{Settings, one_of};
use crate::tenants::{Nodes, Tenants};
use crate::watch::Checks;
use crate::workload::Workload;
use crate::world::World;

/// Election timeouts for which replicas must stay in place, which covers several rounds.
const WATCHED_TIMEOUTS: u32 = 24;

/// The state that the balancers of a run share with the driver.
pub(super) struct Balancing {
    world: World,
    checks: Checks,
    operators: Weak<Operators>,
    zones: Vec<Option<u8>>,
    pub(super) tenants: Rc<Tenants>,
    /// The stored directives, by node and disk.
    files: RefCell<BTreeMap<(NodeId, u128), Directives>>,
    /// The lowest replication factor that was ever requested. 0 disables the check.
    floor: Cell<usize>,
    /// Whether the faults have ended, and the balancer may nevertheless change members.
    is_settling: Cell<bool>,
    changes: Cell<u64>,
    wrong: RefCell<Option<String>>,
    rng: RefCell<Rng>,
}

/// Runs the cluster of a plan with a balancer on every node.
pub(crate) fn run_balanced<W: Workload>(
    plan: &Plan,
    make: &dyn Fn(&Settings, &World) -> W,
    story: bool,
) -> Report {
    let world = new_world(plan, story);
    let mut driver = Driver::new(&world, plan, make);
    let mut rng = world.rng_for("balancing");
    let zones = rng.u8(1..=4);
    let zones: Vec<_> =
        (0..plan.settings.nodes).map(|_| (zones > 1).then(|| rng.u8(..zones))).collect();
    let tenants = Tenants::new(&world, &driver.net, &plan.settings, zones.clone(), None);
    driver.cluster.borrow_mut().created_shards = Nodes::new(&tenants);
    tenants.start_clients(Duration::from_millis(plan.settings.chaos_ms));
    let is_manual =
        |fault| matches!(fault, Fault::ChangeMembers { .. } | Fault::ReplaceVoters { .. });
    let balancing = Rc::new(Balancing {
        world: world.clone(),
        checks: driver.checks.clone(),
        operators: Rc::downgrade(&driver.operators),
        zones,
        tenants,
        files: RefCell::default(),
        floor: Cell::new(if plan.faults.iter().any(|it| is_manual(it.fault)) {
            0
        } else {
            usize::MAX
        }),
        is_settling: Cell::default(),
        changes: Cell::default(),
        wrong: RefCell::default(),
        rng: RefCell::new(rng),
    });
    let shared = balancing.clone();
    driver.cluster.borrow_mut().on_first_core =
        Some(Rc::new(move |node, disk, core: &Core<SimEnv>| {
            let stored = shared.files.borrow().get(&(node, disk)).cloned().unwrap_or_default();
            core.run_balancer(SimHost { shared: shared.clone(), node, disk }, stored);
        }));
    world.spawn(CLIENTS, balancing.clone().direct(driver.cluster.clone(), plan.settings.clone()));
    driver.balancing = Some(balancing);
    driver.report(plan, story)
}

impl Balancing {
    fn is_chaos(&self) -> bool {
        self.operators.upgrade().is_some_and(|operators| !operators.has_ended())
    }

    /// Returns true if a created shard has lost its quorum, which holds back the balancer.
    fn has_excused_shard(&self) -> bool {
        let replicas = self.tenants.replicas.borrow();
        replicas.held().any(|(shard, ..)| replicas.is_excused(shard))
    }

    fn with_replicas(&self, replicas: usize) -> Change {
        self.floor.update(|floor| floor.min(replicas));
        let mut rng = self.rng.borrow_mut();
        let dead_after = Duration::from_millis(rng.u64(1000..3000));
        Change::new()
            .replicas(replicas)
            .enabled(true)
            .dead_after(dead_after)
            .moves_max(rng.usize(1..=4))
    }

    /// Switches the balancer on, and then changes it now and then, until the faults end.
    async fn direct(self: Rc<Self>, cluster: Rc<RefCell<Cluster>>, settings: Settings) {
        let mut rng = self.world.rng_for("directions");
        let (replicas, mut is_on) = (one_of(&mut rng, &[1, 2, 3, 3, 3, 3]), false);
        while self.is_chaos() {
            let node = NodeId(rng.u64(1..=settings.nodes.into()));
            let change = match rng.u8(..8) {
                _ if !is_on => self.with_replicas(replicas),
                0 => Change::new().enabled(false),
                1 => self.with_replicas(replicas + rng.usize(..=2)),
                2 => Change::new().role(node, NodeRole::Manual),
                3..=5 => Change::new().role(node, NodeRole::Leaving),
                _ => Change::new().role(node, NodeRole::Active),
            };
            let at = rng.usize(..settings.nodes as usize);
            is_on = self.make(&cluster, at, change).await.unwrap_or(is_on);
            let pause = settings.election_timeout() * if is_on { rng.u32(1..16) } else { 1 };
            self.world.sleep(pause).await;
        }
    }

    /// Makes a change on a node. If it succeeds, returns whether the balancer is on.
    async fn make(&self, cluster: &RefCell<Cluster>, at: usize, change: Change) -> Option<bool> {
        let core = cluster.borrow().core_of(at, ShardId(0))?;
        let answer = core.change_balancer(change.clone()).await;
        self.world.story(|| format!("node {} is asked for {change:?}: {answer:?}", at + 1));
        self.world.count(if answer.is_ok() { "balancer.configured" } else { "balancer.refused" });
        answer.ok().map(|settings| settings.is_enabled)
    }

    /// Checks and counts a change that a leader's balancer proposes.
    fn check(&self, shard: ShardId, change: &Reconfiguration) {
        let before = shard.is_fixed().then(|| self.checks.configuration(shard));
        if let Some(before) = before
            && let Ok(after) = before.after(change)
            && after.incoming().len() < before.incoming().len().min(self.floor.get())
        {
            let message = format!("shard {shard} has {before:?}, and is asked for {change:?}");
            self.wrong.borrow_mut().get_or_insert(message);
        }
        self.changes.update(|changes| changes + 1);
        let Reconfiguration::Change { changes, .. } = change else { return };
        self.world.count(match changes[..] {
            [membership::Change::AddLearner(_)] => "balancer.added",
            [membership::Change::AddVoter(_)] => "balancer.promoted",
            [membership::Change::Remove(_)] => "balancer.removed",
            _ => "balancer.replaced",
        });
    }

    /// Describes how the replicas differ from `replicas` copies that are spread over `active`.
    fn misplacement(&self, shards: u32, active: &[NodeId], replicas: usize) -> Option<String> {
        let zone = |node: NodeId| self.zones[node.0 as usize - 1].ok_or(node);
        let zones = |nodes: &[NodeId]| BTreeSet::from_iter(nodes.iter().copied().map(zone)).len();
        let mut loads = BTreeMap::from_iter(active.iter().map(|node| (*node, 0_u32)));
        let fixed = (0..shards).map(ShardId).map(|shard| (shard, self.checks.configuration(shard)));
        let created = self.tenants.replicas.borrow();
        for (shard, now) in fixed.chain(created.held().map(|(shard, now, _)| (shard, now.clone())))
        {
            let own_factors = created.held().filter_map(|(shard, ..)| self.tenants.factor(shard));
            let replicas = match shard {
                ShardId::CATALOG => own_factors.fold(replicas, usize::max),
                _ => self.tenants.factor(shard).unwrap_or(replicas),
            };
            let voters = Vec::from_iter(now.incoming().iter());
            if now.members().len() != replicas
                || voters.len() != replicas
                || !voters.iter().all(|node| active.contains(node))
                || zones(&voters) < zones(active).min(replicas)
            {
                return Some(format!("shard {shard} has {now:?}"));
            }
            voters.iter().for_each(|node| *loads.entry(*node).or_default() += 1);
        }
        // Nodes can always exchange replicas if they share a zone, or if there are no zones.
        let are_peers = |a: NodeId, b: NodeId| zone(a).ok() == zone(b).ok();
        let is_crowded = |(a, most): (&NodeId, &u32)| {
            loads.iter().any(|(b, least)| are_peers(*a, *b) && *most > least + 1)
        };
        loads.iter().any(is_crowded).then(|| format!("the nodes hold {loads:?}"))
    }
}

/// The balancer's view of a simulated node.
struct SimHost {
    shared: Rc<Balancing>,
    node: NodeId,
    disk: u128,
}

impl Host for SimHost {
    fn zone(&self) -> Option<Zone> {
        self.shared.zones[self.node.0 as usize - 1]?.to_string().parse().ok()
    }

    async fn store(&self, directives: Directives) -> Result<(), String> {
        let Balancing { world, rng, files, .. } = &*self.shared;
        let ms = rng.borrow_mut().u64(..20);
        let fails = rng.borrow_mut().u8(..8) == 0;
        world.sleep(Duration::from_millis(ms)).await;
        if fails && self.shared.is_chaos() {
            return Err("the disk is full".to_owned());
        }
        files.borrow_mut().insert((self.node, self.disk), directives);
        Ok(())
    }

    fn offload(&self, job: Box<dyn FnOnce() + Send>) {
        // A slow plan is outdated when its orders arrive.
        let mut rng = self.shared.rng.borrow_mut();
        let ms_max = if self.shared.is_chaos() && rng.u8(..8) == 0 { 3000 } else { 5 };
        self.shared.world.call_in(Duration::from_millis(rng.u64(..ms_max)), job);
    }

    async fn reconfigure(
        &self,
        core: &RemoteCore,
        shard: ShardId,
        change: Reconfiguration,
    ) -> Result<Position, AdminError> {
        let shared = &self.shared;
        let operators = shared.operators.upgrade();
        let operators = operators.filter(|_| shared.is_chaos() || shared.is_settling.get());
        if operators.is_some() && !shard.is_fixed() {
            shared.check(shard, &change);
            shared.world.count("balancer.tenants.moved");
            return core.reconfigure(shard, change).await;
        }
        let asked = operators.and_then(|operators| operators.ask_core(core, shard, &change));
        let asked = asked.ok_or(AdminError::Overloaded("the simulator forbids the change"))?;
        shared.check(shard, &change);
        asked.await
    }
}

impl<W: Workload> Driver<W> {
    /// Reports a step of the balancer that removed too many voters.
    pub(super) fn look_at_balancer(&self) -> Result<(), Failure> {
        let wrong = self.balancing.as_ref().and_then(|balancing| balancing.wrong.take());
        wrong.map_or(Ok(()), |message| Err(self.failure("balancer_step", message)))
    }

    /// Checks that the balancer places all replicas. Called once all nodes are back.
    pub(super) fn replicas_must_be_placed(&mut self) -> Result<(), Failure> {
        let sound = self.sound();
        let Some(balancing) = self.balancing.clone().filter(|_| 2 * sound.len() > self.nodes())
        else {
            return Ok(());
        };
        let (change, active, replicas) = self.draw_last_change(&balancing, &sound);
        self.operators.tidy_up(self.settings.shards);
        if !self.tenants_must_settle(active.len())? {
            return Ok(());
        }
        // Let earlier changes end, because they would be concurrent with the last one.
        self.advance(self.world.now() + 16 * self.settings.election_timeout(), &|_| false)?;
        let is_made = Rc::new(Cell::new(false));
        let (at, pause) = (one_of(&mut self.rng, &sound), self.settings.election_timeout());
        let (shared, cluster, made) = (balancing.clone(), self.cluster.clone(), is_made.clone());
        self.world.spawn(CLIENTS, async move {
            while shared.make(&cluster, at, change.clone()).await.is_none() {
                shared.world.sleep(pause).await;
            }
            made.set(true);
        });
        let deadline = self.world.now() + self.time_limit();
        if !self.advance(deadline, &|_| is_made.get())? {
            let message = format!("node {} never accepted a change", at + 1);
            return Err(self.failure("placement", message));
        }
        self.power_cycle(&sound);
        balancing.is_settling.set(true);
        let shards = self.settings.shards;
        let misplacement = || balancing.misplacement(shards, &active, replicas);
        let watched = self.settings.election_timeout() * WATCHED_TIMEOUTS;
        loop {
            let before = balancing.changes.get();
            self.advance(self.world.now() + watched, &|_| false)?;
            match misplacement() {
                None if balancing.changes.get() == before => break,
                _ if balancing.has_excused_shard() => return Ok(()),
                _ if self.world.now() < deadline => {}
                wrong => {
                    let message = format!(
                        "{replicas} replicas did not settle on {active:?} in zones {:?}: {}; {}",
                        balancing.zones,
                        wrong.as_deref().unwrap_or("they keep moving"),
                        self.checks.describe()
                    );
                    return Err(self.failure("placement", message));
                }
            }
        }
        balancing.is_settling.set(false);
        self.world.count("balancer.placed");
        Ok(())
    }

    /// Draws a change that sets everything. Also returns the active nodes and the replication
    /// factor.
    fn draw_last_change(
        &mut self,
        balancing: &Balancing,
        sound: &[usize],
    ) -> (Change, Vec<NodeId>, usize) {
        let id = |at: usize| NodeId(at as u64 + 1);
        let mut active: Vec<NodeId> = sound.iter().copied().map(id).collect();
        if active.len() > 2 && self.rng.bool() {
            active.remove(self.rng.usize(..active.len()));
        }
        let replicas = one_of(&mut self.rng, &[1, 2, 3, 3, 3, 4]).min(active.len());
        // A few lost nodes are left to be found dead. More would stop the balancer.
        let are_few = 2 * (self.nodes() - sound.len()) <= active.len();
        let role = |at| match active.contains(&id(at)) || are_few && !sound.contains(&at) {
            true => NodeRole::Active,
            false => NodeRole::Leaving,
        };
        let set = |change: Change, at| change.role(id(at), role(at));
        ((0..self.nodes()).fold(balancing.with_replicas(replicas), set), active, replicas)
    }
}
