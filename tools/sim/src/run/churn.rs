//! Operators that change shard membership concurrently with the other faults.
//!
//! Operators send requests to the current leader and retry on failure. A leader admits only nodes
//! that are ready, but cannot know which nodes are permanently lost. The simulator therefore
//! requests no change and injects no damage that could leave a shard without an intact quorum. Both
//! checks consider every configuration that the shard may reach ([`Operators::possible`]), given
//! the entries in all logs and the unanswered requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_engine::AdminError;
use coracle_engine::core::{Pending, Position};
use coracle_raft::membership::{Change, Configuration, Reconfiguration, Transition};

use crate::checks::decides;
use crate::cluster::{CLIENTS, Cluster};
use crate::plan::{Bits, How};
use crate::settings::Settings;
use crate::voters::next_step;
use crate::watch::Checks;
use crate::world::World;

/// Maximum number of possible configurations to track. Beyond it, no change is requested and no
/// damage is injected.
const POSSIBLE_MAX: usize = 64;

/// State shared by all operators.
pub(super) struct Operators {
    world: World,
    cluster: Rc<RefCell<Cluster>>,
    checks: Checks,
    nodes: u32,
    heartbeat: Duration,
    /// Unanswered requests.
    pending: RefCell<BTreeMap<ShardId, Vec<(u64, Reconfiguration)>>>,
    asked: Cell<u64>,
    /// Whether the operators have stopped making requests.
    ended: Cell<bool>,
}

impl Operators {
    pub(super) fn new(
        world: &World,
        cluster: &Rc<RefCell<Cluster>>,
        checks: &Checks,
        settings: &Settings,
    ) -> Rc<Self> {
        Rc::new(Self {
            world: world.clone(),
            cluster: cluster.clone(),
            checks: checks.clone(),
            nodes: settings.nodes,
            heartbeat: Duration::from_millis(settings.heartbeat_interval_ms),
            pending: RefCell::default(),
            asked: Cell::new(0),
            ended: Cell::new(false),
        })
    }

    /// Stops the operators from making further requests.
    pub(super) fn end(&self) {
        self.ended.set(true);
    }

    #[cfg(feature = "server")]
    pub(super) fn has_ended(&self) -> bool {
        self.ended.get()
    }

    /// Returns every configuration that a shard may reach if `next` is also requested, or `None` if
    /// there are too many.
    pub(super) fn possible(
        &self,
        shard: ShardId,
        next: Option<&Reconfiguration>,
    ) -> Option<Vec<Configuration>> {
        let pending = self.pending.borrow();
        let asked = pending.get(&shard).into_iter().flatten().map(|(_, change)| change);
        let changes: Vec<&Reconfiguration> =
            asked.chain(next).chain([&Reconfiguration::Leave]).collect();
        let mut all = self.checks.possible_configurations(shard);
        let mut at = 0;
        while at < all.len() && all.len() <= POSSIBLE_MAX {
            for change in &changes {
                if let Ok(after) = all[at].after(change)
                    && !all.contains(&after)
                {
                    all.push(after);
                }
            }
            at += 1;
        }
        (all.len() <= POSSIBLE_MAX).then_some(all)
    }

    /// Returns true if every possible configuration keeps an intact quorum when `next` is also
    /// requested and the node `without` is lost. A starting node does not count, because it may
    /// still detect damage.
    fn is_safe(
        &self,
        shard: ShardId,
        next: Option<&Reconfiguration>,
        without: Option<NodeId>,
    ) -> bool {
        let cluster = self.cluster.borrow();
        let is_sound = |node: NodeId| {
            let at = cluster.place(node);
            Some(node) != without && cluster.is_settled(at, shard) && !cluster.is_starting(at)
        };
        let concerned =
            |own: &Configuration| without.is_none_or(|node| own.voters().contains(node));
        self.possible(shard, next).is_some_and(|all| {
            all.iter().filter(|own| concerned(own)).all(|own| decides(own, is_sound))
        })
    }

    /// Returns true if all shards keep an intact quorum when this node is lost.
    pub(super) fn can_spare(&self, at: usize, shards: u32) -> bool {
        let node = NodeId(at as u64 + 1);
        (0..shards).all(|shard| self.is_safe(ShardId(shard), None, Some(node)))
    }

    /// Requests a change from the leader of a shard, without retrying.
    pub(super) fn ask_once(self: &Rc<Self>, shard: ShardId, change: Reconfiguration) -> bool {
        let Some(asked) = self.ask(shard, &change) else { return false };
        let operators = self.clone();
        self.world.spawn(CLIENTS, async move {
            let _ = operators.end_of(shard, &change, asked).await;
        });
        true
    }

    /// Tries for `ms` to make these nodes the voters of a shard, adding them as learners first.
    pub(super) fn work_towards(self: &Rc<Self>, shard: ShardId, voters: Bits, ms: u64) {
        let operators = self.clone();
        let until = self.world.now() + Duration::from_millis(ms);
        self.world.spawn(CLIENTS, async move {
            let voters: Vec<NodeId> = voters.nodes(operators.nodes).collect();
            while operators.world.now() < until && !operators.ended.get() {
                let Some(change) = next_step(&operators.checks.configuration(shard), &voters)
                else {
                    operators.world.count("members.replaced");
                    break;
                };
                if let Some(asked) = operators.ask(shard, &change) {
                    let _ = operators.end_of(shard, &change, asked).await;
                }
                operators.world.sleep(operators.heartbeat).await;
            }
        });
    }

    /// Leaves all joint configurations that wait for an explicit request.
    pub(super) fn tidy_up(self: &Rc<Self>, shards: u32) {
        for shard in (0..shards).map(ShardId) {
            let operators = self.clone();
            self.world.spawn(CLIENTS, async move {
                while operators.checks.configuration(shard).is_joint() {
                    if let Some(asked) = operators.ask(shard, &Reconfiguration::Leave) {
                        let _ = operators.end_of(shard, &Reconfiguration::Leave, asked).await;
                    }
                    operators.world.sleep(operators.heartbeat).await;
                }
            });
        }
    }

    /// Sends a request to the current leader, unless the change is unsafe.
    fn ask(
        &self,
        shard: ShardId,
        change: &Reconfiguration,
    ) -> Option<(u64, Pending<Position, AdminError>)> {
        let at = self.cluster.borrow().leader_of(shard)?;
        let cluster = self.cluster.borrow();
        self.ask_with(shard, change, |id| match id % 2 {
            0 => Some(cluster.core_of(at, shard)?.reconfigure(shard, change.clone())),
            _ => Some(cluster.handle_of(at, shard)?.reconfigure(shard, change.clone())),
        })
    }

    /// Sends a request to `core`, unless the change is unsafe. The request is tracked even if the
    /// caller's process dies.
    #[cfg(feature = "server")]
    pub(super) fn ask_core(
        self: Rc<Self>,
        core: &coracle_engine::core::RemoteCore,
        shard: ShardId,
        change: &Reconfiguration,
    ) -> Option<Pending<Position, AdminError>> {
        let asked =
            self.ask_with(shard, change, |_| Some(core.reconfigure(shard, change.clone())))?;
        let ((answer, pending), change) =
            (coracle_engine::call::pending::channel(AdminError::ShuttingDown), change.clone());
        self.world.clone().spawn(CLIENTS, async move {
            drop(answer.send(self.end_of(shard, &change, asked).await));
        });
        Some(pending)
    }

    /// Sends a request with `send`, which gets the request's number, unless the change is unsafe.
    fn ask_with(
        &self,
        shard: ShardId,
        change: &Reconfiguration,
        send: impl FnOnce(u64) -> Option<Pending<Position, AdminError>>,
    ) -> Option<(u64, Pending<Position, AdminError>)> {
        if !self.is_safe(shard, Some(change), None) {
            return None;
        }
        let id = self.asked.get() + 1;
        self.asked.set(id);
        let pending = send(id)?;
        self.pending.borrow_mut().entry(shard).or_default().push((id, change.clone()));
        Some((id, pending))
    }

    /// Waits for the answer.
    async fn end_of(
        &self,
        shard: ShardId,
        change: &Reconfiguration,
        (id, pending): (u64, Pending<Position, AdminError>),
    ) -> Result<Position, AdminError> {
        let answer = pending.await;
        if let Some(asked) = self.pending.borrow_mut().get_mut(&shard) {
            asked.retain(|(own, _)| *own != id);
        }
        self.world.count(match &answer {
            Ok(_) => "members.changed",
            Err(AdminError::OutcomeUnknown { .. }) => "members.unknown",
            Err(_) => "members.refused",
        });
        self.world.story(|| format!("shard {shard} is asked for {change:?}: {answer:?}"));
        answer
    }
}

/// Builds the reconfiguration that a plan describes.
pub(super) fn change(
    nodes: u32,
    voters: Bits,
    learners: Bits,
    gone: Bits,
    how: How,
) -> Reconfiguration {
    let changes = voters.nodes(nodes).map(Change::AddVoter);
    let changes = changes.chain(learners.nodes(nodes).map(Change::AddLearner));
    let changes = changes.chain(gone.nodes(nodes).map(Change::Remove)).collect();
    let transition = match how {
        How::Auto => Transition::Auto,
        How::Joint => Transition::Joint,
        How::UntilLeft => Transition::JointUntilLeft,
    };
    Reconfiguration::Change { changes, transition }
}
