//! Opens the data directories and the backups that an `App` of release 5491e23c wrote.
//!
//! Three nodes wrote three rounds, and round *n* ran version *n* + 1 of `Stock`. Rounds 0 and 1 each
//! ended with a backup, and are only in snapshots. The switch to version 3 and round 2 are only in the
//! log. Some commands changed a field and then failed.
//!
//! | archive | contents | year of its clock |
//! |---|---|---|
//! | `app` | every part, after a crash | 2020, so only the timers and keys named `far` are not overdue |
//! | `ids` | the request ids alone | 2200, so they are still remembered |
//! | `changes` | conversions and fills of tables that are under way | 2020 |

/// Reads the values in the whole feed of a shard.
macro_rules! feed {
    ($shard:expr) => {{
        let (mut start, mut found) = (Start::First, Vec::new());
        loop {
            let events = $shard.read_feed(start).wait()?;
            let Some(last) = events.last() else { break found };
            start = last.position().into();
            found.extend(events.into_iter().map(|event| event.value));
        }
    }};
}

mod alarms;
mod ids;
mod keys;
mod mail;
mod shelves;
mod stock;
mod tallies;
mod values;

use std::fmt::Debug;
use std::time::Duration;

use coracle::backup::{Backups, NewCluster};
use coracle::{App, Call, Client, Kind, Log, Machine, Node, ShardId, Store};

use self::alarms::{Alarm, Alarms};
use self::ids::{Ids, Till};
use self::keys::Keys;
use self::mail::{BOXES, Mail, NewInbox, Office, OldInbox, Post, SAFES};
use self::shelves::{Shelf, Shelves};
use self::stock::{CHANGING, Stock, Stocked};
use self::tallies::{Tallies, Tally};
use super::checks::{FAR, Notes, Outcome, eventually, same, text};
use super::{LOCAL, assert_nothing_is_set_aside, take_snapshots};
use crate::embedding::cluster::Cluster;
use crate::support::released;
use crate::support::wait::SOON;

/// Most machines answer with text, so that a fault of the encoding cannot hide itself.
type Lines = Result<Vec<String>, String>;

/// Most parts have a kind and a shard for each of these.
const PLACES: [&str; 2] = ["memory", "disk"];

/// The round that the tests write.
const NEW: u64 = 9;

/// The delay of a timer, or the lifetime of a key, that is due almost at once.
const AT_ONCE: Duration = Duration::from_millis(1);

/// Waits for the next item of a stream.
fn next<T>(item: impl Future<Output = Option<T>>) -> Outcome<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let item = async { tokio::time::timeout(4 * SOON, item).await };
    Ok(runtime.block_on(item).ok().flatten().ok_or("events are missing")?)
}

/// Starts all the calls, and then waits for them.
fn all<T, E>(calls: impl IntoIterator<Item = Call<T, E>>) -> Result<Vec<T>, E> {
    Vec::from_iter(calls).into_iter().map(|call| call.wait()).collect()
}

fn lines<T: Debug>(items: impl IntoIterator<Item = T>) -> Vec<String> {
    items.into_iter().map(|item| format!("{item:?}")).collect()
}

/// The extent of the data, and the progress of the test.
#[derive(Clone, Copy)]
struct Stage<'a> {
    notes: &'a Notes,
    rounds: u64,
    /// From the second start on, the waiting and the held messages can go on.
    is_released: bool,
}

/// One part of the application's data.
trait Part {
    /// Reads everything through a client of one node.
    fn read(&self, client: &Client, stage: Stage) -> Outcome;
    /// Checks what only writing can show.
    fn write(&self, client: &Client, stage: Stage) -> Outcome;
}

/// The data of an archive, and the programs for its first and its second start.
struct Contents {
    parts: &'static [&'static dyn Part],
    apps: [App; 2],
    has_mail: bool,
}

impl Contents {
    fn of_app() -> Self {
        let parts: &[&dyn Part] = &[
            &Mail,
            &Shelves,
            &Stocked("stock memory", 120),
            &Stocked("stock disk", 120),
            &Alarms,
            &Tallies,
            &Keys,
            &Ids { are_remembered: false },
        ];
        // Only the second release of the inboxes can read parcels.
        Self { parts, apps: [app::<OldInbox, false>(), app::<NewInbox, false>()], has_mail: true }
    }

    fn of_ids() -> Self {
        Self { parts: &[&Ids { are_remembered: true }], has_mail: false, ..Self::of_app() }
    }

    fn of_changes() -> Self {
        let parts: &[&dyn Part] = &[&CHANGING[0], &CHANGING[1], &CHANGING[2], &CHANGING[3]];
        Self { parts, apps: [changing_app::<2>(), changing_app::<3>()], has_mail: false }
    }

    /// Reads the data of `rounds`, does so again after new snapshots and a restart, and then writes.
    fn check(&self, cluster: &mut Cluster, notes: &Notes, rounds: u64) -> Outcome {
        let first = Stage { notes, rounds, is_released: false };
        let client = start(cluster, &self.apps[0], 0)?;
        self.read(&client, first)?;
        for node in cluster.handles() {
            take_snapshots(&node);
        }

        let second = Stage { is_released: true, ..first };
        let client = start(cluster, &self.apps[1], 1)?;
        if self.has_mail {
            Mail::post(&client, &Post::TakeAll)?;
        }
        self.read(&client, second)?;
        assert_nothing_is_set_aside(cluster.dir.path());
        self.parts.iter().try_for_each(|part| part.write(&client, second))
    }

    /// Reads the replicas of one node, and checks that the others equal them.
    fn read(&self, client: &Client, stage: Stage) -> Outcome {
        self.parts.iter().try_for_each(|part| part.read(client, stage))?;
        let created = client.list_shards().wait()?.into_iter().map(|shard| shard.id);
        for shard in (0..self.apps[0].fixed_shards()).map(ShardId).chain(created) {
            let what = format!("the replicas of {shard} are equal");
            eventually(|| {
                let found = client.verify(shard).wait()?;
                same(&format!("{what}: {found:?}"), found.is_consistent(), true)
            });
        }
        Ok(())
    }
}

/// Starts all nodes, and returns a client of the one at position `at`.
fn start(cluster: &mut Cluster, app: &App, at: usize) -> Outcome<Client> {
    cluster.start_app(app);
    Ok(cluster.node(at).client().timeout(4 * SOON).connect().wait()?)
}

fn with_kinds<M: Machine + Send>(app: App, name: &str) -> App {
    app.kind(format!("{name} memory"), Kind::of::<M>())
        .kind(format!("{name} disk"), Kind::on_disk::<M>())
}

/// With `IS_OTHER`, one machine has the wrong identity for the stored data.
fn app<Inbox: Machine + Send, const IS_OTHER: bool>() -> App {
    let app = App::new()
        .fixed("offices", Kind::of::<Office>(), 2)
        .fixed(SAFES.name, Kind::on_disk::<Inbox>(), SAFES.size)
        .group("depots", Kind::on_disk::<Office>(), 2)
        .group(BOXES.name, Kind::of::<Inbox>(), BOXES.size)
        .group("tallies memory", Kind::of::<Tally>(), 2)
        .group("tallies disk", Kind::on_disk::<Tally>(), 3)
        .kind("store", Store::new())
        .kind("log", Log::new());
    let app = with_kinds::<Shelf>(app, "shelf");
    let app = with_kinds::<Stock<3>>(app, "stock");
    let app = with_kinds::<Alarm>(app, "alarm");
    let app = with_kinds::<Tally>(app, "tally");
    let app = with_kinds::<Inbox>(app, "inbox");
    with_kinds::<Till<IS_OTHER>>(app, "desk")
}

/// Two of its shards were converting a table for version 2, and two filling one for version 3.
fn changing_app<const CONVERTING: u32>() -> App {
    with_kinds::<Stock<3>>(with_kinds::<Stock<CONVERTING>>(App::new(), "converting"), "filling")
}

/// Returns stopped nodes whose directory has the contents of `archive`. Their data is in `nodes`.
fn unpack(archive: &str, nodes: &str, contents: &Contents) -> Outcome<(Cluster, Notes)> {
    let mut cluster = Cluster::new(3, contents.apps[0].fixed_shards());
    let dir = cluster.dir.path();
    released::unpack("5491e23c", archive, dir);
    for config in &mut cluster.configs {
        config.data_dir = dir.join(nodes).join(format!("node-{}", config.id));
        config.cluster_id = "coracle".to_owned();
        // Without optimisation, single commands of these machines keep a core busy for long.
        config.election_timeout_ms = 2000;
    }
    cluster.configs[0].cores = 2;
    let notes = Notes::load(dir)?;
    Ok((cluster, notes))
}

#[test]
fn a_cluster_keeps_its_data_and_continues_its_backups() -> Outcome {
    let contents = Contents::of_app();
    let (mut cluster, notes) = unpack("app", "nodes", &contents)?;
    let other = app::<OldInbox, true>();
    assert!(cluster.try_start(1, |config| Node::for_app(config, &other)).is_err());
    contents.check(&mut cluster, &notes, 3)?;

    let backups = Backups::new(cluster.dir.path().join("backups"));
    assert_eq!(cluster.client().with_timeout(4 * SOON).backup(&backups).wait()?.number, 3);
    assert_eq!(backups.prune(1)?.backups, 2);
    backups.verify()?;
    Ok(())
}

/// The second backup also uses files of the first.
#[test]
fn a_backup_with_messages_on_their_way_is_restored() -> Outcome {
    let contents = Contents::of_app();
    let (mut cluster, notes) = unpack("app", "restored", &contents)?;
    let dir = cluster.dir.path();
    Backups::new(dir.join("backups")).restore(&NewCluster::new(dir.join("restored"), 3))?;
    contents.check(&mut cluster, &notes, 2)
}

#[test]
fn a_repeated_request_gets_its_first_result() -> Outcome {
    let contents = Contents::of_ids();
    let (mut cluster, notes) = unpack("ids", "nodes", &contents)?;
    contents.check(&mut cluster, &notes, 3)
}

#[test]
fn changes_of_tables_are_finished() -> Outcome {
    let contents = Contents::of_changes();
    let (mut cluster, notes) = unpack("changes", "nodes", &contents)?;
    contents.check(&mut cluster, &notes, 3)
}
