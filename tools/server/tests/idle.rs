//! Tests that an idle cluster uses almost no CPU.
//!
//! The bound is generous because tests are built without optimisation. The goal for a release build
//! is 3 % of one core. `CORACLE_IDLE_SECONDS` (default 2) sets the length of the measurement.

use std::time::{Duration, Instant};

use crate::support::cluster::Dev;
use crate::support::wait;

/// Maximum CPU usage of an idle three-node cluster in one process, as a fraction of one core.
const SHARE_MAX: f64 = 0.10;

#[test]
fn an_idle_cluster_uses_little_processor_time() {
    let dev = Dev::start(&["--shards", "16"]);
    let seconds = wait::from_env("CORACLE_IDLE_SECONDS", 2);
    // The cluster may still be electing leaders and preparing segments, so retry until a window has
    // low usage. On timeout, the error shows the last value.
    wait::until("an idle window", Duration::from_secs(30 * seconds), || {
        let (cpu, start) = (dev.process().cpu_seconds(), Instant::now());
        std::thread::sleep(Duration::from_secs(seconds));
        let share = (dev.process().cpu_seconds() - cpu) / start.elapsed().as_secs_f64();
        println!("{:.2} % of one core", share * 100.0);
        if share <= SHARE_MAX { Ok(()) } else { Err(format!("{:.2} %", share * 100.0)) }
    });
}
