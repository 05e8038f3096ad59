//! Cuts the power and fails syncs under the real files of tables, feeds and backups.
//!
//! The files are on a [`FaultyDisk`], which knows what was synced, and begins each fault at a chosen
//! call. A cluster has one node, so that no other replica can make up for a loss.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `CORACLE_FAULT_SEED` | seed for the order and the details of the faults, but not for the timing | 1 |
//! | `CORACLE_FAULT_MINUTES` | how long each test goes on with further seeds | 0 |

mod backups;
mod host;
mod shards;

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::workload::{self, Role};
use crate::support::faulty_disk::{Fault, FaultyDisk, Loss};
use crate::support::random::Random;
use crate::support::{child, wait};

#[derive(Deserialize, Serialize)]
enum Child {
    Node(Role),
    Job(backups::Job),
}

/// A failure that hits a process at a chosen call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Accident {
    /// The call fails, and the process goes on.
    Error,
    /// The process dies, and the next one finds its unsynced changes in the page cache.
    Crash,
    PowerCut,
}

impl Accident {
    /// The power cut comes last, because it exposes what the others have left unsynced.
    const ALL: [Self; 3] = [Self::Error, Self::Crash, Self::PowerCut];

    fn fault(self, random: &mut Random) -> Fault {
        match self {
            Self::Error => Fault::FailOnce([libc::EIO, libc::ENOSPC][random.below(2) as usize]),
            Self::Crash | Self::PowerCut => Fault::Freeze,
        }
    }

    /// Prepares the disk for the next process, once the last has ended.
    fn finish(self, disk: &mut FaultyDisk, random: &mut Random) {
        if self == Self::PowerCut {
            let losses = [Loss::All, Loss::SomePages { seed: random.bits() }];
            disk.cut_power(losses[random.below(2) as usize]);
        }
        disk.repair();
    }
}

/// Runs `test` for each seed, unless this process is one of its children.
fn with_seeds(test: impl Fn(&mut Random)) {
    child::main(|child| match child {
        Child::Node(role) => workload::run(role),
        Child::Job(job) => job.run().unwrap(),
    });
    let end = Instant::now() + Duration::from_mins(wait::from_env("CORACLE_FAULT_MINUTES", 0));
    for seed in wait::from_env("CORACLE_FAULT_SEED", 1).. {
        println!("CORACLE_FAULT_SEED={seed}");
        test(&mut Random::new(seed));
        if Instant::now() >= end {
            break;
        }
    }
}
