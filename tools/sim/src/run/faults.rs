//! Injects faults into a cluster, and limits damage to what it can tolerate.
//!
//! These also count as damaged:
//!
//! - a wiped replica, until its own disk records that it is a member again;
//! - a replica of a new cluster, until it knows that the cluster is new;
//! - a node that stops before its log has advanced past the damage.
//!
//! Learners and removed nodes may be lost at any time. The operator follows the rules for initial
//! voters in `docs/raft.md`: a node that created its shards alone restarts without voters after
//! losing its disk, and one of several founders keeps its disk until other nodes have data.

use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_raft::membership::Reconfiguration;

use super::churn::change;
use super::{Driver, Due, host};
use crate::cluster::{CLIENTS, Health};
use crate::disk::{DiskError, OpKind, SimDisk};
use crate::plan::{Damage, DiskOp, Fault, Lack, Tampering, Who};
use crate::workload::Workload;

impl<W: Workload> Driver<W> {
    /// Returns the node that a fault targets, unless that node is permanently lost.
    pub(super) fn victim(&self, who: Who) -> Option<usize> {
        let lost = |at: &usize| matches!(self.cluster.borrow().health(*at), Health::Lost(_));
        self.place_of(who).filter(|at| !lost(at))
    }

    fn place_of(&self, who: Who) -> Option<usize> {
        let cluster = self.cluster.borrow();
        Some(match who {
            Who::Node(at) => at as usize % cluster.len(),
            Who::LeaderOf(shard) => cluster.leader_of(ShardId(shard))?,
            Who::BehindIn(shard) => cluster.place(self.checks.behind_in(ShardId(shard))?),
        })
    }

    fn ask_for_snapshot(&self, who: Who, shard: ShardId) -> bool {
        let Some(at) = self.victim(who) else { return false };
        let Some(handle) = self.cluster.borrow().handle_of(at, shard) else { return false };
        let asked = handle.snapshot(shard);
        let (world, checks, node) =
            (self.world.clone(), self.checks.clone(), NodeId(at as u64 + 1));
        let (cluster, incarnation) = (self.cluster.clone(), self.cluster.borrow().incarnation(at));
        self.world.spawn(CLIENTS, async move {
            let answer = asked.await;
            world.story(|| {
                format!("node {node} answers for a snapshot of shard {shard}: {answer:?}")
            });
            if let Ok(index) = answer
                && cluster.borrow().incarnation(at) == incarnation
                && *cluster.borrow().health(at) == Health::Up
            {
                checks.snapshot_told(node, shard, index);
            }
        });
        true
    }

    fn ask_for_transfer(&self, who: Who, shard: ShardId, to: Option<u32>) -> bool {
        let Some(at) = self.victim(who) else { return false };
        let Some(handle) = self.cluster.borrow().handle_of(at, shard) else { return false };
        let to = to.map(|to| NodeId(u64::from(to) % self.nodes() as u64 + 1));
        let asked = handle.transfer_leadership(shard, to);
        let (world, node) = (self.world.clone(), at + 1);
        self.world.spawn(CLIENTS, async move {
            let answer = asked.await;
            world.story(|| format!("node {node} hands over shard {shard} to {to:?}: {answer:?}"));
        });
        true
    }

    pub(crate) fn inflict(&mut self, fault: Fault) {
        let millis = Duration::from_millis;
        if self.inflict_on_machines(fault) || !self.do_inflict(fault, millis) {
            return;
        }
        self.world.count(fault.name());
        self.world.trace(0xfa01, fault.name().len() as u64);
    }

    /// Injects a fault. Returns false if that was not possible.
    fn do_inflict(&mut self, fault: Fault, millis: fn(u64) -> Duration) -> bool {
        match fault {
            Fault::Crash { who, down_ms } => self.crash(who, false, millis(down_ms)),
            Fault::PowerCut { who, down_ms, mid_write: false } => {
                self.crash(who, true, millis(down_ms))
            }
            Fault::PowerCut { who, down_ms, mid_write: true } => {
                let Some(at) = self.victim(who) else { return false };
                self.cuts.push((at, millis(down_ms)));
                true
            }
            Fault::PowerCutAll { down_ms } => {
                for at in 0..self.nodes() {
                    let spread = self.rng.u64(..=down_ms / 2);
                    self.crash(Who::Node(at as u32), true, millis(down_ms + spread));
                }
                true
            }
            Fault::Stop { who, down_ms } => self.stop(who, down_ms, false),
            Fault::Pause { who, ms } => {
                let Some(at) = self.victim(who) else { return false };
                self.cluster.borrow_mut().pause(at);
                self.schedule(millis(ms), Due::Resume(at));
                true
            }
            Fault::Wipe { who, down_ms } => {
                let Some(at) = self.place_of(who).filter(|at| self.may_damage(*at)) else {
                    return false;
                };
                if !self.cluster.borrow().may_wipe(at) {
                    return false;
                }
                self.cluster.borrow_mut().wipe(at);
                self.schedule(millis(down_ms), Due::Restart(at));
                true
            }
            Fault::ChangeMembers { shard, voters, learners, removed, how } => {
                let change = change(self.settings.nodes, voters, learners, removed, how);
                self.operators.ask_once(ShardId(shard), change)
            }
            Fault::LeaveJoint { shard } => {
                self.operators.ask_once(ShardId(shard), Reconfiguration::Leave)
            }
            Fault::ReplaceVoters { shard, voters, ms } => {
                self.operators.work_towards(ShardId(shard), voters, ms);
                true
            }
            Fault::Transfer { who, shard, to } => self.ask_for_transfer(who, ShardId(shard), to),
            Fault::Drain { who, down_ms } => self.stop(who, down_ms, true),
            Fault::AskSnapshot { who, shard } => self.ask_for_snapshot(who, ShardId(shard)),
            Fault::Damage { who, what } => self.damage(who, what),
            Fault::Tamper { who, what, down_ms } => self.tamper(who, what, millis(down_ms)),
            Fault::ManyStarts { who, starts, each_ms } => {
                let Some(at) = self.victim(who) else { return false };
                let fault = Fault::Crash { who: Who::Node(at as u32), down_ms: 0 };
                for start in 0..starts {
                    self.schedule(millis(u64::from(start) * each_ms), Due::Fault(fault));
                }
                true
            }
            Fault::DiskStall { who, ms } => {
                let Some(at) = self.victim(who) else { return false };
                self.cluster.borrow().device(at).stall(millis(ms));
                true
            }
            Fault::DiskError { who, op, sticky } => self.disk_error(who, op, sticky),
            Fault::DiskLacks { who, what, ms } => {
                let Some(at) = self.victim(who) else { return false };
                let (cluster, ms) = (self.cluster.borrow(), millis(ms));
                let device = cluster.device(at);
                match what {
                    Lack::Files => device.fail_for(OpKind::HARMLESS, DiskError::NoFiles, ms),
                    Lack::OwnFiles => device.leak_files(ms),
                    Lack::Memory => device.fail_for(OpKind::HARMLESS, DiskError::NoMemory, ms),
                    Lack::Answers => device.fail_for(OpKind::HARMLESS, DiskError::Io, ms),
                }
                true
            }
            Fault::DiskFull { who, ms } => {
                let Some(at) = self.victim(who) else { return false };
                let cluster = self.cluster.borrow();
                let device = cluster.device(at);
                device.set_capacity(Some(device.used()));
                drop(cluster);
                self.schedule(millis(ms), Due::MakeRoom(at));
                true
            }
            Fault::WallClock { who, jump_ms } => {
                let Some(at) = self.victim(who) else { return false };
                self.checks.clock_fault(NodeId(at as u64 + 1));
                self.cluster.borrow().clock(at).jump(jump_ms);
                true
            }
            Fault::WrongClock { who, days } => {
                let Some(at) = self.victim(who) else { return false };
                self.checks.clock_fault(NodeId(at as u64 + 1));
                let cluster = self.cluster.borrow();
                cluster.clock(at).set_right(self.world.now());
                cluster.clock(at).jump(i64::from(days) * 86_400_000);
                true
            }
            Fault::ClockRate { who, ppm } => {
                let Some(at) = self.victim(who) else { return false };
                self.checks.clock_fault(NodeId(at as u64 + 1));
                self.cluster.borrow().clock(at).set_rate(self.world.now(), ppm);
                true
            }
            Fault::Program { nodes, flaw, ms } => {
                for node in nodes.nodes(self.settings.nodes) {
                    self.programs.set(node, Some(flaw));
                    self.checks.flawed(node);
                    self.schedule(millis(ms), Due::MendProgram(node));
                }
                true
            }
            Fault::Block { .. }
            | Fault::Partition { .. }
            | Fault::Isolate { .. }
            | Fault::Clog { .. }
            | Fault::SlowReader { .. }
            | Fault::Reset { .. } => self.disturb_network(fault, millis),
        }
    }

    fn disturb_network(&mut self, fault: Fault, millis: fn(u64) -> Duration) -> bool {
        match fault {
            Fault::Block { from, to, ms } => self.block(from as usize, to as usize, millis(ms)),
            Fault::Partition { side, one_way, ms } => {
                for from in 0..self.nodes() {
                    for to in 0..self.nodes() {
                        let (a, b) = (side >> from & 1 == 1, side >> to & 1 == 1);
                        if a && !b || !one_way && !a && b {
                            self.block(from, to, millis(ms));
                        }
                    }
                }
            }
            Fault::Isolate { who, inbound, outbound, ms } => {
                let Some(at) = self.victim(who) else { return false };
                for other in (0..self.nodes()).filter(|other| *other != at) {
                    if inbound {
                        self.block(other, at, millis(ms));
                    }
                    if outbound {
                        self.block(at, other, millis(ms));
                    }
                }
            }
            Fault::Clog { from, to, ms } => {
                self.net.clog(
                    host(from as usize),
                    host(to as usize),
                    self.rng.u32(10..1000).into(),
                );
                self.schedule(millis(ms), Due::Unclog(from as usize, to as usize));
            }
            Fault::SlowReader { from, to, ms } => {
                self.net.stall(host(from as usize), host(to as usize));
                self.schedule(millis(ms), Due::Unstall(from as usize, to as usize));
            }
            Fault::Reset { a, b } => self.net.reset(host(a as usize), host(b as usize)),
            _ => return false,
        }
        true
    }

    pub(super) fn stop(&mut self, who: Who, down_ms: u64, drain: bool) -> bool {
        let Some(at) = self.victim(who) else { return false };
        self.cluster.borrow_mut().stop(at, drain);
        let incarnation = self.cluster.borrow().incarnation(at);
        let force = 10 * self.settings.election_timeout();
        self.schedule(force, Due::StopByForce(at, incarnation));
        self.schedule(force / 2 + Duration::from_millis(down_ms), Due::Restart(at));
        true
    }

    pub(super) fn crash(&mut self, who: Who, power_cut: bool, down: Duration) -> bool {
        let Some(at) = self.victim(who) else { return false };
        self.cluster.borrow_mut().crash(at, power_cut);
        self.schedule(down, Due::Restart(at));
        true
    }

    /// Restarts a node. If syncs fail during startup, a replica may find no usable snapshot and
    /// become damaged, so such errors are cleared first unless the cluster can spare the node.
    pub(crate) fn restart(&self, at: usize) {
        let fails = self.cluster.borrow().device(at).will_fail(OpKind::Sync);
        if fails && !self.may_damage(at) {
            self.cluster.borrow().device(at).heal();
        }
        self.cluster.borrow_mut().start(at);
    }

    fn block(&mut self, from: usize, to: usize, duration: Duration) {
        let holds = self.blocks.entry((from, to)).or_insert(0);
        *holds += 1;
        if *holds == 1 {
            self.net.block(host(from), host(to));
        }
        self.schedule(duration, Due::Unblock(from, to));
    }

    pub(super) fn unblock(&mut self, from: usize, to: usize) {
        let Some(holds) = self.blocks.get_mut(&(from, to)) else { return };
        *holds -= 1;
        if *holds == 0 {
            self.blocks.remove(&(from, to));
            self.net.unblock(host(from), host(to));
        }
    }

    fn disk_error(&mut self, who: Who, op: DiskOp, sticky: bool) -> bool {
        let Some(at) = self.victim(who) else { return false };
        let starting = self.cluster.borrow().is_starting(at);
        if op == DiskOp::Sync && starting && !self.may_damage(at) {
            return false;
        }
        let mut cluster = self.cluster.borrow_mut();
        let kinds: &'static [OpKind] = match op {
            DiskOp::Write => &[OpKind::Write, OpKind::WriteDurable],
            DiskOp::Sync => &[OpKind::WriteDurable, OpKind::Sync],
            DiskOp::Names => &[OpKind::Create, OpKind::Rename, OpKind::Remove, OpKind::SyncDir],
        };
        cluster.device(at).fail(kinds, DiskError::Io, (!sticky).then_some(1));
        cluster.note_disk_error(at);
        self.checks.disk_error(NodeId(at as u64 + 1));
        drop(cluster);
        if sticky {
            // The error lasts until the disk is repaired.
            self.schedule(6 * self.settings.election_timeout(), Due::Mend(at));
        }
        true
    }

    /// Returns true if every shard keeps an intact quorum when this node is damaged. A replica that
    /// lost its data, or belongs to a new cluster, counts as intact once it is a member.
    pub(super) fn may_damage(&self, at: usize) -> bool {
        let damaged = self.cluster.borrow().is_damaged(at);
        let can_spare = || self.operators.can_spare(at, self.settings.shards);
        damaged || can_spare() && self.cluster.borrow().created_shards.can_spare(at)
    }

    fn damage(&mut self, who: Who, what: Damage) -> bool {
        let Some(at) = self.victim(who).filter(|at| self.may_damage(*at)) else { return false };
        let mut cluster = self.cluster.borrow_mut();
        let disks = cluster.disks(at);
        let disk = &disks[self.rng.usize(..disks.len())];
        let done = match what {
            Damage::LostWrite => {
                disk.lose_next_write();
                true
            }
            Damage::Misdirected => {
                disk.misdirect_next_write();
                true
            }
            Damage::Lying => {
                cluster.device(at).set_lying(true);
                true
            }
            Damage::Rot | Damage::Unreadable | Damage::Stale => match self.some_block(disk) {
                None => false,
                Some((file, block)) => match what {
                    Damage::Rot => disk.rot(file, block, self.rng.u32(..)),
                    Damage::Stale => disk.make_stale(file, block),
                    _ => disk.make_unreadable(file, block),
                },
            },
        };
        if done {
            cluster.note_damage(at, what == Damage::Lying);
            self.checks.damaged(NodeId(at as u64 + 1));
        }
        done
    }

    /// Cuts a node's power and tampers with its files before it restarts.
    fn tamper(&mut self, who: Who, what: Tampering, down: Duration) -> bool {
        let Some(at) = self.victim(who).filter(|at| self.may_damage(*at)) else { return false };
        self.cluster.borrow_mut().crash(at, true);
        self.schedule(down, Due::Restart(at));
        let mut cluster = self.cluster.borrow_mut();
        let disk = &cluster.disks(at)[self.rng.usize(..cluster.disks(at).len())];
        // There are fewer snapshots than segments, but both should be hit equally often.
        let kind = if self.rng.bool() { "snap-" } else { "seg-" };
        let mut files = disk.durable_files();
        files.retain(|(name, ..)| name.starts_with(kind));
        self.rng.shuffle(&mut files);
        let done = match (what, &files[..]) {
            (Tampering::Missing, [(name, ..), ..]) => disk.lose_file(name),
            (Tampering::Swapped, [(a, _, bytes), rest @ ..]) if !rest.is_empty() => {
                // Prefer a file of the same kind and size, because that swap is harder to detect.
                let kind = a.rsplit('.').next();
                let alike = |(name, _, other): &&(String, u32, u64)| {
                    other == bytes && name.rsplit('.').next() == kind
                };
                let (b, ..) = rest.iter().find(alike).unwrap_or(&rest[0]);
                disk.swap_files(a, b)
            }
            _ => false,
        };
        if done {
            cluster.note_damage(at, false);
            self.checks.damaged(NodeId(at as u64 + 1));
        }
        true
    }

    /// Picks a random block that has durable content.
    fn some_block(&self, disk: &SimDisk) -> Option<(u32, u32)> {
        let files = disk.durable_files();
        let mut rng = self.world.rng_for(&format!("block at {:?}", self.world.now()));
        // Snapshots are smaller than the log, but both should be hit equally often.
        let snapshots = rng.bool();
        let blocks: Vec<(u32, u32)> = files
            .iter()
            .filter(|(name, ..)| name.starts_with("snap-") == snapshots)
            .flat_map(|(_, file, _)| disk.written_blocks(*file).into_iter().map(|b| (*file, b)))
            .collect();
        (!blocks.is_empty()).then(|| blocks[rng.usize(..blocks.len())])
    }
}
