//! Compares the tables of a typed machine with a model, in memory and on disk.

use coracle_codec::format;
use coracle_shard::{Restore, StateMachine};
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::*;
use crate::store::typed::StoredFields;
use crate::tables;
use crate::typed::machine::Machine;
use crate::typed::{Context, Descriptions, InMemory, Prefetch, Runner, Table, TableList, Tables};

const TABLES: [Table<u16, String>; 2] = [Table::new("first"), Table::new("second")];
const KEYS: u16 = 300;

type Rows = Vec<(u16, String)>;
type Contents = [BTreeMap<u16, String>; 2];
type OnDisk = StoreMachine<Runner<Script, StoredFields<Script>>>;

#[derive(Serialize, Deserialize)]
enum Step {
    Get,
    Insert(String),
    Remove,
    Range,
    RangeRev,
    Refuse,
}

/// Takes steps on ranges of keys, and returns the rows that it has seen.
#[derive(Default, Serialize, Deserialize)]
struct Script;

impl Machine for Script {
    const TABLES: TableList = tables![TABLES[0], TABLES[1]];
    type Command = Vec<(Step, usize, Range<u16>)>;
    type Query = ();
    type Reply = Rows;
    type Error = Rows;

    fn apply(&mut self, cx: &mut Context<Self>, steps: Self::Command) -> Result<Rows, Rows> {
        let mut seen = Rows::new();
        for (step, table, keys) in steps {
            let table = TABLES[table];
            match step {
                Step::Get => seen.extend(keys.filter_map(|it| Some((it, cx.get(table, &it)?)))),
                Step::Insert(value) => keys.for_each(|it| cx.insert(table, &it, &value).unwrap()),
                Step::Remove => {
                    seen.extend(keys.filter_map(|it| Some((it, cx.remove(table, &it).unwrap()?))));
                }
                Step::Range => seen.extend(cx.range(table, keys.start..).take(keys.len())),
                Step::RangeRev => seen.extend(cx.range_rev(table, keys)),
                Step::Refuse => return Err(seen),
            }
        }
        Ok(seen)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Rows, Rows> {
        Ok(TABLES.iter().flat_map(|table| tables.range(*table, ..)).collect())
    }

    fn prefetch(steps: &Self::Command, rows: &mut Prefetch) {
        steps.iter().for_each(|(_, table, keys)| rows.row(TABLES[*table], &keys.start));
    }
}

fn seeded() -> Rng {
    let seed = fastrand::u64(..);
    println!("seed {seed}");
    Rng::with_seed(seed)
}

/// Passes a random command to `apply` and to the `model`, and compares their results.
fn check_command(model: &mut Contents, random: &mut Rng, apply: impl FnOnce(Apply, &mut BytesMut)) {
    let (mut steps, mut seen, mut next) = (Vec::new(), Rows::new(), model.clone());
    for _ in 0..random.usize(1..6) {
        let (table, start) = (random.usize(..2), random.u16(..KEYS));
        let count = [3, 3, 80][random.usize(..3)];
        let (keys, rows) = (start..start + random.u16(..count), &mut next[table]);
        let value = random.lowercase().to_string().repeat([0, 9, 10, 300][random.usize(..4)]);
        let steps_of = [Step::Get, Step::Insert(value), Step::Remove, Step::Range, Step::RangeRev];
        let step = random.choice(steps_of).unwrap();
        let copy = |(key, value): (&u16, &String)| (*key, value.clone());
        match &step {
            Step::Insert(value) => rows.extend(keys.clone().map(|key| (key, value.clone()))),
            Step::Remove => seen.extend(keys.clone().filter_map(|key| rows.remove_entry(&key))),
            Step::Range => seen.extend(rows.range(start..).take(keys.len()).map(copy)),
            Step::RangeRev => seen.extend(rows.range(keys.clone()).rev().map(copy)),
            Step::Get | Step::Refuse => seen.extend(rows.range(keys.clone()).map(copy)),
        }
        steps.push((step, table, keys));
    }
    let expected = if random.u8(..4) == 0 {
        steps.push((Step::Refuse, 0, 0..0));
        Err(seen)
    } else {
        *model = next;
        Ok(seen)
    };
    let (payload, mut reply) = (&format::encode_request(&steps).unwrap().into(), BytesMut::new());
    apply(Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload }, &mut reply);
    assert_eq!(format::decode_reply(&reply).unwrap(), expected);
}

fn check_contents(model: &Contents, query: impl FnOnce(&Bytes, &mut BytesMut)) {
    let mut reply = BytesMut::new();
    query(&format::encode_request(&()).unwrap().into(), &mut reply);
    let rows = model.clone().into_iter().flatten().collect();
    assert_eq!(format::decode_reply::<Rows, Rows>(&reply).unwrap(), Ok(rows));
}

#[test]
fn tables_in_memory_match_a_model_while_snapshots_are_written() {
    let (mut machine, mut model) = (InMemory::<Script>::default(), Contents::default());
    let (random, mut buffer) = (&mut seeded(), AlignedBuf::zeroed(4096));
    for _ in 0..30 {
        let (mut stream, saved, mut has_more) = (machine.snapshot().unwrap(), model.clone(), true);
        let mut restored = InMemory::<Script>::default();
        restored.restore(Restore::Begin).unwrap();
        while has_more {
            check_command(&mut model, random, |entry, reply| machine.apply(entry, reply));
            assert!(!stream.is_behind());
            let mut chunk = ChunkSink::with_target(&mut buffer, 1000);
            has_more = stream.fill(&mut chunk).unwrap();
            if let length @ 1.. = chunk.len() {
                restored.restore(Restore::Chunk(&buffer[..length])).unwrap();
            }
        }
        restored.restore(Restore::End).unwrap();
        check_contents(&saved, |request, reply| restored.query(request, reply));
        if random.u8(..4) == 0 {
            (machine, model) = (restored, saved);
        }
    }
}

#[test]
fn tables_on_disk_match_a_model_across_evictions_transfers_and_crashes() {
    let (dir, random) = (tempfile::tempdir().unwrap(), &mut seeded());
    let (mut history, mut buffer) = (vec![Contents::default()], AlignedBuf::zeroed(2 << 20));
    for _ in 0..4 {
        let options = Options { memory_bytes: 256 << 10, ..TINY };
        let database = Arc::new(Database::open(dir.path(), options).unwrap());
        let mut machine = OnDisk::new(
            database,
            ShardId(0),
            Runner::new(Descriptions::of::<Script>(), Default::default()),
        );
        history.truncate(machine.records().unwrap().first().map_or(0, |it| it.0) as usize + 1);
        let mut model = history.last().unwrap().clone();
        for batch in 0..40 {
            check_contents(&model, |request, reply| machine.query(request, reply).unwrap());
            if batch == 20 {
                // The state goes back, so nothing that was read since may remain.
                let (view, mut chunk) = (machine.view().unwrap(), ChunkSink::new(&mut buffer));
                check_command(&mut model.clone(), random, |it, to| machine.apply(it, to).unwrap());
                assert_eq!(view.read(&[], &mut chunk).unwrap(), None);
                let length = chunk.len();
                machine.clear().and_then(|()| machine.load(&buffer[..length])).unwrap();
            }
            for _ in (0..random.usize(1..8)).filter(|_| batch != 20) {
                check_command(&mut model, random, |entry, reply| {
                    machine.prefetch(&mut [&entry.payload[..]; 50].into_iter());
                    machine.apply(entry, reply).unwrap();
                });
            }
            commit(&mut machine, history.len() as u64).unwrap();
            history.push(model.clone());
            if batch % 10 == 0 {
                machine.flush().unwrap();
            }
        }
    }
}
