//! The barrier and the steps of an upgrade, across nodes, cores and kinds.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle::bytes::{Bytes, BytesMut};
use coracle::durable::Durable;
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::status::{UpgradeState, UpgradeWait};
use coracle::versions::{self, Schema};
use coracle::{App, Apply, Kind, Node, NodeId, ShardId, ShardSpec, StateMachine};
use coracle_engine::core::CoreMetrics;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, open, quick_elections, until};
use crate::support::wait::{self, SOON};

/// The number of steps before the switch, and again after it.
const STEPS: u8 = 20;

/// Stores the first byte of each command, and replies with the version in effect. It cannot migrate
/// a `!`, and needs steps for a `#`.
struct Cell {
    version: u32,
    value: u8,
    steps: u8,
    before_step: Arc<dyn Fn() + Send + Sync>,
    buffer: SnapshotBuffer,
}

impl StateMachine for Cell {
    fn schema(&self) -> Schema {
        Schema::new(self.version)
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.value = entry.payload[0];
        reply.extend([versions::in_effect() as u8, self.steps]);
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn serve_upgrade(&mut self, request: Request<'_>) -> Answer {
        let step = Answer::Step(vec![self.steps + 1].into());
        match (request, self.value) {
            (Request::Try { .. }, b'!') => Answer::Failed("it is too loud".to_owned()),
            (Request::Try { .. }, b'#') if self.steps < STEPS => step,
            (Request::NextStep, _)
                if (1..STEPS * versions::in_effect() as u8).contains(&self.steps) =>
            {
                step
            }
            (Request::Apply { step, .. }, _) => {
                (self.before_step)();
                self.steps = step[0];
                Answer::Done
            }
            _ => Answer::Done,
        }
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(vec![self.value, self.steps])
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(bytes) = self.buffer.take(part)? {
            (self.value, self.steps) = (bytes[0], bytes[1]);
        }
        Ok(())
    }
}

fn app(version: u32) -> App {
    app_with(version, Arc::new(|| ()))
}

fn app_with(version: u32, before_step: Arc<dyn Fn() + Send + Sync>) -> App {
    let cell = move |_| Cell {
        version,
        value: 0,
        steps: 0,
        before_step: before_step.clone(),
        buffer: SnapshotBuffer::default(),
    };
    App::new().fixed("memory", Kind::bytes(cell.clone()), 2).kind("disk", Durable::in_memory(cell))
}

fn metrics(cluster: &Cluster) -> Vec<CoreMetrics> {
    cluster.handles().iter().flat_map(|node| block_on(node.metrics())).collect()
}

/// Waits until a leader gives this reason, and checks that nothing has begun to switch.
#[track_caller]
fn await_obstacle(cluster: &Cluster, is_expected: impl Fn(UpgradeWait) -> bool) {
    wait::until("the reason for the wait", SOON, || {
        let all = metrics(cluster);
        let mut shards = all.iter().flat_map(|core| &core.shards);
        assert!(shards.all(|it| it.version_in_effect == 1 && it.upgrade != UpgradeState::Working));
        let waits = Vec::from_iter(all.iter().filter_map(|core| core.upgrade_wait));
        let agree = !waits.is_empty() && waits.iter().all(|it| is_expected(*it));
        agree.then_some(()).ok_or(format!("{waits:?}"))
    });
}

#[track_caller]
fn await_upgrade(cluster: &Cluster, except: &[ShardId]) {
    wait::until("the end of the upgrade", SOON, || {
        let shards = metrics(cluster).into_iter().flat_map(|core| core.shards);
        let left = Vec::from_iter(shards.filter(|it| it.upgrade != UpgradeState::None));
        left.iter().map(|it| &it.shard).eq(except).then_some(()).ok_or(format!("{left:?}"))
    });
}

#[test]
fn one_replica_holds_up_the_shards_of_all_nodes_cores_and_kinds() {
    let mut cluster = Cluster::with_cores(3, 2, 2);
    let client = cluster.start_app(&app(1));
    let create = |name: &str| {
        client.create::<Bytes>(name, ShardSpec::new("disk").replicas(1)).wait().unwrap()
    };
    let wide = client.create::<Bytes>("wide", "disk").wait().unwrap();
    let large = [open::<Bytes>(&client, ShardId(0)), open(&client, ShardId(1)), wide];
    let small = ["a", "b", "c"].map(create);
    large.iter().for_each(|shard| drop(shard.write("#").wait().unwrap()));
    small.iter().for_each(|shard| drop(shard.write(".").wait().unwrap()));

    (0..2).for_each(|at| cluster.start(at, |config| Node::for_app(config, &app(2))));
    await_obstacle(&cluster, |it| it == UpgradeWait::OldProgram(NodeId(3)));

    // This replica goes bad after it has passed.
    let passed = wait::until("a rehearsal", SOON, || {
        let shards = metrics(&cluster).into_iter().flat_map(|core| core.shards);
        let mut passed = shards.filter(|it| it.upgrade == UpgradeState::Passed);
        passed.find_map(|it| small.iter().find(|shard| shard.id() == it.shard)).ok_or(String::new())
    });
    passed.write("!").wait().unwrap();
    cluster.stop(2);
    await_obstacle(&cluster, |it| it == UpgradeWait::Silent(NodeId(3)));
    cluster.start(2, |config| Node::for_app(config, &app(2)));
    await_obstacle(&cluster, |it| matches!(it, UpgradeWait::Failed(_, id) if id == passed.id()));
    assert_eq!(create("during").write(".").wait().unwrap(), [1, 0][..]);

    for node in cluster.handles() {
        block_on(node.exclude_from_upgrade(&[passed.id()], Some(2))).unwrap();
    }
    await_upgrade(&cluster, &[passed.id()]);
    for shard in &large {
        assert_eq!(shard.write(".").wait().unwrap(), [2, 2 * STEPS][..]);
    }
    assert_eq!(create("after").write(".").wait().unwrap(), [2, 0][..]);
    assert_eq!(passed.write(".").wait().unwrap(), [1, 0][..]);
    await_upgrade(&cluster, &[]);
}

/// The follower's own build may fail the steps, which only its next trial would show.
#[test]
fn a_switch_waits_for_a_follower_that_has_yet_to_apply_the_steps() {
    let mut cluster = Cluster::new(3, 2).with(quick_elections);
    cluster = cluster.with(|config| config.priority = -i8::from(config.id == NodeId(3)));
    let shard = cluster.start_app(&app(1)).create::<Bytes>("wide", "disk").wait().unwrap();
    shard.write("#").wait().unwrap();
    let gate = Arc::new(Mutex::new(()));
    let closed = gate.lock().unwrap();
    let shared = gate.clone();
    let held = app_with(2, Arc::new(move || drop(shared.lock())));
    // The steps must outlast a survey, whose replies count for one election timeout.
    let paced = app_with(2, Arc::new(|| std::thread::sleep(Duration::from_millis(50))));
    cluster.start(2, |config| Node::for_app(config, &held));
    (0..2).for_each(|at| cluster.start(at, |config| Node::for_app(config, &paced)));

    until("the steps", || shard.write("#").wait().ok().filter(|reply| reply[1] >= STEPS));
    let slow = Some(UpgradeWait::Rehearsal(NodeId(3), shard.id()));
    until("the reason", || metrics(&cluster).into_iter().find(|it| it.upgrade_wait == slow));
    assert_eq!(shard.write("#").wait().unwrap(), [1, STEPS][..]);
    drop(closed);
    await_upgrade(&cluster, &[]);
}
