//! Thousands of timers that have fired, failed or been cancelled, or are still pending.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use coracle::{Client, Context, Emits, Machine, Start, Table, TableList, Tables, Timer, tables};
use serde::{Deserialize, Serialize};

use super::values::{SHAPES, Untagged, Value, page, value};
use super::{
    AT_ONCE, FAR, LOCAL, Lines, NEW, Outcome, PLACES, Part, Stage, eventually, lines, same,
};

const DAY: Duration = Duration::from_hours(24);

const TIMERS: Table<u64, Timer> = Table::new("timers");

#[derive(Default, Serialize, Deserialize)]
pub struct Alarm {
    /// Changed by timers that then fail.
    failed: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
pub enum Arm {
    Set(Range<u64>),
    /// Sets a timer that fires at once, and one that fails.
    SetSoon(u64),
    Cancel(Vec<u64>),
    Ring(u64, Option<Value>),
    Fail(u64),
}

impl Alarm {
    /// The order of the deadlines is not that of the ids. Every third timer is far away.
    fn delay(i: u64) -> Duration {
        let spread = Duration::from_secs(1200 * (i * 101 % 7001));
        spread + if i.is_multiple_of(3) || i >= 1000 * NEW { FAR } else { DAY }
    }

    fn content(i: u64) -> Option<Value> {
        match i % 3000 {
            1 => Some(Value::Untagged(vec![Untagged::Text(page("timer", 60_000))])),
            it => (it < 3 * SHAPES).then(|| value(i)),
        }
    }
}

impl Machine for Alarm {
    const TABLES: TableList = tables![TIMERS];
    type Command = Arm;
    type Query = ();
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Arm) -> Lines {
        match command {
            Arm::Set(numbers) => {
                for i in numbers {
                    let timer = cx.after(Self::delay(i), &Arm::Ring(i, Self::content(i)))?;
                    cx.insert(TIMERS, &i, &timer)?;
                }
            }
            Arm::SetSoon(round) => {
                cx.after(AT_ONCE, &Arm::Ring(round, None))?;
                cx.after(AT_ONCE, &Arm::Fail(round))?;
            }
            Arm::Cancel(mut numbers) => {
                numbers.retain(|i| cx.get(TIMERS, i).is_some_and(|timer| cx.cancel(timer)));
                return Ok(lines(numbers));
            }
            Arm::Ring(i, content) => cx.emit(&format!("{:?}", (i, content, cx.is_timer())))?,
            Arm::Fail(round) => {
                self.failed.push(round);
                cx.emit(&"undone".into())?;
                return Err("failed".into());
            }
        }
        Ok(Vec::new())
    }

    fn query(&self, _: &Tables, (): ()) -> Lines {
        Ok(lines(&self.failed))
    }
}

impl Emits for Alarm {
    type Event = String;
}

pub struct Alarms;

impl Alarms {
    /// The first timer of each round.
    const FIRST: [u64; 4] = [0, 3000, 6000, 6600];

    /// Single timers and whole pages of them, from this round and from earlier ones.
    fn cancelled(round: u64) -> Vec<u64> {
        let single = (100..Self::FIRST[round as usize + 1]).filter(|i| i % 37 == round);
        single.chain(500 + 900 * round..700 + 900 * round).collect()
    }

    fn pending(rounds: u64, is_far: bool) -> Vec<u64> {
        let cancelled = BTreeSet::from_iter((0..rounds).flat_map(Self::cancelled));
        let all = (0..Self::FIRST[rounds as usize]).filter(|i| !cancelled.contains(i));
        all.filter(|i| (Alarm::delay(*i) >= FAR) == is_far).collect()
    }
}

impl Part for Alarms {
    fn read(&self, client: &Client, stage: Stage) -> Outcome {
        let mut due = Self::pending(stage.rounds, false);
        due.sort_by_key(|i| Alarm::delay(*i));
        let fired = (0..stage.rounds).map(|round| (round, None, true));
        let wanted = lines(fired.chain(due.into_iter().map(|i| (i, Alarm::content(i), true))));
        for name in PLACES.map(|place| format!("alarm {place}")) {
            let shard = client.shard::<Alarm>(&name).wait()?.with_consistency(LOCAL);
            same(&format!("fields of {name}"), shard.read(&()).wait()?, lines(0..stage.rounds))?;
            eventually(|| same(&format!("feed of {name}"), &feed!(shard), &wanted));
        }
        Ok(())
    }

    fn write(&self, client: &Client, stage: Stage) -> Outcome {
        for name in PLACES.map(|place| format!("alarm {place}")) {
            let (shard, new) = (client.shard::<Alarm>(&name).wait()?, 1000 * NEW..1000 * NEW + 200);
            // A new timer must not get the id of an old one.
            shard.write(&Arm::Set(new.clone())).wait()?;
            let wanted = lines(Self::pending(stage.rounds, true).into_iter().chain(new.clone()));
            let found = shard.write(&Arm::Cancel((0..new.end).collect())).wait()?;
            same(&format!("pending timers of {name}"), found, wanted)?;
        }
        Ok(())
    }
}
