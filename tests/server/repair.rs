//! Tests that a node with a damaged log or snapshots repairs itself while the others run, and that
//! no client reads damaged data. `CORACLE_REPAIRS` sets the number of corruptions (default 12).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::cluster::{Cluster, NODES};
use crate::support::ledger::Ledger;
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::random::Random;
use crate::support::replicas;
use crate::support::snapshots::{HARMS, info_number, manifests, name_of, save, segments};
use crate::support::wait::{self, SOON, from_env};

/// Small segments so that several are sealed, snapshots only on request, and a small in-memory log.
const SETTINGS: &str = "--segment-mib 16 --log-memory-mib 16 --snapshot-log-mib 1000000";

/// Starts three nodes with sealed segments, snapshots, and further writes after the snapshots.
fn filled() -> (Cluster, Ledger) {
    let cluster = Cluster::start_with(SETTINGS);
    let mut ledger = Ledger::new(16 << 10);
    ledger.write_rounds(&cluster, 16, 12);
    for id in 1..=NODES {
        save(&cluster, id, &format!("saved-{id}"));
    }
    ledger.write_rounds(&cluster, 16, 4);
    (cluster, ledger)
}

/// Returns the files that hold a node's acknowledged data.
fn files(cluster: &Cluster, id: u64) -> Vec<PathBuf> {
    let snapshots = manifests(cluster, id).into_values();
    let snapshots = snapshots.flat_map(|files| [files.manifest, files.chunks]);
    segments(cluster, id).into_iter().chain(snapshots).collect()
}

/// Flips one bit in a written part of a file and returns its byte offset.
fn flip_a_bit(path: &Path, random: &mut Random) -> u64 {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let len = file.metadata().unwrap().len();
    let mut byte = [0; 1];
    // Most of a new segment is unused zeros, so look for a non-zero byte.
    let place = (0..10_000).map(|_| random.below(len)).find(|place| {
        file.read_exact_at(&mut byte, *place).unwrap();
        byte[0] != 0
    });
    let place = place.unwrap_or(0);
    file.read_exact_at(&mut byte, place).unwrap();
    file.write_all_at(&[byte[0] ^ 1 << random.below(8)], place).unwrap();
    file.sync_all().unwrap();
    place
}

/// Checks that a node started on damaged files recovers without intervention, and that reads are
/// correct in the meantime.
#[track_caller]
fn gets_whole(cluster: &mut Cluster, ledger: &Ledger, id: u64, mark: &str) {
    writes_go_on(cluster, mark);
    ledger.verify(cluster);
    catches_up(cluster, id, mark);
    wait::until(&format!("node {id} to count again"), SOON, || {
        let of = |name| info_number(cluster, id, name);
        match (of("shards_returning")?, of("shards_halted")?) {
            (0, 0) => Ok(()),
            (returning, halted) => {
                Err(format!("{returning} replicas are recovering, {halted} are halted"))
            }
        }
    });
    let differences = replicas::compare(cluster);
    assert!(differences.is_empty(), "{mark}: replicas differ: {differences:#?}");
    cluster.assert_running();
}

#[test]
fn one_flipped_bit_anywhere_is_repaired_without_a_command() {
    let (mut cluster, ledger) = filled();
    let mut random = Random::new(from_env("CORACLE_SEED", 16));
    for round in 0..from_env("CORACLE_REPAIRS", 12) {
        let id = round % NODES + 1;
        let files = files(&cluster, id);
        let file = &files[random.below(files.len() as u64) as usize];
        let place = flip_a_bit(file, &mut random);
        let mark = format!("round {round}, node {id}, {} at {place}", name_of(file));
        println!("{mark}");
        if random.below(2) == 0 {
            cluster.kill(id)
        } else {
            drop(cluster.terminate(id))
        }
        cluster.start_node(id);
        gets_whole(&mut cluster, &ledger, id, &mark);
    }
}

#[test]
fn files_that_are_missing_cut_zeroed_or_mixed_up_are_repaired_without_a_command() {
    let (mut cluster, ledger) = filled();
    for (round, (what, harm)) in HARMS.into_iter().enumerate() {
        for kind in ["newest segment", "oldest segment", "manifest", "chunks"] {
            let id = round as u64 % NODES + 1;
            cluster.kill(id);
            let mut files = files(&cluster, id);
            files.retain(|file| match kind {
                "manifest" | "chunks" => file.extension().is_some_and(|found| found == kind),
                _ => name_of(file).starts_with("seg-"),
            });
            if kind == "newest segment" {
                files.reverse();
            }
            let mark = format!("{what}: {kind} of node {id}, {}", name_of(&files[0]));
            println!("{mark}");
            harm(&files[0], &files[1]);
            cluster.start_node(id);
            gets_whole(&mut cluster, &ledger, id, &mark);
            save(&cluster, id, &format!("saved after {mark}"));
        }
    }
}
