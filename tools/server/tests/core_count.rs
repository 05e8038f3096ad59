//! Tests of a node that restarts with another number of cores.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::confine::Confinement;
use crate::support::load::Load;
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::random::Random;
use crate::support::snapshots::save;
use crate::support::wait::{self, SOON};

/// The node that changes. One of the others dials it, and it dials the other.
const NODE: u64 = 2;

fn start(cluster: &mut Cluster, cores: u16) {
    let mut arguments = cluster.arguments(NODE);
    let at = arguments.iter().position(|word| word == "--cores").unwrap();
    arguments[at + 1] = cores.to_string();
    cluster.start_coracle(NODE, &arguments, Confinement::default());
}

fn wait_for_identity(dir: &Path, line: &str) {
    wait::until(line, SOON, || {
        let text = fs::read_to_string(dir.join("coracle.toml")).map_err(|it| it.to_string())?;
        if text.lines().any(|found| found == line) { Ok(()) } else { Err(text) }
    });
}

/// `CORACLE_TEST_CORE_CHANGES` sets the number of changes.
#[test]
fn a_node_goes_from_one_core_to_two_and_back_although_it_is_killed() {
    let mut cluster = Cluster::start();
    let dir = cluster.data_dir(NODE);
    wait_for_identity(&dir, "format = 5");
    let (load, mut random) = (Load::start(&cluster, 1, 1), Random::new(1));
    load.wait_for_more(20);
    save(&cluster, NODE, "saved");
    let mut window = Duration::from_millis(500);
    for change in 0..wait::from_env("CORACLE_TEST_CORE_CHANGES", 2) {
        let cores = 2 - change as u16 % 2;
        cluster.kill(NODE);
        // The scrub may not have saved its position yet.
        fs::write(dir.join("core-000/scrub"), "").unwrap();
        // The delay only selects the moment of the kill. Every moment must be safe.
        for _ in 0..2 {
            start(&mut cluster, cores);
            std::thread::sleep(window * random.below(100) as u32 / 100);
            cluster.kill(NODE);
        }
        let began = Instant::now();
        start(&mut cluster, cores);
        wait_for_identity(&dir, &format!("cores = {cores}"));
        window = window.max(began.elapsed());
        let mark = format!("change-{change}");
        writes_go_on(&cluster, &mark);
        assert_eq!(dir.join("core-001").exists(), cores == 2);
        if cores == 1 {
            catches_up(&cluster, NODE, &mark);
        }
    }
    load.verify(&mut cluster);

    // The node is needed for every write, which it can be only if it has kept its vote.
    cluster.kill(3);
    cluster.kill(NODE);
    start(&mut cluster, 2);
    writes_go_on(&cluster, "without-3");
}
