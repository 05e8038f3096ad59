//! Checks that space-freeing commands are still accepted when disks fill up and stay full.

use std::ops::Range;
use std::time::Duration;

use coracle_engine::limits::DISK_LOOK_INTERVAL;

use super::{Driver, Failure};
use crate::workload::Workload;

/// Free space left for each core, in segments.
const ROOM_SEGMENTS: Range<u64> = 6..12;

/// Number of clients that fill the logs. Each performs at most `OPERATIONS` operations.
const CLIENTS: u32 = 8;
const OPERATIONS: u32 = 600;

impl<W: Workload> Driver<W> {
    /// Leaves little free space on all nodes, or on all but one. Clients write until they are
    /// refused, and all nodes may lose power. Deletes must then succeed in every shard before any
    /// capacity is added.
    pub(super) fn fill_up(&mut self) -> Result<(), Failure> {
        if !self.settings.fills_up {
            return Ok(());
        }
        let sound = self.sound();
        self.world.story(|| "the disks fill up".to_owned());
        // Sometimes leave one node's disk unlimited. If that node leads, it must not accept entries
        // that its followers cannot store.
        let roomy = self.rng.usize(..2 * sound.len());
        for at in sound.iter().filter(|at| sound.len() == 1 || sound.get(roomy) != Some(*at)) {
            let mut room = self.rng.u64(ROOM_SEGMENTS);
            if self.settings.nodes == 1 {
                room = room / 2 + 1; // otherwise snapshots free space before any write is refused
            }
            let segments = room * u64::from(self.settings.cores[*at]);
            let cluster = self.cluster.borrow();
            let device = cluster.device(*at);
            device.set_capacity(Some(device.used() + segments * self.settings.segment_bytes));
        }
        // Give the nodes time to poll their free space, as they would before a real disk fills up.
        let noticed = self.world.now() + 2 * DISK_LOOK_INTERVAL;
        self.advance(noticed, &|_| false)?;
        // Only a single node must always accept deletes. Followers may use up their reserved space
        // on entries that were already in flight, and deletes then wait for a snapshot.
        self.clients.expect_reserves(self.settings.nodes == 1);
        let end = self.world.now() + 20 * self.settings.election_timeout();
        for client in 3000..3000 + CLIENTS {
            self.clients.start(client, OPERATIONS, Duration::from_millis(1), end);
        }
        // Also delete while writes are being refused. Start immediately, because a snapshot will
        // soon free space.
        let soon = self.world.now() + self.settings.election_timeout() * self.rng.u32(1..10);
        self.advance(soon, &|driver| driver.clients.met_full_disk())?;
        self.clients.start_freeing_space(3900);
        self.advance(end + self.time_limit(), &|driver| driver.clients.are_done())?;
        if self.rng.bool() {
            self.power_cycle(&sound);
        }
        self.clients.start_freeing_space(4000);
        let deadline = self.world.now() + self.time_limit();
        if !self.advance(deadline, &|driver| driver.clients.are_done())? {
            let message = format!(
                "nothing could be deleted within {:?} while the disks were full: {}",
                self.time_limit(),
                self.checks.describe()
            );
            return Err(self.failure("unblocks", message));
        }
        self.clients.expect_reserves(false);
        for at in &sound {
            self.cluster.borrow().device(*at).set_capacity(None);
        }
        Ok(())
    }
}
