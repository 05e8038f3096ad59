//! Interrupts backups, prunes and restores at their syncs.

use std::net::SocketAddr;
use std::path::PathBuf;

use coracle::backup::{Backups, NewCluster};
use serde::{Deserialize, Serialize};

use super::host::{CLUSTER_DIR, Host, NODE};
use super::{Accident, Child, with_seeds};
use crate::embedding::workload::{Outcome, connect};
use crate::support::child;
use crate::support::faulty_disk::{Call, FaultyDisk, Image, Loss, Trigger};
use crate::support::random::Random;

/// The first backup creates both of these directories.
const BACKUPS_DIR: &str = "backups/daily";

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
enum Task {
    /// Takes a full backup of the node with this peer address.
    BackUp(SocketAddr),
    Prune,
    Restore,
}

/// A task for a child process, and the mount point of its disk.
#[derive(Deserialize, Serialize)]
pub struct Job(Task, PathBuf);

impl Job {
    pub fn run(self) -> Outcome {
        let Self(task, disk) = self;
        let backups = Backups::new(disk.join(BACKUPS_DIR)).full(true);
        match task {
            Task::BackUp(peer) => _ = connect(&[peer])?.backup(&backups).wait()?,
            Task::Prune => _ = backups.prune(1)?,
            Task::Restore => _ = backups.restore(&NewCluster::new(disk.join(CLUSTER_DIR), 1))?,
        }
        Ok(())
    }
}

impl Task {
    /// Runs the task to its end, and then cuts the power.
    fn complete(self, disk: &mut FaultyDisk) {
        child::output(&mut child::command(&Child::Job(Job(self, disk.path()))));
        disk.cut_power(Loss::All);
    }

    /// Runs the task on a copy of `image`, with `accident` after `skip` syncs. Returns the disk, or
    /// `None` if the task has no more syncs.
    fn interrupt(
        self,
        image: &Image,
        accident: Accident,
        skip: u64,
        random: &mut Random,
    ) -> Option<FaultyDisk> {
        println!("{accident:?} after {skip} syncs of {self:?}");
        let mut disk = FaultyDisk::mount_image(image).unwrap();
        disk.inject(accident.fault(random), Trigger { call: Call::Sync, path: "*", skip });
        let output = child::command(&Child::Job(Job(self, disk.path()))).output().unwrap();
        if matches!(self, Self::Restore) && output.status.success() && disk.has_failed() {
            // The log replaces an empty segment that it could not sync. The result must be durable.
            disk.cut_power(Loss::All);
            assert!(disk.files().join(CLUSTER_DIR).join("node-1").exists());
            return Some(disk);
        }
        assert_eq!(output.status.success(), !disk.has_failed(), "{output:?}");
        disk.has_failed().then(|| {
            accident.finish(&mut disk, random);
            disk
        })
    }

    /// Calls `check` with the result of each accident at each sync.
    fn interrupt_everywhere(self, image: &Image, random: &mut Random, check: impl Fn(FaultyDisk)) {
        for accident in Accident::ALL {
            (0..).map_while(|skip| self.interrupt(image, accident, skip, random)).for_each(&check);
        }
    }
}

/// Verifies all backups on `disk`, and returns their numbers.
fn verified(disk: &FaultyDisk) -> Vec<u32> {
    let dir = disk.files().join(BACKUPS_DIR);
    let listed = if dir.exists() { Backups::new(&dir).list().unwrap() } else { Vec::new() };
    listed.iter().map(|it| Backups::new(&dir).number(it.number).verify().unwrap().number).collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn finished_backups_survive_and_listed_ones_are_whole() {
    with_seeds(|random| {
        let (host, _) = Host::with_data();
        let back_up = Task::BackUp(host.peer_address(NODE));
        let mut disk = FaultyDisk::mount().unwrap();
        back_up.complete(&mut disk);
        back_up.complete(&mut disk);
        assert_eq!(verified(&disk), [1, 2]);

        Task::Prune.interrupt_everywhere(&disk.image(Loss::All), random, |mut disk| {
            assert!(verified(&disk).contains(&2));
            Task::Prune.complete(&mut disk);
            assert_eq!(verified(&disk), [2]);
        });
        // The second attempt finds the directories and the packs of the first.
        back_up.interrupt_everywhere(&Image::empty(), random, |mut disk| {
            let earlier = verified(&disk).len();
            back_up.complete(&mut disk);
            assert_eq!(verified(&disk).len(), earlier + 1, "a finished backup is gone");
        });
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_restored_cluster_is_whole_or_absent() {
    with_seeds(|random| {
        let (host, writer) = Host::with_data();
        let mut disk = FaultyDisk::mount().unwrap();
        Task::BackUp(host.peer_address(NODE)).complete(&mut disk);
        drop(host);
        let image = disk.image(Loss::All);

        for accident in Accident::ALL {
            // A restore has too many syncs to try each with every seed.
            let attempt = |_| Task::Restore.interrupt(&image, accident, random.below(40), random);
            let mut disk = (0..100).find_map(attempt).expect("a restore syncs");
            if !disk.files().join(CLUSTER_DIR).join("node-1").exists() {
                Task::Restore.complete(&mut disk);
            }
            // The first start loads the tables and the feeds, as a replica does that is rebuilt.
            let mut host = Host::new(disk);
            for (path, syncs) in [("state/*", 8), ("state/*/*", 8), ("store/tables/*", 1)] {
                let trigger = Trigger { call: Call::Sync, path, skip: random.below(syncs) };
                host.interrupt_start(accident, trigger, random);
            }
            host.start();
            host.cut_power_after_snapshots();
            host.check(&writer);
        }
    });
}
