//! Tests of the catalog's state machine.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use coracle_base::ShardId;
use coracle_engine::limits::{SHARD_NAME_BYTES_MAX, SHARD_PARAMETER_BYTES_MAX};
use coracle_shard::directory::{Directory, FIRST_CREATED, SKIPPED_IDS};
use coracle_shard::{restore_chunks, snapshot_chunks};
use proptest::prelude::*;

use super::*;
use crate::catalog::messages::Query;
use crate::catalog::page::Recent;
use crate::limits::{CATALOG_DELETIONS_KEPT, CATALOG_PAGE_SHARDS};
use crate::shards::ShardSpec;

fn open() -> CatalogMachine {
    let mut machine = CatalogMachine::default();
    machine.0.apply(Command::Open);
    machine
}

fn creation(name: impl ToString, spec: &ShardSpec) -> Command {
    Command::Create { name: name.to_string(), plan: Plan::new(spec, vec![(1, Some(u128::MAX))]) }
}

fn create(machine: &mut CatalogMachine, name: impl ToString) -> u32 {
    match machine.0.apply(creation(name, &ShardSpec::new("ledger"))) {
        Reply::Shard(Some(record)) => record.id,
        reply => panic!("{reply:?}"),
    }
}

fn restored(machine: &mut CatalogMachine) -> CatalogMachine {
    let mut copy = open();
    create(&mut copy, "from before the restore");
    restore_chunks(&mut copy, snapshot_chunks(machine.snapshot().unwrap()).unwrap()).unwrap();
    copy
}

/// Applies one reply of the catalog to `directory`. Returns true if there is more.
fn pull(machine: &CatalogMachine, directory: &mut Directory) -> bool {
    let query = Query::Changes { next: directory.next().0, count: directory.iter().len() };
    let reply: Reply = decode(&encode(&machine.0.query(query))).unwrap();
    let (update, has_more) = reply.into_update(directory, &mut Recent::default()).unwrap();
    directory.apply(&update);
    has_more
}

fn has_the_shards_of(directory: &Directory, machine: &CatalogMachine) -> bool {
    let ids = machine.0.shards.range(..directory.next().0).map(|(id, _)| ShardId(*id));
    directory.iter().map(|(id, _)| id).eq(ids)
}

#[test]
fn a_name_keeps_its_id_until_it_is_deleted_and_then_gets_a_new_one() {
    let mut machine = CatalogMachine::default();
    assert_eq!(machine.0.apply(creation("a", &ShardSpec::new("ledger"))), Reply::Closed);
    machine.0.apply(Command::Open);
    let first = create(&mut machine, "a");
    machine.0.apply(Command::Open);
    assert_eq!((first, create(&mut machine, "a")), (FIRST_CREATED.0, first));
    machine.0.apply(Command::Delete(first));
    let mut machine = restored(&mut machine);
    assert_eq!(create(&mut machine, "a"), first + 1);
    machine.0.apply(Command::Delete(first));
    assert_eq!(create(&mut machine, "a"), first + 1, "a repeated deletion spares the new shard");
}

#[test]
fn only_an_unfinished_shard_can_be_abandoned_and_only_a_ready_one_is_listed() {
    let mut machine = open();
    let [ready, unfinished] = ["a", "b"].map(|name| create(&mut machine, name));
    machine.0.apply(Command::Activate(ready));
    let mut machine = restored(&mut machine);
    let ids = |query| match machine.0.query(query) {
        Reply::Shards(records) => records.iter().map(|record| record.id).collect::<Vec<_>>(),
        reply => panic!("{reply:?}"),
    };
    assert_eq!(ids(Query::ListAfter(String::new())), [ready]);
    assert_eq!(ids(Query::Unfinished), [unfinished]);
    assert!(matches!(machine.0.apply(Command::Abandon(ready)), Reply::Shard(Some(_))));
    assert_eq!(machine.0.apply(Command::Abandon(unfinished)), Reply::Shard(None));
    assert_eq!(machine.0.apply(Command::Activate(unfinished)), Reply::Shard(None));
}

#[test]
fn a_cancelled_deletion_stays_void_after_a_snapshot() {
    let (mut machine, mut restored) = (open(), CatalogMachine::default());
    let id = create(&mut machine, "sender");
    machine.0.apply(Command::Cancel(id));
    restore_chunks(&mut restored, snapshot_chunks(machine.snapshot().unwrap()).unwrap()).unwrap();
    let mut delete = |cancellations| restored.0.apply(Command::DeleteClosed { id, cancellations });
    let replies = [0, 1, 0].map(&mut delete);
    assert_eq!(replies, [Reply::Cancelled(1), Reply::Shard(None), Reply::Shard(None)]);
    assert_eq!(restored.0.apply(Command::Cancel(id)), Reply::Shard(None));
}

#[test]
fn a_deleted_shard_may_be_of_any_kind_once_the_catalog_has_forgotten_it() {
    let mut machine = open();
    let [_kept, unfinished, own, foreign] =
        ["kept", "unfinished", "own/a", "foreign/a"].map(|name| create(&mut machine, name));
    for id in [own, foreign] {
        machine.0.apply(Command::Activate(id));
    }
    for id in [unfinished, own, foreign] {
        machine.0.apply(Command::Delete(id));
    }
    let deleted = |machine: &CatalogMachine, kind: &str, prefixes: &[&str]| {
        let (kind, prefixes) = (kind.into(), prefixes.iter().map(|it| it.to_string()).collect());
        machine.0.query(Query::DeletedOfKind { ids: FIRST_CREATED.0..u32::MAX, kind, prefixes })
    };
    assert_eq!(deleted(&machine, "ledger", &[]), Reply::Ids(vec![own, foreign]));
    assert_eq!(deleted(&machine, "ledger", &["own/"]), Reply::Ids(vec![own]));
    assert_eq!(deleted(&machine, "other", &[]), Reply::Ids(vec![]));
    let copy = restored(&mut machine);
    assert_eq!(deleted(&copy, "other", &[]), Reply::Ids(vec![unfinished]));

    let mut restored = open();
    restored.0.apply(Command::Adopt { id: FIRST_CREATED.0 + SKIPPED_IDS - 7, shard: None });
    assert_eq!(deleted(&restored, "other", &[]), Reply::Ids(vec![]));
}

#[test]
fn a_directory_that_is_ahead_of_the_catalog_is_told_of_no_deletions() {
    let query = Query::Changes { next: FIRST_CREATED.0 + 1, count: 1 };
    assert_eq!(open().0.query(query), Reply::Closed);
}

#[test]
fn a_directory_catches_up_in_pages_and_after_any_number_of_deletions() {
    let (mut machine, mut directory) = (open(), Directory::default());
    let count = CATALOG_DELETIONS_KEPT + CATALOG_PAGE_SHARDS + 1;
    let ids: Vec<u32> = (0..count).map(|name| create(&mut machine, name)).collect();
    let pages = 1 + std::iter::repeat(()).take_while(|()| pull(&machine, &mut directory)).count();
    assert_eq!((pages, directory.iter().len()), (count.div_ceil(CATALOG_PAGE_SHARDS), count));
    ids[1..].iter().for_each(|id| drop(machine.0.apply(Command::Delete(*id))));
    assert!(!pull(&machine, &mut directory));
    assert_eq!(directory.iter().map(|(id, _)| id.0).collect::<Vec<_>>(), ids[..1]);
}

#[test]
fn the_largest_shards_fit_the_chunks_of_a_snapshot() {
    let mut machine = open();
    for nth in 0..2000_u32 {
        let name = format!("{nth:0SHARD_NAME_BYTES_MAX$}");
        let spec = ShardSpec::new(&name).parameters(vec![255; SHARD_PARAMETER_BYTES_MAX]);
        machine.0.apply(creation(name, &spec));
    }
    assert_eq!(machine.0.shards.len(), 2000);
    assert!(restored(&mut machine).0.shards == machine.0.shards);
}

proptest! {
    #[test]
    fn a_directory_equals_the_catalog_after_each_pull(steps in prop::collection::vec((0..5, 0..8_u32), 0..60)) {
        let (mut machine, mut directory, mut deleted) = (open(), Directory::default(), BTreeSet::new());
        for (step, name) in steps {
            match step {
                0 | 1 => prop_assert!(!deleted.contains(&create(&mut machine, name))),
                2 => {
                    let id = create(&mut machine, name);
                    machine.0.apply(Command::Delete(id));
                    deleted.insert(id);
                }
                3 => machine = restored(&mut machine),
                _ => {
                    pull(&machine, &mut directory);
                    prop_assert_eq!(directory.next().0, machine.0.next);
                    prop_assert!(has_the_shards_of(&directory, &machine));
                }
            }
        }
    }
}
