//! Tests that a node with a damaged log or snapshots repairs itself while the others run, and that
//! no client reads damaged data. `CORACLE_REPAIRS` sets the number of corruptions in each test. The
//! default uses each kind of file and of damage once, and 16 uses all combinations.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::cluster::{Cluster, NODES};
use crate::support::ledger::Ledger;
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::random::Random;
use crate::support::snapshots::{HARMS, info_number, manifests, name_of, save, segments};
use crate::support::traffic::replicas;
use crate::support::wait::{self, SOON, from_env};

/// Snapshots only on request, and a small in-memory log.
const SETTINGS: &str = "--log-memory-mib 16 --snapshot-log-mib 1000000";

/// Starts three nodes with a sealed segment, snapshots, and further writes after the snapshots.
fn filled() -> (Cluster, Ledger) {
    let cluster = Cluster::start_with(SETTINGS);
    let mut ledger = Ledger::new(256 << 10);
    ledger.write_rounds(&cluster, 1, 9);
    for id in 1..=NODES {
        save(&cluster, id, &format!("saved-{id}"));
    }
    ledger.write_rounds(&cluster, 1, 1);
    (cluster, ledger)
}

/// The kinds of files that hold a node's acknowledged data.
#[derive(Clone, Copy, Debug)]
enum Kind {
    NewestSegment,
    OldestSegment,
    Manifest,
    Chunks,
}

/// Returns a node's files of one kind. Segments are listed from the newest or the oldest on.
fn files(cluster: &Cluster, id: u64, kind: Kind) -> Vec<PathBuf> {
    match kind {
        Kind::NewestSegment => segments(cluster, id).into_iter().rev().collect(),
        Kind::OldestSegment => segments(cluster, id),
        Kind::Manifest => manifests(cluster, id).into_values().map(|it| it.manifest).collect(),
        Kind::Chunks => manifests(cluster, id).into_values().map(|it| it.chunks).collect(),
    }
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
    let kinds = [Kind::OldestSegment, Kind::Manifest, Kind::Chunks];
    for round in 0..from_env("CORACLE_REPAIRS", 3) {
        let id = round / 3 % NODES + 1;
        let mut files = files(&cluster, id, kinds[round as usize % 3]);
        if round == 0 {
            // Later segments may be empty.
            files.truncate(1);
        }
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
    let kinds = [Kind::NewestSegment, Kind::OldestSegment, Kind::Manifest, Kind::Chunks];
    for round in 0..from_env("CORACLE_REPAIRS", 4) as usize {
        let (kind, (what, harm)) = (kinds[round % 4], HARMS[(round + round / 4) % 4]);
        let id = round as u64 / 4 % NODES + 1;
        cluster.kill(id);
        let files = files(&cluster, id, kind);
        let mark = format!("{what}: {kind:?} of node {id}, {}", name_of(&files[0]));
        println!("{mark}");
        harm(&files[0], &files[1]);
        cluster.start_node(id);
        gets_whole(&mut cluster, &ledger, id, &mark);
        save(&cluster, id, &format!("saved after {mark}"));
    }
}
