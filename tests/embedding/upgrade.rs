//! Upgrades the processes of an `App` node by node from the last release, while a client of each
//! release writes to every kind of shard.

use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use super::workload::album::{self, Album};
use super::workload::control::ask;
use super::workload::writer::{History, KINDS};
use super::workload::{self, Role, check, node, writer};
use crate::support::harness::{Harness, extends_harness};
use crate::support::wait::{self, SOON};
use crate::support::{child, released};

const NODES: [u64; 3] = [1, 2, 3];

// The harness numbers the writers like nodes.
const OLD_WRITER: u64 = 4;
const NEW_WRITER: u64 = 5;
const WRITERS: [u64; 2] = [OLD_WRITER, NEW_WRITER];

/// A writer's shortest pause between two rounds. It pauses for longer after a slow round, so that a
/// busy machine does not get more data to check.
const PAUSE_MIN: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
enum Release {
    Old,
    New,
}

struct Upgrade {
    harness: Harness,
    /// The number of shards, with the catalog.
    shards: usize,
    /// The peer protocol that all nodes were last seen to support.
    floor: u8,
    has_albums: bool,
}

extends_harness!(Upgrade);

impl Upgrade {
    fn begin(has_albums: bool) -> Self {
        let shards = KINDS.len() + if has_albums { 3 } else { 1 };
        let mut this = Self { harness: Harness::new(), shards, floor: 0, has_albums };
        NODES.into_iter().for_each(|id| this.start(id, Release::Old));
        this.wait_for_floor(9);
        for (id, release) in [(OLD_WRITER, Release::Old), (NEW_WRITER, Release::New)] {
            this.start(id, release);
            this.wait("a writer", |this| ask(this.admin_address(id), &writer::Request::IsReady));
        }
        this
    }

    fn start(&mut self, id: u64, release: Release) {
        println!("process {id} starts with the release {release:?}");
        let control = self.admin_address(id);
        let role = if NODES.contains(&id) {
            let members = NODES.map(|id| self.member(id)).into();
            Role::Node {
                id,
                members,
                data_dir: self.data_dir(id),
                control,
                has_albums: self.has_albums,
            }
        } else {
            Role::Writer {
                number: id,
                peers: NODES.map(|id| self.peer_address(id)).into(),
                control,
            }
        };
        match release {
            Release::New => self.start_child(id, &role),
            Release::Old => {
                let mut command = Command::new(released::built("workload", "5491e23c"));
                command.arg(serde_json::to_string(&role).unwrap());
                self.start_command(id, command);
            }
        }
    }

    #[track_caller]
    fn wait(&mut self, what: &str, condition: impl Fn(&Self) -> Result<(), String>) {
        wait::until(what, 3 * SOON, || {
            self.assert_running();
            condition(self)
        });
    }

    /// Repeats `request` until it succeeds on all nodes.
    #[track_caller]
    fn ask_nodes(&mut self, what: &str, request: &node::Request) {
        self.wait(what, |it| {
            NODES.map(|id| ask(it.admin_address(id), request)).into_iter().collect()
        });
    }

    #[track_caller]
    fn ask_writers(&self, writers: [u64; 2], request: &writer::Request) {
        for id in writers {
            assert_eq!(ask(self.admin_address(id), request), Ok(()), "writer {id}");
        }
    }

    /// Waits until every node has stored that all members support this peer protocol.
    #[track_caller]
    fn wait_for_floor(&mut self, protocol: u8) {
        for id in NODES {
            self.wait("the version floor", |this| this.has_floor(id, protocol));
        }
        self.floor = protocol;
    }

    fn catch_up(&mut self) {
        self.ask_nodes("all replicas to catch up", &node::Request::IsCaughtUp(self.shards));
    }

    /// Adds a shard of each kind, which the first of `writers` creates.
    fn add_shards(&mut self, writers: [u64; 2]) {
        self.ask_writers(writers, &writer::Request::AddShards);
        self.shards += KINDS.len();
        self.catch_up();
    }

    /// Lets node `id` lead all shards for at least one round of writes.
    fn lead(&mut self, id: u64) {
        self.ask_nodes("the new leader", &node::Request::Follow(id));
        self.ask_writers(WRITERS, &writer::Request::Write);
    }

    /// Restarts node `id` on snapshots, and on log entries after them.
    fn replace(&mut self, id: u64, release: Release) {
        self.wait("snapshots", |this| ask(this.admin_address(id), &node::Request::Snapshot));
        self.ask_writers(WRITERS, &writer::Request::Write);
        self.kill(id);
        self.start(id, release);
        self.catch_up();
    }

    /// Restarts node `id` without its data, so that it gets every shard from the leader.
    fn rebuild(&mut self, id: u64, release: Release) {
        self.ask_nodes("snapshots", &node::Request::Snapshot);
        self.kill(id);
        self.wipe(id);
        self.start(id, release);
        self.catch_up();
        self.wait_for_output(id, "snapshot installed");
    }

    /// Runs `steps` while both writers write. No write may fail.
    fn under_load(&mut self, steps: impl FnOnce(&mut Self)) {
        thread::scope(|scope| {
            let _stop_on_drop = WRITERS.map(|id| {
                let (control, (stop, stopped)) = (self.admin_address(id), mpsc::channel::<()>());
                scope.spawn(move || {
                    let mut pause = Duration::ZERO;
                    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                        let start = Instant::now();
                        assert_eq!(ask(control, &writer::Request::Write), Ok(()), "writer {id}");
                        pause = PAUSE_MIN.max(2 * start.elapsed());
                    }
                });
                stop
            });
            steps(self);
        });
    }

    /// Has both writers check their writes on every node, and compare the replicas.
    #[track_caller]
    fn check(&self) {
        let is_mixed = self.floor < 10;
        self.ask_writers(WRITERS, &writer::Request::Verify { is_mixed });
        for id in NODES {
            self.ask_writers(WRITERS, &writer::Request::Check(self.peer_address(id)));
            let log = fs::read_to_string(self.log(id)).unwrap();
            let is_alarm = |line: &&str| line.contains("ERROR") || line.contains("panicked");
            assert_eq!(log.lines().find(is_alarm), None, "node {id}");
        }
    }
}

#[test]
#[ignore = "needs .ci/build-releases"]
fn an_app_of_5491e23c_is_upgraded_node_by_node() {
    child::main(workload::run);
    let mut cluster = Upgrade::begin(false);
    cluster.add_shards([OLD_WRITER, NEW_WRITER]);
    cluster.under_load(|cluster| {
        cluster.lead(1);
        cluster.replace(1, Release::New);
        cluster.lead(3);
        cluster.replace(2, Release::New);
        cluster.lead(2);
    });
    cluster.add_shards([NEW_WRITER, OLD_WRITER]);
    cluster.check();

    // Node 2 goes back, and each release sends snapshots to the other.
    cluster.under_load(|cluster| {
        cluster.replace(2, Release::Old);
        cluster.lead(1);
        cluster.rebuild(3, Release::Old);
        cluster.lead(2);
        cluster.rebuild(1, Release::New);
    });
    cluster.check();

    cluster.under_load(|cluster| {
        cluster.replace(2, Release::New);
        cluster.wait_for_floor(9);
        cluster.replace(3, Release::New);
        cluster.wait_for_floor(10);
        cluster.lead(3);
        // Node 1 replays entries from before the end of the upgrade.
        cluster.kill(1);
        cluster.start(1, Release::New);
        cluster.catch_up();
    });
    cluster.check();

    // An upgraded client reads from the positions that the old one has saved.
    let file = cluster.path("histories.json");
    ask(cluster.admin_address(OLD_WRITER), &writer::Request::Save(file.clone())).unwrap();
    let histories: Vec<History> = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    check::node(cluster.peer_address(1), &histories).unwrap();
}

#[test]
#[ignore = "needs .ci/build-releases"]
fn replayed_fields_of_50_mib_and_an_idle_shard_with_older_types_are_upgraded_node_by_node() {
    const PAGE_BYTES: usize = 1 << 20;
    child::main(workload::run);
    let mut cluster = Upgrade::begin(true);
    let client = workload::connect(&NODES.map(|id| cluster.peer_address(id))).unwrap();
    let [large, small] =
        [0, 1].map(|at| client.shard::<Album>((KINDS.len() + at) as u32).wait().unwrap());
    assert_eq!(small.write(&album::Command::Add(1)).wait(), Ok((1, 1)));
    let mut pages = 0;
    let mut add_page = || {
        pages += 1;
        assert_eq!(
            large.write(&album::Command::Add(PAGE_BYTES)).wait(),
            Ok((pages, pages * PAGE_BYTES))
        );
    };
    for _ in 0..50 {
        add_page();
    }
    cluster.under_load(|cluster| {
        for id in NODES {
            cluster.replace(id, Release::New);
            add_page();
        }
        cluster.wait_for_floor(10);
        add_page();
    });
    cluster.check();
    assert_eq!(small.write(&album::Command::Add(1)).wait(), Ok((2, 2)));
    for shard in [large, small] {
        wait::until("equal replicas", SOON, || match shard.verify().wait() {
            Ok(found) if found.is_consistent() => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}
