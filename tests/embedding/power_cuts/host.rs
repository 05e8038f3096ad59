//! The only node of a cluster, and its disk.

use super::{Accident, Child};
use crate::embedding::workload::control::ask;
use crate::embedding::workload::node::Request;
use crate::embedding::workload::writer::{KINDS, Writer};
use crate::embedding::workload::{Role, check};
use crate::support::faulty_disk::{FaultyDisk, Loss, Trigger};
use crate::support::harness::{Harness, extends_harness};
use crate::support::random::Random;
use crate::support::wait::{self, SOON};

pub const NODE: u64 = 1;

/// The parent of the data directory on the disk.
pub const CLUSTER_DIR: &str = "cluster";

pub struct Host {
    // Declared first, so that the node ends before its disk is unmounted.
    harness: Harness,
    pub disk: FaultyDisk,
    /// The number of shards, with the catalog.
    shards: usize,
}

extends_harness!(Host);

impl Host {
    /// Prepares a node for a disk that has the shards of [`Host::with_data`].
    pub fn new(disk: FaultyDisk) -> Self {
        Self { harness: Harness::new(), disk, shards: 2 * KINDS.len() + 1 }
    }

    /// Starts a new cluster, and writes to a fixed and a created shard of each kind.
    pub fn with_data() -> (Self, Writer) {
        let mut host = Self { shards: KINDS.len() + 1, ..Self::new(FaultyDisk::mount().unwrap()) };
        host.start();
        let mut writer = Writer::new(0, &[host.peer_address(NODE)]).unwrap();
        writer.add_shards().unwrap();
        host.shards += KINDS.len();
        writer.write().unwrap();
        (host, writer)
    }

    fn launch(&mut self) {
        let data_dir = self.disk.path().join(CLUSTER_DIR).join("node-1");
        let (members, control) = (vec![self.member(NODE)], self.admin_address(NODE));
        self.start_child(
            NODE,
            &Child::Node(Role::Node { id: NODE, members, data_dir, control, has_albums: false }),
        );
    }

    /// Starts the node, which must recover without help.
    pub fn start(&mut self) {
        self.launch();
        self.insist("the replicas to recover", &Request::IsCaughtUp(self.shards));
    }

    /// Starts the node, and ends it with `accident` at `trigger`, or else once it has recovered.
    pub fn interrupt_start(&mut self, accident: Accident, trigger: Trigger, random: &mut Random) {
        self.disk.inject(accident.fault(random), trigger);
        self.launch();
        wait::until("the fault or the recovery", 3 * SOON, || match self.disk.has_failed() {
            true => Ok(()),
            false => ask(self.admin_address(NODE), &Request::IsCaughtUp(self.shards)),
        });
        self.kill(NODE);
        println!(
            "{accident:?} during a start, at {trigger:?}; reached: {}",
            self.disk.has_failed()
        );
        accident.finish(&mut self.disk, random);
    }

    /// Takes snapshots, so that the log no longer covers for the files, and restarts the node with
    /// only what it has synced.
    pub fn cut_power_after_snapshots(&mut self) {
        println!("a power cut after snapshots");
        self.insist("snapshots", &Request::Snapshot);
        self.kill(NODE);
        self.disk.cut_power(Loss::All);
        self.start();
    }

    #[track_caller]
    pub fn check(&mut self, writer: &Writer) {
        check::node(self.peer_address(NODE), &writer.histories).unwrap();
        self.assert_healthy();
    }

    /// Repeats `request` until it succeeds.
    #[track_caller]
    fn insist(&mut self, what: &str, request: &Request) {
        wait::until(what, 3 * SOON, || {
            let reply = ask(self.admin_address(NODE), request);
            self.assert_healthy();
            reply
        });
    }

    #[track_caller]
    fn assert_healthy(&mut self) {
        self.assert_running();
        // A power cut can tear an append, or come between the two copies of a small file.
        let is_normal =
            |line: &str| line.contains("is torn or") || line.contains("its second copy");
        for line in self.node(NODE).output().lines().filter(|line| !is_normal(line)) {
            let alarms = ["ERROR", "damaged", "corrupt", "panicked"];
            assert!(!alarms.iter().any(|alarm| line.contains(alarm)), "{line}");
        }
    }
}
