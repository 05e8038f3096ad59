//! Tests of a disk that the node's own writes fill up. The node must reject writes in time, restart
//! any number of times, serve reads, accept commands that free space, and then accept writes again,
//! without losing acknowledged writes.
//!
//! Most of them require root to mount file systems, and the programs that create them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::single::Single;
use crate::support::small_disk::{FileSystem, SmallDisk};
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// Size of the test disk. XFS needs at least 300 MiB, and btrfs reserves some space for itself.
const DISK_BYTES: u64 = 384 << 20;

/// The space that the node gets. A file that is allocated but not written takes the rest.
const ROOM_BYTES: u64 = 144 << 20;

/// Value of `--log-disk-mib` in the test that sets it.
const BUDGET_MIB: u64 = 128;

const VALUE_BYTES: usize = 500_000;

/// Number of writes sent at once.
const BATCH: usize = 4;

const STARTS: usize = 2;

/// The disk counts as full once writes have been rejected for this long. Until then, the node may
/// still free space.
const SETTLED: Duration = Duration::from_secs(2);

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// Returns a value that identifies its key.
fn value(number: usize) -> String {
    format!("{number:08}").repeat(VALUE_BYTES / 8)
}

/// Sets [`BATCH`] new keys and records the acknowledged ones. Panics on any error other than
/// `NOSPACE` or `TRYAGAIN`.
#[track_caller]
fn set(connection: &mut Connection, keys: &mut BTreeSet<usize>, next: &mut usize) -> bool {
    let numbers = *next..*next + BATCH;
    *next = numbers.end;
    for number in numbers.clone() {
        let (key, value) = (key(number), value(number));
        connection.send(&[b"SET", key.as_bytes(), value.as_bytes()]).unwrap();
    }
    let before = keys.len();
    for number in numbers {
        match connection.reply().unwrap() {
            Reply::Simple(_) => assert!(keys.insert(number)),
            Reply::Error(text) if text.starts_with("NOSPACE") || text.starts_with("TRYAGAIN") => {}
            other => panic!("{other}"),
        }
    }
    keys.len() > before
}

/// Writes new keys until writes are rejected persistently.
fn fill(connection: &mut Connection, keys: &mut BTreeSet<usize>, next: &mut usize) {
    let mut refused_since = None::<Instant>;
    while refused_since.is_none_or(|since| since.elapsed() < SETTLED) {
        assert!(keys.len() * VALUE_BYTES < DISK_BYTES as usize, "more than the disk can hold");
        if set(connection, keys, next) {
            refused_since = None;
        } else {
            refused_since.get_or_insert_with(Instant::now);
            std::thread::sleep(Duration::from_millis(250));
        }
    }
}

/// Verifies one of `parts` subsets of the keys. The total key count has already been checked.
#[track_caller]
fn check(connection: &mut Connection, keys: &BTreeSet<usize>, part: usize, parts: usize) {
    for number in keys.iter().skip(part).step_by(parts) {
        let reply = connection.call(&[b"GET", key(*number).as_bytes()]).unwrap();
        assert!(
            reply == Reply::Bulk(value(*number).into_bytes().into()),
            "{} is lost",
            key(*number)
        );
    }
}

/// Waits until a write succeeds, then deletes its key.
fn write_once(connection: &mut Connection) {
    wait::until("a leader", SOON, || match connection.command("SET first 1").unwrap() {
        Reply::Simple(_) => Ok(()),
        other => Err(other.to_string()),
    });
    assert_eq!(connection.command("DEL first").unwrap(), Reply::Integer(1));
}

/// Replaces a data directory with a reflink copy. An overwrite then needs a new block, so
/// preallocation no longer guarantees space.
fn share_blocks(data: &Path) {
    let original = data.with_extension("original");
    fs::rename(data, &original).unwrap();
    let copied =
        Command::new("cp").args(["-r", "--reflink=always"]).arg(&original).arg(data).status();
    assert!(copied.unwrap().success());
}

fn fills_up(kind: FileSystem) {
    fills_up_after(kind, ROOM_BYTES, |_| ());
}

fn fills_up_after(kind: FileSystem, room: u64, prepare: fn(&Path)) {
    let disk = SmallDisk::mount_as(kind, DISK_BYTES).unwrap();
    disk.fill_except(room);
    fills_up_in(disk.path(), "", prepare);
}

fn fills_up_in(directory: &Path, settings: &str, prepare: fn(&Path)) {
    let began = Instant::now();
    let data = directory.join("data");
    let mut node = Single::new(&data, settings);
    let (mut keys, mut next) = (BTreeSet::new(), 0);
    let mut connection = node.start(0);
    write_once(&mut connection);
    node.end(false);
    prepare(&data);
    connection = node.start(0);
    write_once(&mut connection);
    fill(&mut connection, &mut keys, &mut next);
    println!("full with {} keys", keys.len());
    assert!(keys.len() * VALUE_BYTES > 16 << 20, "less than a segment was written");
    for start in 0..STARTS {
        println!("start {start}, {} keys, after {:?}", keys.len(), began.elapsed());
        node.end(start % 2 == 1);
        connection = node.start(keys.len());
        check(&mut connection, &keys, start, STARTS);
        // The restart may have freed some space.
        fill(&mut connection, &mut keys, &mut next);
    }

    // Delete three quarters of the keys one by one. Every delete must succeed.
    let gone: Vec<usize> = keys.iter().copied().filter(|number| number % 4 != 0).collect();
    for number in &gone {
        let name = key(*number);
        let expire = format!("EXPIRE {name} -1");
        let command = match number % 4 {
            1 => format!("DEL {name}"),
            2 => format!("UNLINK {name}"),
            _ => expire,
        };
        let reply = connection.command(&command).unwrap();
        assert_eq!(reply, Reply::Integer(1), "{command}\n{}", node.output());
        keys.remove(number);
    }
    wait::until("writes to resume", SOON, || {
        if set(&mut connection, &mut keys, &mut next) { Ok(()) } else { Err("refused".to_owned()) }
    });
    // The file system may take a while to free the space of deleted files.
    let before = keys.len();
    wait::until("at least half of the space to be freed", SOON, || {
        set(&mut connection, &mut keys, &mut next);
        let written = keys.len() - before;
        let text = || format!("{written} of {} keys\n{}", gone.len(), node.output());
        if written > gone.len() / 2 { Ok(()) } else { Err(text()) }
    });
    println!("{} keys removed, {} more written", gone.len(), keys.len() - before);
    node.end(true);
    connection = node.start(keys.len());
    check(&mut connection, &keys, 0, 1);
    assert_eq!(connection.command("FLUSHALL").unwrap(), Reply::Simple("OK".into()));
    node.end(false);
}

#[test]
#[ignore = "needs root"]
fn an_ext4_fills_up() {
    fills_up(FileSystem::Ext4);
}

#[test]
#[ignore = "needs root and xfsprogs"]
fn an_xfs_fills_up() {
    fills_up(FileSystem::Xfs);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn a_btrfs_fills_up() {
    fills_up(FileSystem::Btrfs);
}

#[test]
fn a_disk_budget_is_used_up() {
    let settings = format!(" --log-disk-mib {BUDGET_MIB}");
    fills_up_in(crate::support::scratch::directory().path(), &settings, |_| ());
}

#[test]
#[ignore = "needs root and xfsprogs"]
fn a_copy_that_shares_its_blocks_fills_up() {
    // The original keeps up to three segments.
    fills_up_after(FileSystem::Xfs, ROOM_BYTES + (48 << 20), share_blocks);
}
