//! Takes a machine in memory through its releases, in place of the engine.
#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::BytesMut;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_codec::format;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{in_effect, with_version};
use coracle_shard::services::effects::EffectError;
use coracle_shard::{Apply, Restore, StateMachine, snapshot_chunks};
use coracle_tables::row_map::Order;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::layout::{Layout, TableId, TaskKind, encode_record};
use super::steps::{Piece, Step};
use super::*;
use crate::tables;
use crate::typed::machine::Machine;
use crate::typed::memory_rows::MemoryRows;
use crate::typed::overlay::Overlay;
use crate::typed::rows::Rows;
use crate::typed::{Context, InMemory, Table, Tables};

const EUROS: Table<u16, u32> = Table::new("balances");
const CENTS: Table<u16, u64> = Table::new("balances");
const MILLS: Table<u16, u64> = Table::new("accounts");
const BY_EUROS: Table<u32, u16> = Table::new("index");
const BY_TEXT: Table<String, u16> = Table::new("index");

/// The amount that version 2 cannot convert.
const POISON: u32 = u32::MAX;

/// The amount to which it gives a random value.
const LOTTERY: u32 = u32::MAX - 1;

type Balances = BTreeMap<u16, u32>;

/// Version 2 converts the balances and adds an index. Version 3 changes both again.
#[derive(Default, Serialize, Deserialize)]
struct Bank<const V: u32, const BAD: u32 = POISON> {}

impl<const V: u32, const BAD: u32> Machine for Bank<V, BAD> {
    const VERSION: u32 = V;
    const TABLES: TableList = match V {
        1 => tables![EUROS],
        2 => tables![CENTS, BY_EUROS],
        _ => tables![MILLS, BY_TEXT],
    };
    /// An account, its euros, and whether to keep the change.
    type Command = (u16, Option<u32>, bool);
    type Query = ();
    type Reply = Balances;
    type Error = String;

    fn change_tables(changes: &mut TableChanges) {
        if V >= 2 {
            changes
                .version(2)
                .convert(EUROS, CENTS, |it| match it {
                    LOTTERY => fastrand::u64(..),
                    it if it == BAD => panic!("poison"),
                    it => u64::from(it) * 100,
                })
                .fill(BY_EUROS, CENTS, |id, cents| [((cents / 100) as u32, id)]);
        }
        if V >= 3 {
            changes
                .version(3)
                .convert(CENTS, MILLS, |cents| cents * 10)
                .fill(BY_TEXT, BY_EUROS, |euros, id| [(euros.to_string(), id)])
                .drop(BY_EUROS);
        }
    }

    fn migrate(&mut self, cx: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
        set(cx, version as u16, Some(version))
    }

    fn apply(&mut self, cx: &mut Context<Self>, it: Self::Command) -> Result<Balances, String> {
        if in_effect() == 1 {
            // For a moment, this row gives the same key as the first.
            set(cx, it.0, Some(10))?;
        }
        set(cx, it.0, it.1)?;
        it.2.then(Balances::new).ok_or_else(String::new)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Balances, String> {
        let (table, unit, index): (_, _, Vec<_>) = match in_effect() {
            1 => return Ok(tables.range(EUROS, ..).collect()),
            2 => (CENTS, 100, tables.range(BY_EUROS, ..).map(|it| (it.1, it.0)).collect()),
            _ => (
                MILLS,
                1000,
                tables.range(BY_TEXT, ..).map(|it| (it.1, it.0.parse().unwrap())).collect(),
            ),
        };
        let all =
            Balances::from_iter(tables.range_rev(table, ..).map(|it| (it.0, (it.1 / unit) as u32)));
        assert_eq!((index.len(), &index.into_iter().collect()), (all.len(), &all));
        Ok(all)
    }
}

fn set(cx: &mut Context<impl Machine>, id: u16, euros: Option<u32>) -> Result<(), EffectError> {
    match in_effect() {
        1 => match euros {
            Some(euros) => cx.insert(EUROS, &id, &euros),
            None => cx.remove(EUROS, &id).map(drop),
        },
        2 => {
            cx.remove(CENTS, &id)?
                .map(|it| cx.remove(BY_EUROS, &((it / 100) as u32)))
                .transpose()?;
            let Some(euros) = euros else { return Ok(()) };
            cx.insert(CENTS, &id, &(u64::from(euros) * 100)).and(cx.insert(BY_EUROS, &euros, &id))
        }
        _ => {
            cx.remove(MILLS, &id)?
                .map(|it| cx.remove(BY_TEXT, &(it / 1000).to_string()))
                .transpose()?;
            let Some(euros) = euros else { return Ok(()) };
            cx.insert(MILLS, &id, &(u64::from(euros) * 1000))?;
            cx.insert(BY_TEXT, &euros.to_string(), &id)
        }
    }
}

struct Replica {
    machine: Box<dyn StateMachine>,
    version: u32,
    model: Balances,
}

impl Replica {
    fn with_rows(count: u16) -> Self {
        let machine = Box::<InMemory<Bank<1>>>::default();
        let mut replica = Self { machine, version: 1, model: Balances::new() };
        (0..count).for_each(|id| replica.write((id, Some(u32::from(id) + 10), true)));
        replica
    }

    fn write(&mut self, command @ (id, euros, keeps): (u16, Option<u32>, bool)) {
        let payload = &format::encode_request(&command).unwrap().into();
        let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(0), payload };
        with_version(self.version, || self.machine.apply(entry, &mut BytesMut::new()));
        if keeps {
            self.model.remove(&id);
            self.model.extend(euros.map(|it| (id, it)));
        }
    }

    fn check(&self) {
        let (query, mut reply) = (format::encode_request(&()).unwrap().into(), BytesMut::new());
        with_version(self.version, || self.machine.query(&query, &mut reply));
        assert_eq!(format::decode_reply::<_, String>(&reply).unwrap(), Ok(self.model.clone()));
    }

    fn restart_as<M: Machine>(&mut self) -> Result<(), String> {
        with_version(self.version, || {
            let chunks = snapshot_chunks(self.machine.snapshot().unwrap()).unwrap();
            let (mut next, chunks) =
                (InMemory::<M>::default(), chunks.iter().map(|it| Restore::Chunk(it)));
            let mut parts = [Restore::Begin].into_iter().chain(chunks).chain([Restore::End]);
            parts.try_for_each(|part| next.restore(part)).map_err(|it| it.to_string())?;
            self.machine = Box::new(next);
            Ok(())
        })
    }

    fn ask(&mut self, request: Request<'_>) -> Answer {
        with_version(self.version, || self.machine.serve_upgrade(request))
    }

    fn read_all(&mut self) -> Answer {
        let mut answers = (0..).map(|at| self.ask(Request::Read { from_start: at == 0 }));
        answers.find(|it| *it != Answer::More).unwrap()
    }

    /// Applies the step of an answer. Returns false if it has none.
    fn take(&mut self, answer: &Answer) -> bool {
        let (Answer::Step(step) | Answer::Switch(step)) = answer else { return false };
        self.ask(Request::Apply { index: LogIndex(1), step }) == Answer::Done
    }

    fn step(&mut self) -> bool {
        let answer = self.ask(Request::NextStep);
        self.take(&answer)
    }

    fn finish(&mut self, target: u32) {
        while let Answer::Step(_) = self.try_for(target) {
            self.step();
        }
    }

    /// Switches, or takes a step towards that.
    fn try_for(&mut self, target: u32) -> Answer {
        let before = self.machine.digest();
        let answer = self.ask(Request::Try { target, index: LogIndex(1) });
        assert_eq!(self.machine.digest(), before, "a trial has no effect");
        self.take(&answer);
        while matches!(answer, Answer::Switch(_)) && self.version < target {
            self.version += 1;
            self.machine.migrate(self.version);
            self.model.insert(self.version as u16, self.version);
        }
        answer
    }
}

#[track_caller]
fn assert_fails(answer: Answer, cause: &str) {
    assert_matches!(&answer, Answer::Failed(it) if it.contains(cause));
}

#[test]
fn tables_match_a_model_between_any_two_steps() {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    let (mut random, mut euros) = (Rng::with_seed(seed), 1000..);
    for (rows, targets) in [(0, &[2, 3][..]), (40, &[3]), (400, &[2, 3]), (400, &[3])] {
        let mut replica = Replica::with_rows(rows);
        let mut disturb = |replica: &mut Replica| {
            for _ in 0..20 {
                let euros = euros.next().filter(|_| random.u8(..4) > 0);
                replica.write((random.u16(..rows + 20), euros, random.u8(..4) > 0));
            }
            if random.bool() {
                replica.restart_as::<Bank<3>>().unwrap();
            }
            replica.check();
        };
        replica.restart_as::<Bank<3>>().unwrap();
        assert_eq!(replica.read_all(), Answer::Done);
        for &target in targets {
            while let Answer::Step(_) = replica.try_for(target) {
                replica.step();
                disturb(&mut replica);
            }
            assert_eq!(replica.version, target);
            replica.step();
            disturb(&mut replica);
        }
        while replica.step() {
            disturb(&mut replica);
        }
        (0..rows + 20).for_each(|id| replica.write((id, None, true)));
        let left = snapshot_chunks(replica.machine.snapshot().unwrap()).unwrap().concat();
        assert!(left.len() < 1400, "dropped rows are deleted: {left:?}");
    }
}

#[test]
fn a_rehearsal_finds_a_bad_row_whenever_it_is_written() {
    let mut replica = Replica::with_rows(1500);
    replica.restart_as::<Bank<2>>().unwrap();
    for (euros, cause) in [(POISON, "\"balances\" cannot be converted"), (10, "the same key")] {
        replica.write((1400, Some(euros), true));
        assert_fails(replica.read_all(), cause);
    }
    replica.write((1400, None, true));
    assert_eq!(replica.read_all(), Answer::Done);
    replica.write((1400, Some(POISON), true));
    assert_fails(replica.try_for(2), "poison");
    replica.restart_as::<Bank<1>>().unwrap();
    replica.check();
}

#[test]
fn a_rehearsal_refuses_a_conversion_with_two_results_for_a_row() {
    let mut replica = Replica::with_rows(10);
    replica.restart_as::<Bank<2>>().unwrap();
    assert_eq!(replica.read_all(), Answer::Done);
    replica.write((5, Some(LOTTERY), true));
    assert_fails(replica.try_for(2), "another result each time");
    assert_fails(replica.read_all(), "another result each time");
}

#[test]
fn a_duplicate_key_while_filling_keeps_the_version_until_it_is_gone() {
    // A step has passed the first of these rows, and has yet to reach the second.
    for id in [5, 399] {
        let mut replica = Replica::with_rows(400);
        replica.restart_as::<Bank<2>>().unwrap();
        assert!(matches!(replica.try_for(2), Answer::Step(_)) && replica.step());
        assert!(replica.restart_as::<Bank<1>>().unwrap_err().contains("version 2"));
        replica.write((id, Some(10), true));
        while replica.step() {}
        assert_fails(replica.try_for(2), "the same key");
        replica.check();
        replica.write((id, None, true));
        assert_eq!(replica.read_all(), Answer::Done);
        replica.finish(2);
        assert_eq!(replica.version, 2);
        replica.check();
    }
}

#[test]
fn a_follower_whose_build_has_failed_a_fill_makes_the_switch_once_it_is_corrected() {
    let [mut leader, mut follower] = [400; 2].map(Replica::with_rows);
    leader.restart_as::<Bank<2>>().unwrap();
    follower.restart_as::<Bank<2, 2000>>().unwrap();
    let mut step = leader.try_for(2);
    while follower.take(&step) {
        step = leader.ask(Request::NextStep);
        leader.take(&step);
    }
    // The follower keeps the old row of the index, and lacks the new one.
    leader.write((5, Some(2000), true));
    follower.write((5, Some(2000), true));
    follower.restart_as::<Bank<2>>().unwrap();
    assert_ne!(follower.machine.digest(), leader.machine.digest());
    assert!(follower.take(&leader.try_for(2)));
    follower.machine.migrate(2);
    assert_eq!(follower.machine.digest(), leader.machine.digest());
}

#[test]
fn a_fill_gives_back_its_room_and_can_start_again() {
    let mut replica = Replica::with_rows(400);
    replica.restart_as::<Bank<2>>().unwrap();
    let before = replica.machine.digest();
    assert!(matches!(replica.try_for(2), Answer::Step(_)) && replica.step());
    while let step @ Answer::Step(_) = replica.ask(Request::FreeingStep) {
        replica.take(&step);
    }
    assert_eq!(replica.machine.digest(), before);
    assert_fails(replica.try_for(2), "make room");
    assert_eq!(replica.read_all(), Answer::Done);
    replica.finish(2);
    assert_eq!(replica.version, 2);
    replica.check();
}

#[test]
fn a_name_that_changes_hands_means_the_table_of_the_version_in_effect() {
    let program = program::Program::of::<Other<6>>();
    let tables = program.tables_at(1);
    for table in [CENTS, MILLS] {
        let found = program::Declared::find(tables, &AnyTable::of(table)).unwrap();
        assert_eq!(tables[found].id.name, table.name);
    }
}

#[test]
fn a_wrapper_that_forwards_only_migrate_gets_whole_tables() {
    let mut replica = Replica::with_rows(300);
    replica.restart_as::<Bank<3>>().unwrap();
    (2..=3).for_each(|version| replica.machine.migrate(version));
    replica.version = 3;
    replica.model.extend([(2, 2), (3, 3)]);
    replica.check();
}

/// Has the tables of version 2, with one of several lists of changes.
#[derive(Default, Serialize, Deserialize)]
struct Other<const CASE: u32> {}

impl<const CASE: u32> Machine for Other<CASE> {
    const VERSION: u32 = 2;
    const TABLES: TableList = match CASE {
        2 => TableList::UNDECLARED,
        _ => tables![CENTS, BY_EUROS],
    };
    type Command = ();
    type Query = ();
    type Reply = ();
    type Error = ();

    fn change_tables(changes: &mut TableChanges) {
        match CASE {
            2 | 3 => _ = changes.version(3).clear(CENTS),
            4 => _ = changes.version(2).clear(MILLS),
            5 => _ = changes.version(2).clear(CENTS).clear(CENTS),
            6 => _ = changes.version(2).drop(CENTS).rename("accounts", CENTS),
            7 => changes.oldest_version(2),
            _ => {}
        }
    }

    fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> {
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
        Ok(())
    }
}

#[test]
fn changes_can_be_deleted_only_once_no_shard_needs_them() {
    let mut replica = Replica::with_rows(40);
    assert!(replica.restart_as::<Other<7>>().unwrap_err().contains("oldest is 2"));
    replica.restart_as::<Bank<2>>().unwrap();
    replica.try_for(2);
    assert!(replica.restart_as::<Other<7>>().unwrap_err().contains("has not finished"));
    while replica.step() {}
    assert!(replica.restart_as::<Other<0>>().unwrap_err().contains("added or removed"));
    replica.restart_as::<Other<7>>().unwrap();
}

#[test]
fn mistakes_in_a_declaration_are_named() {
    for (machine, cause) in [
        (Descriptions::of::<Other<2>>(), "must list its tables"),
        (Descriptions::of::<Other<3>>(), "from 2 to its `VERSION`"),
        (Descriptions::of::<Other<4>>(), "no table \"accounts\""),
        (Descriptions::of::<Other<5>>(), "twice"),
    ] {
        assert!(machine.mistake().unwrap().contains(cause), "{:?}", machine.mistake());
    }
}

/// Has no list, but still looks for the balances.
#[derive(Default, Serialize, Deserialize)]
struct Unlisted {}

impl Machine for Unlisted {
    const VERSION: u32 = 2;
    type Command = ();
    type Query = ();
    type Reply = Option<u32>;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<Option<u32>, ()> {
        Ok(None)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Option<u32>, ()> {
        Ok(tables.get(EUROS, &0))
    }
}

#[test]
fn a_machine_without_a_list_keeps_old_rows_but_neither_reads_nor_abandons_them() {
    let mut replica = Replica::with_rows(3);
    replica.restart_as::<Unlisted>().unwrap();
    let (query, mut reply) = (format::encode_request(&()).unwrap().into(), BytesMut::new());
    with_version(1, || replica.machine.query(&query, &mut reply));
    assert!(String::from_utf8_lossy(&reply).contains("has no table \"balances\""), "{reply:?}");
    assert_fails(replica.read_all(), "does not declare");
    replica.restart_as::<Bank<1>>().unwrap();
    replica.check();
}

#[test]
fn an_overlay_shows_its_changes_in_both_orders() {
    let mut below = MemoryRows::default();
    [1, 2, 4, 6].into_iter().for_each(|key| below.set(&[key], Some(b"o")));
    let mut rows = Overlay::new(&below);
    [0, 4, 5, 7].into_iter().for_each(|key| rows.set(&[key], Some(b"n")));
    [2, 3].into_iter().for_each(|key| rows.set(&[key], None));
    for (order, expected) in
        [(Order::Ascending, "0n1o4n5n6o7n"), (Order::Descending, "7n6o5n4n1o0n")]
    {
        let (mut scan, mut seen) = (rows.scan(&[0], &[9], order), String::new());
        while let Some((key, value)) = scan.next() {
            seen.extend([b'0' + key[0], value[0]].map(char::from));
        }
        assert_eq!(seen, expected);
    }
}

#[test]
fn the_formats_are_stable() {
    let (mut rows, mut layout) = (MemoryRows::default(), Layout::default());
    let table = TableId { name: "t".into(), keys: "B".into() };
    let change = layout::ChangeId { version: 2, table: table.clone() };
    rows.set(b"\x01tB\0\x07", Some(b"\x01\0"));
    layout.move_out(&rows, &table);
    layout.add_task(&rows, TaskKind::Convert, &table);
    layout.converted.entry(table.clone()).or_default().unfinished.push(change.clone());
    let pieces = vec![Piece { kind: TaskKind::Fill, home: table.clone(), until: Some(vec![9]) }];
    layout.filling = Some(layout::Filling { target: 3, homes: [(change, table)].into() });
    let description = Some(description::Description::of::<Bank<1>>());
    let records = [
        encode_record(&layout),
        encode_record(&Step { description, target: Some(2), pieces, stops: false }),
    ];
    let lines = records.map(|it| format!("{}\n", it.escape_ascii())).concat();
    assert!(lines == include_str!("records.txt"), "the records are now:\n{lines}");
}
