//! Fills the disk under a store with the built-in commands. Requires root to mount a file system.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::symlink;

use coracle::error::ClientError;
use coracle::store::{Error, StoreClient};

use super::cluster::{Cluster, NODES};
use super::node::Commands;
use crate::support::child;
use crate::support::small_disk::SmallDisk;

const DISK_BYTES: u64 = 256 << 20;
const VALUE_BYTES: usize = 64 << 10;

/// Starts a cluster whose first nodes each have one of `disks`.
fn start(disks: &[SmallDisk]) -> (Cluster, StoreClient) {
    let mut cluster = Cluster::new(Commands::BuiltIn);
    for (id, disk) in NODES.into_iter().zip(disks) {
        let data_dir = disk.path().join("data");
        fs::create_dir(&data_dir).unwrap();
        symlink(data_dir, cluster.data_dir(id)).unwrap();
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

/// Puts keys until one is refused, and returns its number.
fn put_until_refused(store: &StoreClient) -> u64 {
    let refused = (0..DISK_BYTES / VALUE_BYTES as u64)
        .find_map(|number| Some((number, put(store, number).err()?)));
    let (number, error) = refused.expect("more was acknowledged than the disk can hold");
    assert_eq!(error, Error::Client(ClientError::NoSpace));
    number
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
#[ignore = "needs root"]
fn a_full_disk_refuses_puts_but_serves_reads_and_deletes_until_it_has_room() {
    child::main(super::node::run);
    let disks = NODES.map(|_| SmallDisk::mount(DISK_BYTES).unwrap());
    // Enough for the log's segments and the reserves, and for a few MiB of data.
    let fillers: Vec<_> = disks.iter().map(|disk| disk.fill_except(72 << 20)).collect();
    let (mut cluster, store) = start(&disks);
    let kept = 16;
    let refused = put_until_refused(&store);
    println!("{refused} puts were acknowledged");
    assert!(refused > 3 * kept, "the store did not use the room");
    for number in 0..refused {
        assert!(store.get(key(number)).wait().unwrap().unwrap() == value(number), "{number}");
    }
    let deleted = refused - kept;
    let new_client = StoreClient::new(cluster.connect());
    (0..deleted).for_each(|number| new_client.delete(key(number)).wait().unwrap());

    fillers.into_iter().for_each(|filler| fs::remove_file(filler).unwrap());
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
#[ignore = "needs root"]
fn a_replica_without_room_to_flush_continues_when_there_is_room() {
    child::main(super::node::run);
    let disks = [SmallDisk::mount(DISK_BYTES).unwrap()];
    let (mut cluster, store) = start(&disks);
    put(&store, 0).unwrap();
    // Enough for a flush that is running, but not for the store to begin another.
    let filler = disks[0].fill_except(512 << 10);
    (1..64).for_each(|number| put(&store, number).unwrap());
    cluster.wait("node 1 to pause", |cluster| cluster.has_stopped(1, "the disk is full"));
    (64..80).for_each(|number| put(&store, number).unwrap());

    fs::remove_file(filler).unwrap();
    NODES.into_iter().for_each(|id| check_node(&mut cluster, &store, id, 0..80));
    assert!(!cluster.state(1, "store.damaged").exists());
}
