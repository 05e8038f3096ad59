//! Damages the metadata files of a data directory in various ways while the other nodes run. The
//! node must start and repair them without intervention.
//!
//! `CORACLE_REPAIRS` sets the number of rounds. The default uses each kind of damage once, and 18
//! applies each to every file.

use std::fs;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::probe::{catches_up, writes_go_on};
use crate::support::single::Single;
use crate::support::wait::{self, SOON};

const FILES: [&str; 3] = ["coracle.toml", "cluster.toml", "members.toml"];

/// The node whose files are damaged.
const VICTIM: u64 = 3;

/// A way to damage a file. `other` is the same file from another node or cluster.
type Harm = fn(file: &Path, other: &Path);

fn flip(file: &Path, _: &Path) {
    let mut bytes = fs::read(file).unwrap();
    // Far enough into the file to hit significant content.
    let at = bytes.len() * 2 / 3;
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

fn cut(file: &Path, _: &Path) {
    let bytes = fs::read(file).unwrap();
    fs::write(file, &bytes[..bytes.len() / 2]).unwrap();
}

fn zero(file: &Path, _: &Path) {
    let bytes = fs::read(file).unwrap();
    fs::write(file, vec![0; bytes.len()]).unwrap();
}

fn remove(file: &Path, _: &Path) {
    fs::remove_file(file).unwrap();
}

fn swap(file: &Path, other: &Path) {
    fs::copy(other, file).unwrap();
}

/// Returns the owner recorded in a metadata file's checksum line.
fn owner(text: &str) -> &str {
    let (_, rest) = text.split_once(r#""owner":"#).unwrap();
    rest.split_once('}').unwrap().0
}

#[test]
fn a_node_with_peers_mends_its_small_files() {
    let foreign = tempfile::tempdir().unwrap();
    let foreign = foreign.path().join("data");
    let mut stranger = Single::new(&foreign, "");
    drop(stranger.start(0));
    wait::until("the files of another cluster", SOON, || {
        let text = fs::read_to_string(foreign.join("cluster.toml")).map_err(|e| e.to_string())?;
        if text.contains("uuid") { Ok(()) } else { Err(text) }
    });
    stranger.end(false);

    let mut cluster = Cluster::start();
    let own = cluster.data_dir(VICTIM);
    let neighbour = cluster.data_dir(1);
    let harms: [(&str, Harm, &Path); 6] = [
        ("with a bit flipped", flip, &own),
        ("cut", cut, &own),
        ("zeroed", zero, &own),
        ("missing", remove, &own),
        ("swapped with that of another node", swap, &neighbour),
        ("swapped with that of another cluster", swap, &foreign),
    ];
    for round in 0..wait::from_env("CORACLE_REPAIRS", 6) as usize {
        let (how, harm, other) = harms[round % harms.len()];
        let name = FILES[(round + round / harms.len()) % FILES.len()];
        println!("{name} {how}");
        if round % 2 == 0 {
            cluster.kill(VICTIM);
        } else {
            cluster.terminate(VICTIM);
        }
        let file = own.join(name);
        let before = fs::read_to_string(&file).unwrap();
        harm(&file, &other.join(name));
        let harmed = fs::read(&file).ok();
        assert_ne!(harmed.as_deref(), Some(before.as_bytes()), "{name} is not {how}");
        cluster.start_node(VICTIM);
        let value = format!("round-{round}");
        writes_go_on(&cluster, &value);
        catches_up(&cluster, VICTIM, &value);
        cluster.assert_running();
        // The node may be rewriting the file right now, with data from its peers.
        wait::until(&format!("{name}, {how}, and its copy to be whole"), SOON, || {
            let text = fs::read_to_string(&file).unwrap();
            let copy = fs::read_to_string(file.with_extension("copy")).unwrap();
            if text == copy && owner(&text) == owner(&before) { Ok(()) } else { Err(text) }
        });
    }

    // The repaired node must count toward a majority.
    cluster.kill(1);
    writes_go_on(&cluster, "without-1");
}
