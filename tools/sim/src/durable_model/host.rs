//! Provides threads and files to the cores of all nodes, and injects the faults that affect them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_engine::durable::{DurableShards, KeptLog, Workers};
use coracle_shard::machine::layers::Layer;

use super::ledger::Wrong;
use super::log::Logs;
use super::log_files::LogFiles;
use super::model::{Call, Harm, Model, Rot, Shared, Trap};
use super::node_files::NodeFiles;
use crate::program::Programs;
use crate::releases::Rollout;
use crate::settings::{Settings, log_uniform, one_of};
use crate::world::{ProcessId, World};

/// The steps of checkpoints, exports and installations. `Load` is the rarest call, so it is chosen
/// most often.
const STEPS: [Call; 8] = [
    Call::Flush,
    Call::Flush,
    Call::View,
    Call::Read,
    Call::Clear,
    Call::Load,
    Call::Load,
    Call::Load,
];

/// The other calls of a running machine.
const ROUTINE: [Call; 3] = [Call::Apply, Call::Commit, Call::Query];

/// The calls that change the files of a log.
const LOG_STEPS: [Call; 3] = [Call::LogWrite, Call::LogSync, Call::LogRemove];

/// The calls that read the files of a log.
const LOG_READS: [Call; 3] = [Call::LogRead, Call::LogRead, Call::LogList];

/// The durable state machines of a cluster.
pub(crate) struct Host {
    /// The layers around each machine.
    pub(crate) layers: Vec<Layer>,
    /// Set if the run has several releases.
    pub(crate) rollout: Option<Rc<Rollout>>,
    world: World,
    model: Shared,
    programs: Programs,
    shards: u32,
    election_timeout: Duration,
    /// The fraction of jobs that take long.
    slow_jobs: Cell<f64>,
    /// The time until which the new jobs of a node hang.
    hung_until: RefCell<BTreeMap<NodeId, Duration>>,
    /// The process of each running node.
    processes: RefCell<BTreeMap<NodeId, ProcessId>>,
    /// Power cuts that wait for a call, with their downtimes.
    armed_cuts: RefCell<Vec<(NodeId, Call, Duration)>>,
    /// Power cuts whose call has happened, with their downtimes.
    due_cuts: RefCell<Vec<(NodeId, Duration)>>,
}

impl Host {
    pub(crate) fn new(world: &World, settings: &Settings, programs: &Programs) -> Self {
        let mut rng = world.rng_for("durable machines");
        Self {
            layers: Vec::new(),
            rollout: Rollout::of(world, settings),
            world: world.clone(),
            programs: programs.clone(),
            shards: settings.shards,
            election_timeout: settings.election_timeout(),
            slow_jobs: Cell::new(one_of(&mut rng, &[0.0, 0.003, 0.02])),
            model: Shared::new(settings, Logs::draw(world.rng_for("kept log"), settings), rng),
            hung_until: RefCell::default(),
            processes: RefCell::default(),
            armed_cuts: RefCell::default(),
            due_cuts: RefCell::default(),
        }
    }

    pub(crate) fn model(&self) -> Shared {
        self.model.clone()
    }

    /// Returns the machines for a process that is starting.
    pub(crate) fn start(self: &Rc<Self>, node: NodeId, process: ProcessId) -> DurableShards {
        self.processes.borrow_mut().insert(node, process);
        let program = self.rollout.as_ref().and_then(|rollout| rollout.program(node));
        let files = Arc::new(NodeFiles { model: self.model(), node, program });
        let workers = Rc::new(Jobs { host: self.clone(), node, process });
        let mut shards = DurableShards::new(files, workers);
        shards.shares_files = true;
        shards.layers.clone_from(&self.layers);
        shards.log = self.model.lock().logs.as_ref().map(|logs| {
            let model = self.model();
            let open = move |shard| Ok(Arc::new(LogFiles::new(model.clone(), (node, shard))) as _);
            KeptLog::new(open, logs.retention)
        });
        shards
    }

    /// Ends a node's process. Its machines may lose commits that were not flushed.
    pub(crate) fn crash(&self, node: NodeId, power_cut: bool) {
        self.processes.borrow_mut().remove(&node);
        let keeps_commits = self.model.lock().stores_unflushed_commits();
        let Model { files, logs, rng, full, repairing, users, .. } = &mut *self.model.lock();
        full.remove(&node);
        repairing.remove(&node);
        users.retain(|(owner, _), _| *owner != node);
        for (_, files) in files.iter_mut().filter(|((owner, _), _)| *owner == node) {
            if keeps_commits && files.crash(power_cut, rng) {
                self.world.count("durable.commits_lost");
            } else if !keeps_commits && files.return_to_flush() {
                self.world.count("durable.returned_to_flush");
            }
        }
        if let Some(logs) = logs.as_mut().filter(|_| power_cut) {
            logs.cut_power(node).into_iter().for_each(|loss| self.world.count(loss));
        }
    }

    /// Gives a node that is down an empty disk.
    pub(crate) fn wipe(&self, node: NodeId) {
        let mut model = self.model.lock();
        model.files.retain(|(owner, _), _| *owner != node);
        model.logs.iter_mut().for_each(|logs| logs.wipe(node));
        model.traps.remove(&node);
        model.founders.remove(&node);
    }

    /// Removes the files of one machine of a node that is down, or rolls them back. If it has a
    /// log, may remove or truncate a file of the log instead.
    pub(crate) fn tamper(&self, node: NodeId, removes: bool) {
        let Model { files, logs, rng, .. } = &mut *self.model.lock();
        let shard = ShardId(rng.u32(..self.shards));
        let files = files.entry((node, shard)).or_default();
        if let Some(logs) = logs {
            if let Some(file) = logs.tamper((node, shard), removes) {
                files.note_damaged_log();
                self.world.count("durable.log.tampered");
                return self.world.story(|| format!("node {node}: log {shard} loses file {file}"));
            }
            logs.outlive_machine((node, shard));
        }
        if removes {
            files.remove();
        } else {
            files.roll_back(rng);
        }
        let applied = files.current().applied;
        self.world.count(if removes { "durable.removed" } else { "durable.rolled_back" });
        self.world.story(|| format!("node {node}: the machine of {shard} goes back to {applied}"));
    }

    /// Makes one of a node's next calls fail.
    pub(crate) fn fail(&self, node: NodeId, is_damage: bool) {
        let Model { traps, logs, rng, .. } = &mut *self.model.lock();
        let call = match rng.u8(..8) {
            _ if logs.is_some() && rng.bool() => match is_damage {
                true => Call::LogRead,
                false => one_of(rng, [LOG_STEPS, LOG_READS].as_flattened()),
            },
            0 if !is_damage => one_of(rng, &[Call::Open, Call::Records]),
            0..4 => one_of(rng, &ROUTINE),
            _ => one_of(rng, &STEPS),
        };
        let harm = match is_damage {
            true => Harm::Damage,
            false => one_of(rng, &[Harm::Error, Harm::FullDisk, Harm::FullSharedDisk]),
        };
        traps.entry(node).or_insert(Trap { call, harm });
    }

    /// Cuts a node's power soon after a step of a checkpoint, an export or an installation.
    pub(crate) fn cut_after_step(&self, node: NodeId, down: Duration) {
        let Model { logs, rng, .. } = &mut *self.model.lock();
        let steps = if logs.is_some() && rng.bool() { &LOG_STEPS[..] } else { &STEPS };
        let call = one_of(rng, steps);
        self.armed_cuts.borrow_mut().push((node, call, down));
    }

    /// Flips a bit in the files of a machine, or in its log. Caches hide it from ordinary reads.
    pub(crate) fn rot(&self, place: (NodeId, ShardId)) {
        let Model { logs, rot, .. } = &mut *self.model.lock();
        *rot = Some((place, if logs.is_some() { Rot::Feed(1) } else { Rot::Table }));
    }

    /// Returns true once the files with that bit are gone.
    pub(crate) fn is_repaired(&self, place: (NodeId, ShardId)) -> bool {
        let mut model = self.model.lock();
        model.rot.is_none() && model.files(place).mark.is_none()
    }

    /// Holds up the jobs that a node starts from now on, until `duration` has passed.
    pub(crate) fn hang(&self, node: NodeId, duration: Duration) {
        self.world.count("durable.hung");
        self.world.story(|| format!("node {node}: the machines hang for {duration:?}"));
        self.hung_until.borrow_mut().insert(node, self.world.now() + duration);
    }

    /// Takes a power cut that is due, with its downtime.
    pub(crate) fn take_cut(&self) -> Option<(NodeId, Duration)> {
        self.due_cuts.borrow_mut().pop()
    }

    /// Ends all faults.
    pub(crate) fn calm(&self) {
        self.slow_jobs.set(0.0);
        self.armed_cuts.borrow_mut().clear();
        self.model.lock().traps.clear();
    }

    /// Returns the index of a machine's last commit.
    pub(crate) fn applied(&self, node: NodeId, shard: ShardId) -> LogIndex {
        self.model.lock().files((node, shard)).current().applied
    }

    /// Returns true unless a machine lacks data that was durable, or is about to lose it.
    pub(crate) fn is_intact(&self, node: NodeId, shard: ShardId) -> bool {
        let mut model = self.model.lock();
        model.traps.get(&node).is_none_or(|trap| trap.harm != Harm::Damage)
            && model.files((node, shard)).is_intact()
    }

    /// Takes the first violation.
    pub(crate) fn take_wrong(&self) -> Option<Wrong> {
        self.model.lock().wrong.take()
    }

    fn draw_delay(&self) -> Duration {
        let rng = &mut self.model.lock().rng;
        if rng.f64() < self.slow_jobs.get() {
            self.world.count("durable.slow_job");
            return self.election_timeout.mul_f64(4.0 * rng.f64());
        }
        let most_us = if rng.u8(..8) == 0 { 20_000 } else { 200 };
        Duration::from_micros(log_uniform(rng, 1, most_us))
    }

    fn run_job(self: &Rc<Self>, node: NodeId, job: Box<dyn FnOnce() + Send>) {
        self.model.lock().flaw = self.programs.flaw(node);
        job();
        self.model.lock().flaw = None;
        let Model { calls, events, rng, .. } = &mut *self.model.lock();
        for (event, shard, applied) in events.drain(..) {
            self.world.count(event);
            self.world.story(|| format!("node {node}: {event}, shard {shard} at {applied}"));
        }
        let mut armed = self.armed_cuts.borrow_mut();
        if let Some(at) = armed.iter().position(|(of, call, _)| *of == node && calls.contains(call))
        {
            let ((.., down), host) = (armed.swap_remove(at), self.clone());
            // The delays cover the writes to the disk that follow the step.
            let delay = Duration::from_micros(log_uniform(rng, 1, 30_000));
            self.world.call_in(delay, move || host.due_cuts.borrow_mut().push((node, down)));
        }
        calls.clear();
    }
}

/// Runs each job of a process as a task, after a random delay.
struct Jobs {
    host: Rc<Host>,
    node: NodeId,
    process: ProcessId,
}

impl Workers for Jobs {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        let (host, node) = (self.host.clone(), self.node);
        // Destructors may start jobs while the process is being killed.
        if host.processes.borrow().get(&node) != Some(&self.process) {
            return;
        }
        let hung_until = host.hung_until.borrow().get(&node).copied().unwrap_or_default();
        let delay = hung_until.saturating_sub(host.world.now()) + host.draw_delay();
        self.host.world.spawn(self.process, async move {
            host.world.sleep(delay).await;
            host.run_job(node, job);
        });
    }
}
