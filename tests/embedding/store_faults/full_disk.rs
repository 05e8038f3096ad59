//! Fills the disk under a store with the built-in commands. Requires root to mount a file system.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use coracle::error::ClientError;
use coracle::store::{Error, StoreClient};
use coracle_testkit::skip;

use super::cluster::{Cluster, NODES};
use super::node::Commands;
use crate::support::small_disk::SmallDisk;

const DISK_BYTES: u64 = 1 << 30;
const VALUE_BYTES: usize = 64 << 10;

/// Starts a cluster in which the nodes `ids` are on `disk`.
fn start(disk: &SmallDisk, ids: &[u64]) -> (Cluster, StoreClient) {
    let mut cluster = Cluster::new(Commands::BuiltIn);
    for id in ids {
        let data_dir = disk.path().join(format!("node-{id}"));
        fs::create_dir(&data_dir).unwrap();
        symlink(data_dir, cluster.data_dir(*id)).unwrap();
    }
    cluster.start_all();
    let store = StoreClient::new(cluster.connect());
    (cluster, store)
}

fn key(number: u64) -> String {
    format!("key/{number:06}")
}

fn value(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(VALUE_BYTES / 8)
}

fn put(store: &StoreClient, number: u64) -> Result<(), Error> {
    store.put(key(number), value(number)).wait()
}

/// Puts keys from `first` on until one is refused, and returns its number.
fn put_until_refused(store: &StoreClient, first: u64) -> u64 {
    let refused = (first..DISK_BYTES / VALUE_BYTES as u64)
        .find_map(|number| Some((number, put(store, number).err()?)));
    let (number, error) = refused.expect("more was acknowledged than the disk can hold");
    assert_eq!(error, Error::Client(ClientError::NoSpace));
    number
}

/// Fills the disk except for `room` bytes, and returns the file that does so.
fn fill(disk: &SmallDisk, room: u64) -> PathBuf {
    let filler = disk.fill();
    let file = File::options().write(true).open(&filler).unwrap();
    file.set_len(file.metadata().unwrap().len() - room).unwrap();
    filler
}

/// Waits until node `id` has the keys in `present`, and none of the others up to the next one.
fn check_node(cluster: &mut Cluster, store: &StoreClient, id: u64, present: Range<u64>) {
    for number in 0..=present.end {
        // These are the built-in get and its reply.
        let key = key(number);
        let get = [&[1, 16], &(key.len() as u32).to_le_bytes()[..], key.as_bytes()].concat();
        let expected = match present.contains(&number) {
            true => [&[1], &value(number)[..]].concat(),
            false => vec![0],
        };
        cluster.wait(&format!("the last write of {key} on node {id}"), |cluster| {
            let reply = cluster.query(id, store.shard_of(&key), get.clone())?;
            (reply == expected).then_some(()).ok_or(format!("{} other bytes", reply.len()))
        });
    }
}

#[test]
fn a_full_disk_refuses_puts_but_serves_reads_and_deletes_until_it_has_room() {
    let disk = match SmallDisk::mount(DISK_BYTES) {
        Ok(disk) => disk,
        Err(reason) => return skip(reason),
    };
    let (mut cluster, store) = start(&disk, &NODES);
    let kept = 16;
    (0..kept).for_each(|number| put(&store, number).unwrap());

    let filler = fill(&disk, 24 << 20);
    let refused = put_until_refused(&store, kept);
    println!("{refused} puts were acknowledged");
    for number in 0..refused {
        assert!(store.get(key(number)).wait().unwrap().unwrap() == value(number), "{number}");
    }
    let deleted = refused - kept;
    (0..deleted).for_each(|number| store.delete(key(number)).wait().unwrap());

    fs::remove_file(filler).unwrap();
    cluster.wait("puts to resume", |_| put(&store, refused).map_err(|error| error.to_string()));
    // An idle store frees the space of the deleted keys.
    for id in NODES {
        cluster.wait(&format!("the tables of node {id} to shrink"), |cluster| {
            let bytes: u64 = cluster.tables(id).iter().map(|(_, bytes)| bytes).sum();
            (bytes < 2 * kept * VALUE_BYTES as u64).then_some(()).ok_or(format!("{bytes} bytes"))
        });
    }
    cluster.kill_all();
    cluster.start_all();
    NODES.into_iter().for_each(|id| check_node(&mut cluster, &store, id, deleted..refused + 1));
}

#[test]
#[ignore = "waits 30 seconds for the replica to stop"]
fn a_replica_without_room_to_flush_stops_and_recovers_after_a_restart() {
    let disk = match SmallDisk::mount(DISK_BYTES) {
        Ok(disk) => disk,
        Err(reason) => return skip(reason),
    };
    let (mut cluster, store) = start(&disk, &[3]);
    (0..16).for_each(|number| put(&store, number).unwrap());
    let filler = fill(&disk, 0);
    (16..64).for_each(|number| put(&store, number).unwrap());
    cluster.wait_for_stop(3, "the disk is full");
    (64..80).for_each(|number| put(&store, number).unwrap());

    fs::remove_file(filler).unwrap();
    cluster.kill(3);
    cluster.start_all();
    NODES.into_iter().for_each(|id| check_node(&mut cluster, &store, id, 0..80));
    assert!(!cluster.state(3, "store.damaged").exists());
}
