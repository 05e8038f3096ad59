//! Opens the data directories and the backups that an `App` of release c51c58ff wrote.
//!
//! Three nodes wrote three rounds, and round *n* ran version *n* + 1 of the typed machine.
//!
//! | archive | contents |
//! |---|---|
//! | `app` | the nodes after a crash, with rounds 0 and 1 only in snapshots, and round 2 only in the log |
//! | `backup` | a backup after round 0, and one after round 1 |
//! | `restored` | like `app`, for a cluster that was restored from the second backup before round 2 |
//!
//! The clock was in the year 2020. The timers and keys named `due` are therefore pending in the data
//! and overdue now, and those named `far` have centuries to go.

/// Reads a feed to its end, and returns the numbers and values of the events.
macro_rules! feed {
    ($shard:expr, $start:expr) => {{
        let (mut start, mut found) = (Start::from($start), Vec::new());
        loop {
            let events = $shard.read_feed(start).wait()?;
            let Some(last) = events.last() else { break found };
            start = last.position().into();
            found.extend(events.into_iter().map(|event| (event.number, event.value)));
        }
    }};
}

mod keys;
mod ledger;
mod tape;
mod tenants;
mod topic;
mod typed;

use std::ops::Range;

use coracle::backup::{Backups, NewCluster};
use coracle::logs::WhenFull;
use coracle::store::{KeyRange, StoreClient, WriteBatch};
use coracle::{App, Client, Kind, Log, Node, Retention, Store};

use self::{keys::Keys, ledger::Ledger, tape::Tape, tenants::Created, topic::Topic, typed::Typed};
use super::checks::{FAR, Notes, Outcome, eventually, same, text};
use super::{LOCAL, assert_nothing_is_set_aside, take_snapshots, value};
use crate::embedding::cluster::Cluster;
use crate::support::released;
use crate::support::wait::SOON;

fn values(numbers: Range<u64>) -> Vec<String> {
    numbers.map(value).collect()
}

/// The numbers of the values that a round writes.
fn numbers(round: u64) -> Range<u64> {
    100 * round..100 * (round + 1)
}

/// One part of the application's data. `rounds` is the number of rounds that the data holds.
trait Part {
    /// Reads everything through a client of one node.
    fn read(&self, client: &Client, notes: &Notes, rounds: u64) -> Outcome;
    /// Checks what only writing can show.
    fn write(&self, cluster: &Cluster, notes: &Notes, rounds: u64) -> Outcome;
}

const PARTS: [&dyn Part; 5] = [&Typed("memory"), &Typed("disk"), &Keys, &Topic, &Created];

fn retention(round: u64) -> Retention {
    Retention::new().max_bytes((2 + round) << 20).max_age(FAR).when_full(WhenFull::Refuse)
}

fn app() -> App {
    App::new()
        .store_memory_mib(8)
        .fixed("keys", Store::new(), 4)
        .kind("memory", Kind::of::<Ledger>().replayed())
        .kind("disk", Kind::on_disk::<Ledger>().replayed())
        .kind("store", Store::new())
        .kind("topic", Log::new())
        .kind("tape", Kind::files(Tape::open))
}

/// Returns stopped nodes whose directory has the contents of `archive`.
fn unpack(archive: &str) -> Outcome<(Cluster, Notes)> {
    let mut cluster = Cluster::new(3, 4);
    let dir = cluster.dir.path();
    released::unpack("c51c58ff", archive, dir);
    for config in &mut cluster.configs {
        config.data_dir = dir.join(format!("nodes/node-{}", config.id));
        config.cluster_id = "coracle".to_owned();
    }
    cluster.configs[0].cores = 2;
    let notes = Notes::load(dir)?;
    Ok((cluster, notes))
}

/// Reads every replica, does so again after new snapshots and a restart, and then writes.
fn check(cluster: &mut Cluster, notes: &Notes, rounds: u64) -> Outcome {
    for _ in 0..2 {
        cluster.start_all(|config| Node::for_app(config, &app()));
        for node in cluster.handles() {
            let client = node.client().timeout(4 * SOON).connect().wait()?;
            PARTS.iter().try_for_each(|part| part.read(&client, notes, rounds))?;
            take_snapshots(&node);
        }
        assert_nothing_is_set_aside(cluster.dir.path());
    }
    PARTS.iter().try_for_each(|part| part.write(cluster, notes, rounds))
}

#[test]
fn a_cluster_keeps_its_data_and_continues_its_backups() -> Outcome {
    let (mut cluster, notes) = unpack("app")?;
    check(&mut cluster, &notes, 3)?;
    let backups = Backups::new(cluster.dir.path().join("backups"));
    assert_eq!(cluster.client().backup(&backups).wait()?.number, 3);
    assert_eq!(backups.prune(1)?.backups, 2);
    backups.verify()?;
    Ok(())
}

#[test]
fn a_restored_cluster_keeps_its_data() -> Outcome {
    let (mut cluster, notes) = unpack("restored")?;
    check(&mut cluster, &notes, 3)
}

/// The third node stays down, so the others must assume that it still runs the earlier release.
#[test]
fn no_write_to_a_store_waits_for_the_end_of_the_upgrade() -> Outcome {
    let (mut cluster, _) = unpack("app")?;
    (0..2).for_each(|at| cluster.start(at, |config| Node::for_app(config, &app())));
    let store = StoreClient::open(cluster.client().with_timeout(4 * SOON)).wait()?;
    let puts = [store.put("k", "1"), store.put_expiring("k", "2", FAR), store.put("k", "3")];
    let commit = store.commit(WriteBatch::new().put("k", "4"));
    puts.into_iter().try_for_each(|put| put.wait())?;
    let revision = commit.wait()?.unwrap();
    assert!(
        store.write(WriteBatch::new().if_revision("k", revision).delete("k")).wait()?.is_applied()
    );
    drop(store.watch(KeyRange::all()).wait()?);
    store.stop_watches().wait()?;
    assert!(store.delete_range(KeyRange::all()).wait()? > 0);
    Ok(())
}

/// The second backup also uses files of the first.
#[test]
fn a_backup_is_restored_as_a_cluster_and_as_single_shards() -> Outcome {
    let (mut cluster, notes) = unpack("backup")?;
    let backups = Backups::new(cluster.dir.path().join("backups"));
    backups.restore(&NewCluster::new(cluster.dir.path().join("nodes"), 3))?;
    check(&mut cluster, &notes, 2)?;
    let (client, first) = (cluster.client(), backups.number(1));
    assert_eq!(first.verify()?.shards, 11);
    for name in ["memory", "disk"] {
        let id = client.restore_shard(&first, name, format!("{name} again")).wait()?;
        Typed(name).read_shard(&client.shard(id).wait()?, &notes, 1)?;
    }
    Ok(())
}

#[test]
fn a_release_is_rehearsed_on_a_full_and_on_an_incremental_backup() -> Outcome {
    let (cluster, _) = unpack("backup")?;
    for number in [1, 2] {
        let backups = Backups::new(cluster.dir.path().join("backups")).number(number);
        let passed = coracle::testing::rehearse(&app(), &backups)?;
        assert_eq!(passed, backups.verify()?);
    }
    Ok(())
}
