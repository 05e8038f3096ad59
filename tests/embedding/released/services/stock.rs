//! Tables that two releases convert, fill, rename, clear and drop.

use std::collections::BTreeMap;
use std::ops::Range;

use coracle::effects::EffectError;
use coracle::{
    Client, Context, Machine, Shard, Table, TableChanges, TableList, Tables, tables, versions,
};
use serde::{Deserialize, Serialize};

use super::{LOCAL, Lines, NEW, Outcome, Part, Stage, all, eventually, lines, same};

#[derive(Serialize, Deserialize)]
enum Price {
    Exact { mills: u64 },
}

const EUROS: Table<u64, u32> = Table::new("prices");
const CENTS: Table<u64, u64> = Table::new("prices");
const PRICES: Table<u64, Price> = Table::new("prices");
const NAMES: Table<u64, String> = Table::new("names");
const NUMBERS: Table<String, u64> = Table::new("names");
const INDEX: Table<(String, u64), ()> = Table::new("index");
/// One table, with its name in each version.
const COMMENTS: [Table<u64, u64>; 3] =
    [Table::new("notes"), Table::new("remarks"), Table::new("comments")];
const UNTIL_2: Table<u64, u8> = Table::new("dropped by 2");
const UNTIL_3: Table<u64, u8> = Table::new("dropped by 3");
const CACHE: Table<u64, u8> = Table::new("cleared by 2");

/// A machine in its release `V`. Handles set `IS_HANDLE`, because a type that no kind has fits them all.
#[derive(Default, Serialize, Deserialize)]
pub struct Stock<const V: u32, const IS_HANDLE: bool = false> {
    migrations: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Restock {
    Put { keys: Range<u64>, round: u64 },
    Remove(Range<u64>),
}

fn name_of(key: u64) -> String {
    format!("n{key:04}")
}

impl<const V: u32, const IS_HANDLE: bool> Stock<V, IS_HANDLE> {
    fn change(cx: &mut Context<Self>, key: u64, round: Option<u64>) -> Result<(), EffectError> {
        macro_rules! set {
            ($table:expr, $key:expr, $value:expr) => {
                match round {
                    Some(_) => cx.insert($table, &$key, &$value)?,
                    None => _ = cx.remove($table, &$key)?,
                }
            };
        }
        let (version, euros) = (versions::in_effect(), key + 10_000 * round.unwrap_or(0));
        match version {
            1 => set!(EUROS, key, (euros as u32)),
            2 => set!(CENTS, key, (euros * 100)),
            _ => set!(PRICES, key, Price::Exact { mills: euros * 1000 }),
        }
        match version {
            1 | 2 => set!(NAMES, key, name_of(key)),
            _ => set!(NUMBERS, name_of(key), key),
        }
        if version > 1 {
            set!(INDEX, (name_of(key), key), ());
        }
        if key.is_multiple_of(10) {
            set!(COMMENTS[V as usize - 1], key, euros);
            for table in &[UNTIL_2, CACHE, UNTIL_3][[0, 2, 3][version as usize - 1]..] {
                set!(*table, key, 0);
            }
        }
        Ok(())
    }
}

impl<const V: u32, const IS_HANDLE: bool> Machine for Stock<V, IS_HANDLE> {
    const VERSION: u32 = V;
    const TABLES: TableList = match V {
        1 => tables![EUROS, NAMES, COMMENTS[0], UNTIL_2, UNTIL_3, CACHE],
        2 => tables![CENTS, NAMES, INDEX, COMMENTS[1], UNTIL_3, CACHE],
        _ => tables![PRICES, NUMBERS, INDEX, COMMENTS[2], CACHE],
    };
    type Command = Restock;
    /// Whether it asks for the rows too.
    type Query = bool;
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Restock) -> Lines {
        let (mut keys, round) = match command {
            Restock::Put { keys, round } => (keys, Some(round)),
            Restock::Remove(keys) => (keys, None),
        };
        keys.try_for_each(|key| Self::change(cx, key, round))?;
        Ok(Vec::new())
    }

    fn query(&self, tables: &Tables, has_rows: bool) -> Lines {
        let mut all = self.migrations.clone();
        if !has_rows {
            return Ok(all);
        } else if versions::in_effect() == 2 {
            all.extend(lines(tables.range(CENTS, ..).map(|(key, cents)| (key, cents * 10))));
            all.extend(lines(tables.range(NAMES, ..).map(|(key, name)| (name, key))));
        } else {
            all.extend(lines(
                tables.range(PRICES, ..).map(|(key, Price::Exact { mills })| (key, mills)),
            ));
            all.extend(lines(tables.range(NUMBERS, ..)));
        }
        all.extend(lines(tables.range(INDEX, ..).map(|(key, ())| key)));
        all.extend(lines(tables.range(COMMENTS[V as usize - 1], ..)));
        all.extend(lines(tables.range(CACHE, ..)));
        Ok(all)
    }

    fn change_tables(changes: &mut TableChanges) {
        if V >= 2 {
            let second = changes.version(2).convert(EUROS, CENTS, |euros| u64::from(euros) * 100);
            let second = second.fill(INDEX, NAMES, |key, name| [((name, key), ())]);
            second.rename("notes", COMMENTS[1]).drop(UNTIL_2).clear(CACHE);
        }
        if V >= 3 {
            let third = changes.version(3);
            let third = third.convert(CENTS, PRICES, |cents| Price::Exact { mills: cents * 10 });
            let third = third.fill(NUMBERS, NAMES, |key, name| [(name, key)]);
            third.drop(NAMES).rename("remarks", COMMENTS[2]).drop(UNTIL_3);
        }
    }

    fn migrate(&mut self, _: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
        self.migrations.push(format!("migrated to {version}"));
        Ok(())
    }
}

/// A shard of `Stock`, whose name is that of its kind, and the number of rows that it starts with.
pub struct Stocked(pub &'static str, pub u64);

impl Stocked {
    fn commands(&self, round: u64) -> Vec<Restock> {
        let (put, half) = (|keys| Restock::Put { keys, round }, self.1 / 2);
        match round {
            0 => (0..self.1).step_by(120).map(|it| put(it..it + 120)).collect(),
            _ => [0, half]
                .map(|it| it + 7 * round)
                .into_iter()
                .flat_map(|it| [put(it..it + 12), Restock::Remove(it + 9..it + 16)])
                .collect(),
        }
    }

    fn shard(&self, client: &Client) -> Outcome<Shard<Stock<3, true>>> {
        Ok(client.shard(self.0).wait()?)
    }

    fn send(&self, client: &Client, round: u64) -> Outcome {
        let shard = self.shard(client)?;
        Ok(all(self.commands(round).iter().map(|it| shard.write(it))).map(drop)?)
    }

    fn migrations(version: u64) -> Vec<String> {
        (2..=version).map(|it| format!("migrated to {it}")).collect()
    }

    fn compare(&self, client: &Client, version: u64, rounds: impl Iterator<Item = u64>) -> Outcome {
        let shard = self.shard(client)?;
        eventually(|| same(self.0, shard.read(&false).wait()?, Self::migrations(version)));
        let mut euros = BTreeMap::new();
        for command in rounds.flat_map(|round| self.commands(round)) {
            match command {
                Restock::Put { keys, round } => {
                    euros.extend(keys.map(|it| (it, it + 10_000 * round)))
                }
                Restock::Remove(keys) => euros.retain(|key, _| !keys.contains(key)),
            }
        }
        let mut wanted = Self::migrations(version);
        wanted.extend(lines(euros.iter().map(|(key, euros)| (key, euros * 1000))));
        wanted.extend(lines(euros.keys().chain(euros.keys()).map(|key| (name_of(*key), key))));
        wanted.extend(lines(euros.iter().filter(|(key, _)| key.is_multiple_of(10))));
        same(self.0, shard.with_consistency(LOCAL).read(&true).wait()?, wanted)
    }
}

impl Part for Stocked {
    fn read(&self, client: &Client, stage: Stage) -> Outcome {
        let stays = self.0.starts_with("converting") && !stage.is_released;
        self.compare(client, if stays { 2 } else { 3 }, 0..stage.rounds)
    }

    fn write(&self, client: &Client, stage: Stage) -> Outcome {
        self.send(client, NEW)?;
        self.compare(client, 3, (0..stage.rounds).chain([NEW]))
    }
}

/// The shards whose changes are under way.
pub const CHANGING: [Stocked; 4] = [
    Stocked("converting memory", CHANGING_ROWS),
    Stocked("converting disk", CHANGING_ROWS),
    Stocked("filling memory", CHANGING_ROWS),
    Stocked("filling disk", CHANGING_ROWS),
];
const CHANGING_ROWS: u64 = 9600;
