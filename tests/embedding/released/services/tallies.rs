//! Groups of a machine that had no list of its tables, and saved positions in their feeds.

use std::ops::Range;

use coracle::{
    Client, Context, Emits, Error, KindPosition, Machine, Shard, Start, Table, TableList, Tables,
    tables,
};
use serde::{Deserialize, Serialize};

use super::{LOCAL, Lines, NEW, Outcome, PLACES, Part, Stage, all, lines, next, same};

const TALLIED: Table<u64, String> = Table::new("tallied");

#[derive(Default, Serialize, Deserialize)]
pub struct Tally {
    /// Has the refused commands too.
    seen: Vec<u64>,
}

impl Tally {
    fn refuses(i: u64) -> bool {
        i % 7 == 3 && i < 100 * NEW
    }
}

impl Machine for Tally {
    const TABLES: TableList = tables![TALLIED];
    type Command = u64;
    type Query = ();
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, i: u64) -> Lines {
        self.seen.push(i);
        cx.insert(TALLIED, &i, &format!("round {} after {}", i / 100, self.seen.len()))?;
        cx.emit(&i)?;
        if Self::refuses(i) { Err("refused".into()) } else { Ok(Vec::new()) }
    }

    fn query(&self, tables: &Tables, (): ()) -> Lines {
        Ok([lines(&self.seen), lines(tables.range(TALLIED, ..))].concat())
    }
}

impl Emits for Tally {
    type Event = u64;
}

pub struct Tallies;

impl Tallies {
    fn numbers(rounds: Range<u64>) -> impl Iterator<Item = u64> {
        rounds.flat_map(|round| 100 * round..100 * round + 60)
    }

    /// Sends a third of the numbers plainly, a third with request ids, and a third in a producer.
    fn send(shard: &Shard<Tally>, numbers: &[u64]) -> Outcome {
        let (calls, produced) = numbers.split_at(numbers.len() * 2 / 3);
        let call = |i: &u64| match i % 2 {
            0 => shard.write(i),
            _ => shard.write_with_id(i.to_string(), i),
        };
        all(calls.iter().map(call))?;
        let mut producer = shard.producer();
        produced.iter().try_for_each(|i| producer.blocking_write(i))?;
        Ok(producer.blocking_flush()?)
    }

    fn compare(what: &str, shard: &Shard<Tally>, seen: &[u64]) -> Outcome {
        let accepted = || seen.iter().zip(1..).filter(|(i, _)| !Tally::refuses(**i));
        let rows = accepted().map(|(i, count)| (i, format!("round {} after {count}", i / 100)));
        let shard = shard.with_consistency(LOCAL);
        same(what, shard.read(&()).wait()?, [lines(seen), lines(rows)].concat())?;
        same(&format!("feed of {what}"), feed!(shard), accepted().map(|(i, _)| *i).collect())
    }

    /// Returns the shards of a group, each with the numbers whose keys lead to it.
    fn split(
        client: &Client,
        group: &str,
        rounds: Range<u64>,
    ) -> Outcome<Vec<(Shard<Tally>, Vec<u64>)>> {
        let group = client.group::<Tally>(group).wait()?;
        let with_numbers = |shard: &Shard<Tally>| {
            let is_its = |i: &u64| group.by_key(format!("key {i}")).id() == shard.id();
            (shard.clone(), Self::numbers(rounds.clone()).filter(is_its).collect())
        };
        Ok(group.shards().iter().map(with_numbers).collect())
    }

    fn follow(client: &Client, kind: &str, from: KindPosition, rounds: Range<u64>) -> Outcome {
        let end = client.kind_end::<Tally>(kind).wait()?;
        let (mut events, mut found) = (client.follow_kind::<Tally>(kind, from).wait()?, Vec::new());
        while !events.position().has_reached(&end) {
            found.push(next(events.next())??.event.value);
        }
        found.sort();
        let wanted = Self::numbers(rounds).filter(|i| !Tally::refuses(*i)).collect();
        same(&format!("{kind} from a saved position"), found, wanted)
    }
}

impl Part for Tallies {
    fn read(&self, client: &Client, Stage { notes, rounds, .. }: Stage) -> Outcome {
        for place in PLACES {
            let kind = format!("tallies {place}");
            for (shard, numbers) in Self::split(client, &kind, 0..rounds)? {
                Self::compare(&kind, &shard, &numbers)?;
                for round in 0..rounds {
                    let events =
                        shard.read_feed(Start::Stored(format!("reader {round}"))).wait()?;
                    same("stored position", events.first().map(|it| it.number), Some(round + 2))?;
                }
            }
            for round in 0..rounds {
                let from = notes.get::<String>(&format!("{kind} {round}")).parse()?;
                Self::follow(client, &kind, from, round + 1..rounds)?;
            }
            if rounds == 3 {
                let shard = client.shard(format!("tally {place}")).wait()?;
                Self::compare(
                    &format!("tally {place}"),
                    &shard,
                    &Vec::from_iter(Self::numbers(2..3)),
                )?;
            } else {
                let mut events =
                    client.follow_kind::<Tally>(&kind, notes.get(&format!("{kind} 2"))).wait()?;
                let error = next(events.next())?.err().map(|it| it.error);
                same(
                    "a lost position is refused",
                    matches!(error, Some(Error::RolledBack { .. })),
                    true,
                )?;
            }
        }
        Ok(())
    }

    fn write(&self, client: &Client, Stage { notes, rounds, .. }: Stage) -> Outcome {
        for kind in PLACES.map(|place| format!("tallies {place}")) {
            for (shard, numbers) in Self::split(client, &kind, NEW..NEW + 1)? {
                Self::send(&shard, &numbers)?;
                shard.store_position("reader 0", 1).wait()?;
            }
            Self::follow(
                client,
                &kind,
                notes.get(&format!("{kind} {}", rounds - 1)),
                NEW..NEW + 1,
            )?;
        }
        Ok(())
    }
}
