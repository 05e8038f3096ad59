//! Tests that the tools for testing a release find its mistakes.

use std::assert_matches;
use std::time::Duration;

use coracle::backup::Backups;
use coracle::effects::EffectError;
use coracle::testing::{Error, MemoryCluster, RehearsalError, rehearse};
use coracle::{
    App, Client, Context, Kind, Machine, NodeId, Shard, ShardSpec, Table, TableChanges, TableList,
    Tables, tables, versions,
};
use serde::{Deserialize, Serialize};

use crate::embedding::cluster::{Cluster, until};
use crate::support::wait::SOON;

const ROWS: Table<u64, u64> = Table::new("rows");
const OTHER: Table<u64, u64> = Table::new("other");
const BY_VALUE: Table<u64, u64> = Table::new("by value");

const OLD: u8 = 0;
const RENAMES_TABLE: u8 = 1;
const CHANGES_RULE: u8 = 2;
const REJECTS_OLD_COMMANDS: u8 = 3;

/// Version 1, or a version 2 with a mistake. A command sets a range of rows to their keys plus
/// an offset, and a query counts the rows.
#[derive(Default, Serialize, Deserialize)]
struct Release<const CHANGE: u8> {}

type Command = (std::ops::Range<u64>, u64);

impl<const CHANGE: u8> Release<CHANGE> {
    const TABLE: Table<u64, u64> = if CHANGE == RENAMES_TABLE { OTHER } else { ROWS };
}

impl<const CHANGE: u8> Machine for Release<CHANGE> {
    const VERSION: u32 = if CHANGE == OLD { 1 } else { 2 };
    const TABLES: TableList = tables![Self::TABLE];
    type Command = Command;
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, (keys, offset): Command) -> Result<usize, String> {
        if CHANGE == REJECTS_OLD_COMMANDS {
            versions::unreadable(cx.index(), "an old command");
        }
        for key in keys {
            cx.insert(Self::TABLE, &key, &(key + offset + u64::from(CHANGE == CHANGES_RULE)))?;
        }
        Ok(0)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<usize, String> {
        Ok(tables.range(Self::TABLE, ..).count())
    }
}

/// The key of a row that the migration of [`Indexed`] does not expect.
const UNEXPECTED: u64 = 1 << 40;

/// Version 2, with an index that needs distinct values. A query counts the rows of the index.
#[derive(Default, Serialize, Deserialize)]
struct Indexed<const IS_CORRECTED: bool = false> {}

impl<const IS_CORRECTED: bool> Machine for Indexed<IS_CORRECTED> {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![ROWS, BY_VALUE];
    type Command = Command;
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn change_tables(changes: &mut TableChanges) {
        changes.version(2).fill(BY_VALUE, ROWS, |key, value| [(value, key)]);
    }

    fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        assert!(IS_CORRECTED || cx.get(ROWS, &UNEXPECTED).is_none(), "an unexpected row");
        Ok(())
    }

    fn apply(&mut self, cx: &mut Context<Self>, (keys, offset): Command) -> Result<usize, String> {
        for key in keys {
            cx.insert(ROWS, &key, &(key + offset))?;
        }
        Ok(0)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<usize, String> {
        Ok(tables.range(BY_VALUE, ..).count())
    }
}

const KINDS: [&str; 2] = ["memory", "disk"];

fn app<M: Machine + Send>() -> App {
    let app = App::new().kind(KINDS[0], Kind::of::<M>()).kind(KINDS[1], Kind::on_disk::<M>());
    app.kind("replayed", Kind::of::<M>().replayed())
}

fn create(client: &Client, name: &str, kind: &str, first: Command) -> Shard<Release<OLD>> {
    let shard = client.create::<Release<OLD>>(name, ShardSpec::new(kind)).wait().unwrap();
    shard.write(&first).wait().unwrap();
    shard
}

/// Starts the old release, with a shard that has one row.
fn start(nodes: u16, kind: &str) -> (MemoryCluster, Shard<Release<OLD>>) {
    let cluster = MemoryCluster::builder().nodes(nodes).start_app(&app::<Release<OLD>>()).unwrap();
    let shard = create(&cluster.client(), "tenant", kind, (0..1, 0));
    (cluster, shard)
}

fn roll<M: Machine + Send>(cluster: &MemoryCluster) -> Result<(), Error> {
    cluster.nodes().into_iter().try_for_each(|node| cluster.upgrade(node, &app::<M>()))
}

/// The cluster skipped its whole timeout while the store flushed on another thread.
#[test]
fn a_snapshot_waits_for_a_large_flush() {
    let (cluster, shard) = start(1, "disk");
    shard.write(&(0..40_000, 0)).wait().unwrap();
    assert_eq!(cluster.snapshot(shard.id()), Ok(()));
}

/// The new program used to replay the whole log, and so never met an old row.
#[test]
fn a_lost_table_shows() {
    for (nodes, kind) in [1, 3].into_iter().flat_map(|nodes| KINDS.map(|kind| (nodes, kind))) {
        let (cluster, shard) = start(nodes, kind);
        let error = roll::<Release<RENAMES_TABLE>>(&cluster).unwrap_err();
        assert!(error.to_string().contains("table"), "{nodes} nodes, {kind}: {error}");
        roll::<Release<OLD>>(&cluster).unwrap();
        assert_eq!(shard.read(&()).wait(), Ok(1), "{nodes} nodes, {kind}");
    }
}

/// A shard on disk may have flushed its commands, so this test and the next use one in memory.
#[test]
fn old_commands_are_replayed() {
    for nodes in [1, 3] {
        let (cluster, shard) = start(nodes, "replayed");
        let error = roll::<Release<REJECTS_OLD_COMMANDS>>(&cluster).unwrap_err();
        assert!(error.to_string().contains("an old command"), "{error}");
        roll::<Release<OLD>>(&cluster).unwrap();
        assert_eq!(shard.read(&()).wait(), Ok(1));
    }
}

#[test]
fn a_rule_that_changes_before_its_version_is_reported() {
    let (cluster, shard) = start(3, "replayed");
    let error = roll::<Release<CHANGES_RULE>>(&cluster).unwrap_err();
    assert!(error.to_string().contains(r#"("tenant"): replaying the old commands"#), "{error}");
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(1));
}

#[test]
fn going_back_meets_what_the_new_program_has_stored() {
    let (cluster, shard) = start(3, "replayed");
    cluster.snapshot(shard.id()).unwrap();
    cluster.upgrade(NodeId(2), &app::<Release<CHANGES_RULE>>()).unwrap();
    shard.write(&(1..2, 0)).wait().unwrap();
    cluster.upgrade(NodeId(2), &app::<Release<OLD>>()).unwrap();
    assert_eq!(cluster.verify(shard.id()).unwrap().odd, [NodeId(2)]);
}

#[test]
fn a_failed_rehearsal_holds_up_all_shards_until_its_shard_is_excluded() {
    for (nodes, kind) in [(3, "memory"), (1, "disk")] {
        let (cluster, good) = start(nodes, kind);
        good.write(&(0..10_000, 0)).wait().unwrap();
        let bad = create(&cluster.client(), "bad", kind, (UNEXPECTED..UNEXPECTED + 1, 0));
        for node in cluster.nodes() {
            let result = cluster.upgrade(node, &app::<Indexed>());
            let Err(Error::Upgrade { failure, .. }) = result else { panic!("{result:?}") };
            assert_eq!((failure.shard, failure.name.as_deref()), (bad.id(), Some("bad")));
            assert!(failure.reason.contains("an unexpected row"), "{failure}");
        }
        assert_eq!(cluster.version_in_effect(good.id()), Ok(1));
        cluster.exclude_from_upgrade(bad.id(), 2).unwrap();
        assert_eq!([good.id(), bad.id()].map(|it| cluster.version_in_effect(it)), [Ok(2), Ok(1)]);
        assert_eq!(good.read(&()).wait(), Ok(10_000));
        cluster.upgrade(NodeId(1), &app::<Indexed>()).unwrap();
    }
}

#[test]
fn a_follower_whose_build_fails_on_a_later_row_holds_up_the_switch() {
    let (cluster, shard) = start(3, "memory");
    let (corrected, leader) = (app::<Indexed<true>>(), cluster.leader(shard.id()).unwrap());
    let followers = Vec::from_iter(cluster.nodes().into_iter().filter(|node| *node != leader));
    cluster.upgrade(leader, &corrected).unwrap();
    cluster.upgrade(followers[0], &app::<Indexed>()).unwrap();
    shard.write(&(UNEXPECTED..UNEXPECTED + 1, 0)).wait().unwrap();
    // This reports the failure if it comes in time.
    let _ = cluster.upgrade(followers[1], &corrected);
    cluster.advance(std::time::Duration::from_secs(10)).unwrap();
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(1));
    cluster.upgrade(followers[0], &corrected).unwrap();
    assert_eq!(cluster.version_in_effect(shard.id()), Ok(2));
}

/// A command sets a balance, or a flag in a table that has the same name and is not in the list.
#[derive(Default, Serialize, Deserialize)]
struct Flagged<const IS_CORRECTED: bool> {}

impl<const IS_CORRECTED: bool> Machine for Flagged<IS_CORRECTED> {
    const TABLES: TableList = tables![ROWS];
    type Command = Option<u64>;
    type Query = ();
    type Reply = Option<u64>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, new: Option<u64>) -> Result<Option<u64>, String> {
        match new {
            Some(balance) => cx.insert(ROWS, &0, &balance)?,
            None if IS_CORRECTED => {}
            None => cx.insert(Table::<u64, bool>::new("rows"), &0, &true)?,
        }
        Ok(None)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Option<u64>, String> {
        Ok(tables.get(ROWS, &0))
    }
}

#[test]
fn a_table_outside_the_list_replaces_no_row_of_one_with_its_name() {
    for kind in ["memory", "disk", "replayed"] {
        let node = NodeId(1);
        let cluster =
            MemoryCluster::builder().nodes(1).start_app(&app::<Flagged<false>>()).unwrap();
        let shard = cluster.client().create::<Flagged<false>>("tenant", kind).wait().unwrap();
        shard.write(&Some(1000)).wait().unwrap();
        let call = shard.with_timeout(SOON).write(&None);
        let halted = || cluster.status(node, shard.id()).unwrap().halted;
        let reason = match kind {
            "replayed" => until("the suspension", halted),
            _ => call.wait().unwrap_err().to_string(),
        };
        assert_eq!(halted().is_some(), kind == "replayed");
        assert!(reason.contains("no table \"rows\" with rows of `(u64, bool)`"), "{reason}");
        cluster.upgrade(node, &app::<Flagged<true>>()).unwrap();
        assert_eq!(shard.read(&()).wait(), Ok(Some(1000)));
    }
}

/// Changes its tables in a version that it does not have.
#[derive(Default, Serialize, Deserialize)]
struct Premature {}

impl Machine for Premature {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![ROWS];
    type Command = Command;
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn change_tables(changes: &mut TableChanges) {
        changes.version(3).clear(ROWS);
    }

    fn apply(&mut self, _: &mut Context<Self>, _: Command) -> Result<usize, String> {
        Ok(0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<usize, String> {
        Ok(0)
    }
}

#[test]
fn a_node_refuses_a_wrong_declaration() {
    let (cluster, shard) = start(1, "memory");
    let wrong = app::<Premature>();
    for result in [MemoryCluster::for_app(&wrong).map(drop), cluster.upgrade(NodeId(1), &wrong)] {
        let Err(Error::Start { reason, .. }) = result else { panic!("{result:?}") };
        assert!(reason.contains("rows"), "{reason}");
    }
    cluster.restart(NodeId(1)).unwrap();
    assert_eq!(shard.read(&()).wait(), Ok(1));
}

/// Returns the names of the shards that fail, and the causes.
fn failures(app: &App, backups: &Backups) -> Vec<(String, String)> {
    let result = rehearse(app, backups);
    let Err(RehearsalError::Shards(all)) = result else { panic!("{result:?}") };
    all.into_iter().map(|it| (it.name.unwrap_or_default(), it.reason)).collect()
}

#[test]
fn a_rehearsal_on_a_backup_names_each_shard_that_fails() {
    let mut cluster = Cluster::new(1, 0);
    let client = cluster.start_app(&app::<Release<OLD>>());
    let backups = Backups::new(cluster.dir.path().join("backups"));
    let shards = KINDS.map(|kind| create(&client, kind, kind, (0..5_000, 1)));
    create(&client, "good", "disk", (0..1, 0));
    let first = client.backup(&backups).wait().unwrap();
    shards[0].write(&(UNEXPECTED..UNEXPECTED + 1, 0)).wait().unwrap();
    shards[1].write(&(0..1, 5_000)).wait().unwrap(); // the value of the last row
    client.backup(&backups).wait().unwrap();
    cluster.stop_all();

    let found = failures(&app::<Indexed>(), &backups);
    assert!(found.iter().map(|it| &it.0).eq(KINDS), "{found:?}");
    assert!(found[0].1.contains("unexpected row") && found[1].1.contains("by value"), "{found:?}");
    let backups = backups.number(1);
    assert_eq!(rehearse(&app::<Indexed>(), &backups).unwrap(), first);

    // Shards that cannot even be opened do not hold up the others.
    let in_memory = App::new().kind("memory", Kind::of::<Indexed>());
    let unreadable = in_memory.clone().kind("disk", Kind::on_disk::<super::tallies::Typed>());
    for (app, cause) in [(in_memory, "does not register"), (unreadable, "cannot be decoded")] {
        let found = failures(&app, &backups);
        assert!(found.len() == 2 && found.iter().all(|it| it.1.contains(cause)), "{found:?}");
    }
    let missing = rehearse(&app::<Indexed>(), cluster.dir.path().join("missing"));
    assert_matches!(missing, Err(RehearsalError::Backup(_)));
}

/// There are more shards than are restored at a time, and more failures than a core's metrics list.
#[test]
fn a_rehearsal_covers_all_of_many_shards() {
    fn with_fixed<M: Machine + Send>() -> App {
        app::<M>().fixed("fixed", Kind::of::<M>(), 1)
    }
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.start_app(&with_fixed::<Release<OLD>>()).with_timeout(4 * SOON);
    let create = |nth: u32| client.create::<Release<OLD>>(nth.to_string(), "memory");
    let mut shards = vec![client.shard::<Release<OLD>>(0).wait().unwrap()];
    let created = futures_util::future::try_join_all((0..530).map(create));
    shards.extend(futures_executor::block_on(created).unwrap());
    shards.sort_by_key(Shard::id);
    let bad = || shards.iter().step_by(6);
    let writes = Vec::from_iter(bad().map(|it| it.write(&(UNEXPECTED..UNEXPECTED + 1, 0))));
    writes.into_iter().for_each(|it| _ = it.wait().unwrap());
    let dir = cluster.dir.path().join("backups");
    client.backup(&dir).wait().unwrap();
    cluster.stop_all();

    let result = rehearse(&with_fixed::<Indexed>(), dir);
    let Err(RehearsalError::Shards(all)) = result else { panic!("{result:?}") };
    assert!(all.iter().map(|it| it.shard).eq(bad().map(Shard::id)), "{all:?}");
    assert!(all.iter().all(|it| it.reason.contains("an unexpected row")), "{all:?}");
}

/// Version 2, with an index. The faulty build maps two values to one key.
#[derive(Default, Serialize, Deserialize)]
struct Filled<const IS_FAULTY: bool> {}

impl<const IS_FAULTY: bool> Machine for Filled<IS_FAULTY> {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![ROWS, BY_VALUE];
    type Command = Command;
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn change_tables(changes: &mut TableChanges) {
        changes.version(2).fill(BY_VALUE, ROWS, |key, value| {
            [(if IS_FAULTY { value % UNEXPECTED } else { value }, key)]
        });
    }

    fn apply(&mut self, cx: &mut Context<Self>, (keys, offset): Command) -> Result<usize, String> {
        keys.into_iter().try_for_each(|key| cx.insert(ROWS, &key, &(key + offset)))?;
        Ok(0)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<usize, String> {
        Ok(tables.range(BY_VALUE, ..).count())
    }
}

#[test]
fn a_shard_switches_once_the_follower_whose_fill_has_failed_is_corrected() {
    for kind in KINDS {
        let (cluster, shard) = start(3, kind);
        shard.write(&(0..3_000, 0)).wait().unwrap();
        let (corrected, leader) = (app::<Filled<false>>(), cluster.leader(shard.id()).unwrap());
        let others = Vec::from_iter(cluster.nodes().into_iter().filter(|node| *node != leader));
        cluster.upgrade(leader, &corrected).unwrap();
        cluster.upgrade(others[0], &app::<Filled<true>>()).unwrap();
        shard.write(&(UNEXPECTED..UNEXPECTED + 1, 0)).wait().unwrap();
        // This reports the fault only if the fill has ended by then.
        let _ = cluster.upgrade(others[1], &corrected);
        cluster.advance(Duration::from_secs(60)).unwrap();

        cluster.snapshot(shard.id()).unwrap();
        cluster.upgrade(others[0], &corrected).unwrap();
        cluster.advance(Duration::from_secs(600)).unwrap();
        assert_eq!(cluster.version_in_effect(shard.id()), Ok(2), "{kind}");
    }
}
