//! Kills nodes at random moments, including while they start and during transfers.

use std::thread;
use std::time::Duration;

use super::cluster::{CHECKPOINT, Cluster, NODES, TRANSFER_BEGUN, TRANSFER_DONE};
use super::load::{self, Load};
use super::node::Commands;
use crate::support::child;
use crate::support::random::Random;
use crate::support::wait;

struct Run {
    cluster: Cluster,
    load: Load,
    random: Random,
    kills: u64,
}

impl Run {
    /// Picks the moment of the next fault. Nothing depends on its length.
    fn pause(&mut self, ms_max: u64) {
        thread::sleep(Duration::from_micros(self.random.below(1000 * ms_max)));
    }

    fn kill(&mut self, ids: &[u64]) {
        self.cluster.assert_running();
        ids.iter().for_each(|id| self.cluster.node(*id).signal(libc::SIGKILL));
        ids.iter().for_each(|id| self.cluster.kill(*id));
        self.kills += ids.len() as u64;
    }

    fn kill_while_starting(&mut self, id: u64) {
        self.kill(&[id]);
        self.cluster.start(id);
        self.pause(150);
        self.kill(&[id]);
    }

    /// Keeps node `id` down while the others fill a segment of their logs.
    fn fall_behind(&mut self, id: u64) {
        self.kill(&[id]);
        self.load.fill_segment();
        self.cluster.start(id);
    }

    /// Lets node `id` fall behind until a transfer has completed. An interrupted one is not repeated
    /// if its data had arrived, or if the next leader still has the entries.
    fn complete_a_transfer(&mut self, id: u64) {
        for _ in 0..20 {
            if self.cluster.ever_logged(TRANSFER_DONE) > 0 {
                return;
            }
            self.fall_behind(id);
            self.cluster.start_all();
        }
    }

    /// Lets node `id` fall behind the log, and kills `victims` while it receives a shard.
    fn kill_during_transfer(&mut self, id: u64, victims: &[u64]) {
        let is_receiving = |cluster: &Cluster| {
            let output = cluster.node(id).output();
            output.matches(TRANSFER_BEGUN).count() > output.matches(TRANSFER_DONE).count()
        };
        for _ in 0..20 {
            self.fall_behind(id);
            self.cluster.wait("a transfer, or the node to catch up", |cluster| {
                if is_receiving(cluster) { Ok(()) } else { cluster.is_caught_up(id) }
            });
            self.pause(20);
            if is_receiving(&self.cluster) {
                return self.kill(victims);
            }
        }
        panic!("node {id} was never seen receiving a shard");
    }
}

#[test]
fn kills_lose_nothing_and_apply_nothing_twice() {
    child::main(super::node::run);
    let kills = wait::from_env("CORACLE_STORE_KILLS", 6);
    let mut cluster = Cluster::new(Commands::Numbered);
    cluster.start_all();
    let load = Load::start(&cluster);
    cluster.wait_for_compactions();

    let mut run = Run { cluster, load, random: Random::new(load::seed()), kills: 0 };
    let mut round = 0;
    while run.kills < kills || round < 3 {
        let mut ids = NODES;
        ids.rotate_left(run.random.below(3) as usize);
        run.pause(200);
        // Even the shortest run has the first three kinds.
        match if round < 3 { round } else { run.random.below(10) } {
            0 => run.kill_during_transfer(ids[0], &ids[..1]),
            1 => run.kill(&ids),
            2 | 3 => run.kill_while_starting(ids[0]),
            4 => run.kill_during_transfer(ids[0], &ids[1..]),
            5 => run.kill(&ids[..2]),
            _ => run.kill(&ids[..1]),
        }
        run.pause(200);
        run.cluster.start_all();
        run.load.wait_for_progress(&mut run.cluster);
        round += 1;
    }
    run.complete_a_transfer(NODES[0]);

    let Run { mut cluster, load, kills, .. } = run;
    cluster.wait_for_compactions();
    load.finish(&mut cluster);
    let [checkpoints, transfers] = [CHECKPOINT, TRANSFER_DONE].map(|it| cluster.ever_logged(it));
    println!("{kills} kills in {round} rounds, {checkpoints} checkpoints, {transfers} transfers");
    assert!(transfers > 0);
    for id in NODES {
        assert!(!cluster.state(id, "store.damaged").exists(), "a kill has damaged node {id}");
    }
}
