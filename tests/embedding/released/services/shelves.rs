//! Declared tables with large rows, in several levels of the store's tree.

use std::collections::BTreeMap;
use std::ops::Range;

use coracle::{Client, Context, Emits, Machine, Start, Table, TableList, Tables, tables};
use serde::{Deserialize, Serialize};

use super::values::{Id, SHAPES, Value, brief, page, value};
use super::{LOCAL, Lines, NEW, Outcome, PLACES, Part, Stage, all, lines, same};

const VALUES: Table<Id, Value> = Table::new("values");
const PAGES: Table<(bool, u64), String> = Table::new("pages");

#[derive(Default, Serialize, Deserialize)]
pub struct Shelf {
    kept: Vec<Value>,
    /// Changed by commands that then fail.
    refused: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
pub enum Shelve {
    Put(Id, Value),
    /// Sets the keys to the values whose numbers are higher by this much.
    PutMany(Range<u64>, u64),
    PutPages {
        keys: Range<u64>,
        round: u64,
        bytes: usize,
    },
    PutPage(u64, String),
    Remove(Range<u64>),
    /// Adds the value to the fields and to the feed.
    Keep(Value),
    Refuse(u64),
}

fn page_of(key: u64, round: u64, bytes: usize) -> String {
    page(&format!("page {key} of round {round}"), bytes)
}

impl Machine for Shelf {
    const TABLES: TableList = tables![VALUES, PAGES];
    const IDENTITY: Option<&'static str> = Some("shelf");
    type Command = Shelve;
    /// Without keys, it asks for the fields.
    type Query = Option<Range<u64>>;
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Shelve) -> Lines {
        match command {
            Shelve::Put(id, value) => cx.insert(VALUES, &id, &value)?,
            Shelve::PutMany(keys, offset) => {
                for key in keys {
                    cx.insert(VALUES, &Id(key), &value(key + offset))?;
                }
            }
            Shelve::PutPages { keys, round, bytes } => {
                for key in keys {
                    cx.insert(PAGES, &(true, key), &page_of(key, round, bytes))?;
                }
            }
            Shelve::PutPage(key, page) => cx.insert(PAGES, &(true, key), &page)?,
            Shelve::Remove(keys) => {
                for key in keys {
                    cx.remove(VALUES, &Id(key))?;
                    cx.remove(PAGES, &(true, key))?;
                }
            }
            Shelve::Keep(value) => {
                cx.emit(&value)?;
                self.kept.push(value);
            }
            Shelve::Refuse(key) => {
                self.refused.push(key);
                cx.emit(&Value::Nothing)?;
                cx.insert(PAGES, &(true, key), &"refused".into())?;
                return Err("refused".into());
            }
        }
        Ok(Vec::new())
    }

    fn query(&self, tables: &Tables, keys: Option<Range<u64>>) -> Lines {
        let Some(Range { start, end }) = keys else {
            return Ok([lines(&self.refused), lines(&self.kept)].concat());
        };
        let values = lines(tables.range(VALUES, Id(start)..Id(end)));
        let pages = tables.range_rev(PAGES, (true, start)..(true, end));
        let pages = lines(pages.map(|((_, key), page)| (key, brief(&page))));
        // Unlike a range, a get depends on the filters of the files.
        let got_value = |key| Some((Id(key), tables.get(VALUES, &Id(key))?));
        let got_page = |key| Some((key, brief(&tables.get(PAGES, &(true, key))?)));
        let got =
            [lines((start..end).flat_map(got_value)), lines((start..end).rev().flat_map(got_page))];
        let found = [values, pages];
        same("gets and ranges", &got, &found).map_err(|it| it.to_string())?;
        Ok(found.concat())
    }
}

impl Emits for Shelf {
    type Event = Value;
}

/// Rows that later rounds replace and remove, while the old ones are in lower levels of the tree.
pub struct Shelves;

impl Shelves {
    const KEYS: u64 = 1600;

    fn commands(round: u64) -> Vec<Shelve> {
        let pages = |keys: Range<u64>, bytes| {
            let ends = keys.clone().step_by(10).map(move |it| it..keys.end.min(it + 10));
            ends.map(move |keys| Shelve::PutPages { keys, round, bytes })
        };
        let mut all = Vec::new();
        match round {
            0 => {
                all.extend((0..12).map(|it| Shelve::PutMany(100 * it..100 * (it + 1), 0)));
                all.extend(pages(0..1000, 16_000));
                all.push(Shelve::Remove(100..150));
            }
            1 => {
                all.extend([Shelve::Remove(200..300), Shelve::PutMany(1100..1400, 7)]);
                all.extend(pages(600..1100, 15_000).chain(pages(120..130, 20)));
                all.extend([Shelve::Remove(400..650), Shelve::PutMany(440..460, 7)]);
                all.extend((700..800).step_by(3).map(|it| Shelve::Remove(it..it + 1)));
            }
            _ => {
                all.extend([Shelve::Remove(20..60), Shelve::Remove(1000 + round..1150)]);
                all.extend((250..330).map(|it| Shelve::Put(Id(it), value(it + round))));
                all.extend(pages(290..310, 100));
            }
        }
        let large = 1500 + 3 * round;
        let bytes = [(1 << 20) - 100, 70_000, 300_000];
        all.extend(
            (large..).zip(bytes).map(|(key, it)| Shelve::PutPage(key, page_of(key, round, it))),
        );
        all.push(Shelve::Remove(large - 1..large));
        all.extend((0..SHAPES).map(|it| Shelve::Keep(value(round * SHAPES + it))));
        all
    }

    fn send(client: &Client, place: &str, round: u64) -> Outcome {
        let name = format!("shelf {place}");
        let shard = client.create::<Shelf>(&name, &*name).wait()?;
        all(Self::commands(round).iter().map(|command| shard.write(command)))?;
        Ok(())
    }

    fn compare(client: &Client, rounds: &[u64]) -> Outcome {
        let (mut values, mut pages, mut kept) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        for command in rounds.iter().flat_map(|round| Self::commands(*round)) {
            match command {
                Shelve::Put(id, value) => drop(values.insert(id, value)),
                Shelve::PutMany(keys, by) => values.extend(keys.map(|it| (Id(it), value(it + by)))),
                Shelve::PutPages { keys, round, bytes } => {
                    pages.extend(keys.map(|it| (it, brief(&page_of(it, round, bytes)))));
                }
                Shelve::PutPage(key, page) => drop(pages.insert(key, brief(&page))),
                Shelve::Remove(keys) => {
                    for key in keys {
                        values.remove(&Id(key));
                        pages.remove(&key);
                    }
                }
                Shelve::Keep(value) => kept.push(value),
                Shelve::Refuse(_) => {}
            }
        }
        for name in PLACES.map(|place| format!("shelf {place}")) {
            let shard = client.shard::<Shelf>(&name).wait()?.with_consistency(LOCAL);
            let fields = [lines(rounds.iter().filter(|it| **it != NEW)), lines(&kept)].concat();
            same(&format!("fields of {name}"), shard.read(&None).wait()?, fields)?;
            same(&format!("feed of {name}"), lines(feed!(shard)), lines(&kept))?;
            for (start, end) in (0..Self::KEYS).step_by(100).map(|it| (it, it + 100)) {
                let wanted =
                    [lines(values.range(Id(start)..Id(end))), lines(pages.range(start..end).rev())];
                same(&name, shard.read(&Some(start..end)).wait()?, wanted.concat())?;
            }
        }
        Ok(())
    }
}

impl Part for Shelves {
    fn read(&self, client: &Client, stage: Stage) -> Outcome {
        Self::compare(client, &Vec::from_iter(0..stage.rounds))
    }

    fn write(&self, client: &Client, stage: Stage) -> Outcome {
        PLACES.iter().try_for_each(|place| Self::send(client, place, NEW))?;
        Self::compare(client, &Vec::from_iter((0..stage.rounds).chain([NEW])))
    }
}
