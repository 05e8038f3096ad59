//! Tests of damage that no client reads: the scrub, `verify`, and the check of a last copy.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle::membership::Change;
use coracle::{App, Context, Kind, Log, Machine, Node, ShardId, Store, Tables};
use coracle_engine::core::{CoreMetrics, MachineIssue};
use futures_executor::block_on;

use super::cluster::{Cluster, quick_elections, short_log, until};

const SHARD: ShardId = ShardId(0);
const VALUE: &str = "a value that is stored, and never read";

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Text(String);

impl Machine for Text {
    type Command = String;
    type Query = ();
    type Reply = String;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, text: String) -> Result<String, String> {
        Ok(std::mem::replace(&mut self.0, text))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<String, String> {
        Ok(self.0.clone())
    }
}

/// The place where a shard keeps [`VALUE`].
#[derive(Clone, Copy)]
enum Place {
    Snapshot,
    Table,
    Feed,
}

struct Site {
    cluster: Cluster,
    place: Place,
}

impl Site {
    /// Returns an idle cluster whose nodes have all stored the value.
    fn new(nodes: u16, place: Place, scrub_mib_per_s: u64) -> Self {
        let cluster = Cluster::new(nodes, 1).with(quick_elections).with(short_log);
        let mut site = Self { cluster, place };
        let client = site.restart(scrub_mib_per_s);
        match place {
            Place::Snapshot => {
                client.shard::<Text>(0).wait().unwrap().write(&VALUE.to_owned()).wait().unwrap();
            }
            Place::Table => {
                client.shard::<Store>(0).wait().unwrap().put("key", VALUE).wait().unwrap();
            }
            Place::Feed => {
                client.shard::<Log>(0).wait().unwrap().write(VALUE).wait().unwrap();
            }
        }
        drop(client);
        for at in 0..usize::from(nodes) {
            until("quiescence", || (site.metrics(at).counters.shards_awake == 0).then_some(()));
            until("the value", || {
                site.cluster.node(at).snapshot(SHARD).wait().ok().and(site.find(at))
            });
        }
        site
    }

    fn restart(&mut self, scrub_mib_per_s: u64) -> coracle::Client {
        let kind = match self.place {
            Place::Snapshot => Kind::of::<Text>(),
            Place::Table => Store::new().into(),
            Place::Feed => Log::new().into(),
        };
        let app = App::new().fixed("data", kind, 1);
        self.cluster.start_all(|config| {
            let node = Node::for_app(config, &app).scrub_mib_per_s(scrub_mib_per_s);
            node.scrub_pause(Duration::from_millis(200))
        })
    }

    fn metrics(&self, at: usize) -> CoreMetrics {
        block_on(self.cluster.node(at).metrics()).remove(0)
    }

    /// Returns the newest file of a node that has the intact value, and its offset.
    fn find(&self, at: usize) -> Option<(PathBuf, u64)> {
        let (dir, prefix) = match self.place {
            Place::Snapshot => ("core-000", "snap-"),
            Place::Table => ("state/store/tables", ""),
            Place::Feed => ("state/log-0", ""),
        };
        let find = |file: fs::DirEntry| {
            file.file_name().to_str()?.strip_prefix(prefix)?;
            let bytes = fs::read(file.path()).ok()?;
            Some((
                file.path(),
                bytes.windows(VALUE.len()).position(|it| it == VALUE.as_bytes())? as u64,
            ))
        };
        self.cluster.configs[at]
            .data_dir
            .join(dir)
            .read_dir()
            .ok()?
            .flatten()
            .filter_map(find)
            .max()
    }

    fn damage(&self, at: usize) {
        let (file, offset) = self.find(at).unwrap();
        flip(&file, offset);
    }

    fn wait_for_repair(&self, at: usize) {
        until("the repair", || self.find(at));
        until("the replica to serve", || {
            self.metrics(at).shards.pop().filter(|it| it.is_caught_up)
        });
    }

    fn wait_for_report(&self, at: usize, is_reported: bool) {
        until("the scrub's report", || {
            let issues = self.metrics(at).machine_issues;
            (matches!(issues[..], [MachineIssue::Unreadable { .. }]) == is_reported).then_some(())
        });
    }
}

fn flip(path: &Path, offset: u64) {
    let byte = fs::read(path).unwrap()[offset as usize] ^ 1;
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[byte], offset).unwrap();
}

fn repair_follower_and_leader(place: Place) {
    let site = Site::new(3, place, 4);
    let leader = site.cluster.leader(SHARD);
    for at in [(leader + 1) % 3, leader] {
        until("quiescence", || (site.metrics(at).counters.shards_awake == 0).then_some(()));
        site.damage(at);
        site.wait_for_repair(at);
        assert!(site.metrics(at).scrubbed_bytes > 0);
    }
}

#[test]
fn the_scrub_repairs_a_snapshot() {
    repair_follower_and_leader(Place::Snapshot);
}

#[test]
fn the_scrub_repairs_a_table() {
    repair_follower_and_leader(Place::Table);
}

#[test]
fn the_scrub_repairs_a_feed() {
    repair_follower_and_leader(Place::Feed);
}

#[test]
fn an_only_copy_replaces_a_table_whose_trailer_is_damaged() {
    let mut site = Site::new(1, Place::Table, 4);
    let (table, _) = site.find(0).unwrap();
    flip(&table, fs::metadata(&table).unwrap().len() - 20);
    until("the table to be removed", || (!table.exists()).then_some(()));
    drop(site.restart(0));
    site.wait_for_repair(0);
}

#[test]
fn an_only_copy_replaces_its_snapshot_with_a_newer_one() {
    let mut site = Site::new(1, Place::Snapshot, 4);
    let (old, _) = site.find(0).unwrap();
    flip(&old.with_extension("manifest"), 30);
    until("the replacement", || site.find(0).filter(|(new, _)| *new > old && !old.exists()));
    let text = site.restart(0).shard::<Text>(0).wait().unwrap();
    assert_eq!(text.read(&()).wait().unwrap(), VALUE);
}

#[test]
fn an_only_copy_rewrites_what_it_can_and_keeps_serving() {
    let site = Site::new(1, Place::Feed, 4);
    let checkpoint = site.cluster.configs[0].data_dir.join("state/shard-0/checkpoint");
    flip(&checkpoint, 8);
    until("a new checkpoint", || (fs::read(&checkpoint).ok()?[8] == b'C').then_some(()));
    site.wait_for_report(0, false);
    site.damage(0);
    site.wait_for_report(0, true);
    site.cluster.client().shard::<Log>(0).wait().unwrap().write("more").wait().unwrap();
}

#[test]
fn a_backup_that_meets_damage_leaves_an_only_copy_in_service() {
    let site = Site::new(1, Place::Feed, 0);
    site.damage(0);
    let (client, dir) = (site.cluster.client(), site.cluster.dir.path().join("backups"));
    let backup = client.backup(coracle::backup::Backups::new(dir));
    site.wait_for_report(0, true);
    drop(backup);
    client.shard::<Log>(0).wait().unwrap().write("more").wait().unwrap();
}

#[test]
fn the_scrub_continues_after_a_restart() {
    let mut site = Site::new(1, Place::Snapshot, 0);
    // The last pass ended at the time 1, and the current one has passed the only shard.
    let mut record = [&b"CSC1"[..], &1_u64.to_le_bytes(), &1_u32.to_le_bytes(), &[0; 9]].concat();
    record.extend(crc32fast::hash(&record).to_le_bytes());
    let path = site.cluster.configs[0].data_dir.join("core-000/scrub");
    fs::write(&path, &record).unwrap();
    let app = App::new().fixed("data", Kind::of::<Text>(), 1);
    site.cluster.start(0, |config| Node::for_app(config, &app));
    assert!(site.metrics(0).scrub_finished_unix_ms.is_some());
    until("the end of the pass", || fs::read(&path).ok().filter(|it| *it != record));
    let metrics = site.metrics(0);
    assert!(metrics.scrub_finished_unix_ms > Some(1) && metrics.scrubbed_bytes == 0);
}

#[test]
fn replicas_that_all_have_damage_keep_serving_and_keep_their_files() {
    let mut site = Site::new(3, Place::Feed, 0);
    let places = [0, 1, 2].map(|at| site.find(at).unwrap());
    places.iter().for_each(|(file, offset)| flip(file, *offset));
    let log = site.cluster.client().shard::<Log>(0).wait().unwrap();
    drop(log.verify().wait());
    (0..3).for_each(|at| site.wait_for_report(at, true));
    // A wrong permit would be used within this time.
    std::thread::sleep(Duration::from_secs(2));
    (0..3).for_each(|at| site.wait_for_report(at, true));
    until("a write", || log.write("more").wait().ok());
    drop(log);
    site.cluster.stop_all();
    places.iter().for_each(|(file, offset)| flip(file, *offset));
    let log = site.restart(0).shard::<Log>(0).wait().unwrap();
    until("a write", || log.write("after the restart").wait().ok());
    assert!((0..3).all(|at| site.find(at).is_some()));
}

#[test]
fn a_damaged_replica_keeps_serving_while_another_is_down() {
    let mut site = Site::new(3, Place::Feed, 4);
    site.cluster.stop(2);
    let at = site.cluster.leader(SHARD);
    site.damage(at);
    site.wait_for_report(at, true);
    until("the intact replica to lead", || (site.cluster.leader(SHARD) != at).then_some(()));
    // A wrong permit would be used within this time.
    std::thread::sleep(Duration::from_secs(2));
    site.wait_for_report(at, true);
    let app = App::new().fixed("data", Log::new(), 1);
    site.cluster.start(2, |config| Node::for_app(config, &app));
    site.wait_for_repair(at);
}

#[test]
fn verify_has_a_checkpoint_rewritten_and_leaves_an_only_copy_in_service() {
    let site = Site::new(1, Place::Feed, 0);
    let log = site.cluster.client().shard::<Log>(0).wait().unwrap();
    let checkpoint = site.cluster.configs[0].data_dir.join("state/shard-0/checkpoint");
    flip(&checkpoint, 8);
    // The first attempt finds the disk full.
    std::os::unix::fs::symlink("/dev/full", checkpoint.with_extension("new")).unwrap();
    until("a new checkpoint", || {
        drop(log.verify().wait());
        (fs::read(&checkpoint).ok()?[8] == b'C').then_some(())
    });
    site.damage(0);
    drop(log.verify().wait());
    site.wait_for_report(0, true);
    log.write("more").wait().unwrap();
}

#[test]
fn verify_reads_a_feed() {
    let site = Site::new(3, Place::Feed, 0);
    let (log, at) =
        (site.cluster.client().shard::<Log>(0).wait().unwrap(), site.cluster.leader(SHARD));
    site.damage(at);
    assert_eq!(log.verify().wait().unwrap().missing, [site.cluster.configs[at].id]);
    site.wait_for_repair(at);
}

#[test]
fn a_shard_in_memory_survives_shrinking_onto_a_damaged_snapshot() {
    let mut site = Site::new(2, Place::Snapshot, 0);
    site.damage(0);
    site.cluster.reconfigure(SHARD, Change::Remove(site.cluster.configs[1].id));
    until("the spare copy to be freed", || site.find(1).is_none().then_some(()));
    assert!(site.find(0).is_some());
    let text = site.restart(0).shard::<Text>(0).wait().unwrap();
    assert_eq!(text.read(&()).wait().unwrap(), VALUE);
}

#[test]
fn a_running_node_with_the_last_intact_copy_is_not_removed() {
    let mut site = Site::new(2, Place::Feed, 0);
    let (leaving, stays) = (site.cluster.configs[1].id, site.cluster.node(0));
    site.damage(0);
    site.cluster.reconfigure(SHARD, Change::Remove(leaving));
    for node in site.cluster.handles() {
        until("the refusal", || {
            block_on(node.remove_member(leaving, false)).unwrap_err().to_string().find("only voter")
        });
    }
    assert!(site.find(1).is_some());
    until("the leaving node to know", || (site.metrics(1).unreleased_replicas == 1).then_some(()));
    site.cluster.stop(1);
    until("the removal", || block_on(stays.remove_member(leaving, false)).ok());
}
