//! The typed machine that wrote the data. Its stored types and its commands must never change.
//!
//! It had no `TABLES` then, so the data also shows that a release can add the list at the same version.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use coracle::effects::EffectError;
use coracle::{Context, Emits, Machine, Table, TableList, Tables, Timer, versions};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub struct Ledger {
    /// Grows beyond one stored piece of the fields.
    texts: Vec<String>,
    /// Each version, and the number of texts when it took effect.
    migrations: Vec<(u32, u64)>,
    tickets: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    number: u64,
    price: f64,
    nested: Option<Option<bool>>,
}

pub fn row(i: u64) -> Row {
    let nested = [None, Some(None), Some(Some(true))][i as usize % 3];
    Row { number: i, price: i as f64 / 3.0, nested }
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    Put { row: Row, text: String },
    Remove(u64),
    PutAndRefuse(u64),
    Set(String, Duration),
    Cancel(String),
    Ring(String),
    Ticket,
}

/// `Command::Ticket` in the documented encoding, for requests in a session that is kept by hand.
pub const TICKET: &[u8] = b"\x01\x66Ticket";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Happened {
    Put(Row),
    Rang(String),
}

/// A row, and the version that was in effect when it was written.
pub type Stored = (Row, u32);

const TIMERS: Table<String, (Timer, SystemTime)> = Table::new("timers");

/// Defines a table for each type of key, with the key of row `i`.
macro_rules! define_tables {
    ($i:ident; $($name:literal: $type:ty = $key:expr,)*) => {
        impl Ledger {
            const ALL_TABLES: TableList =
                coracle::tables![TIMERS, $(Table::<$type, Stored>::new($name)),*];
        }

        fn change_rows<M: Machine>(
            cx: &mut Context<M>,
            $i: u64,
            stored: Option<Stored>,
        ) -> Result<(), EffectError> {
            $(
                let (table, key): (Table<$type, Stored>, $type) = (Table::new($name), $key);
                match &stored {
                    Some(stored) => cx.insert(table, &key, stored)?,
                    None => _ = cx.remove(table, &key)?,
                }
            )*
            Ok(())
        }

        /// A range decodes each key, and a get encodes it again.
        fn list_rows(tables: &Tables, lines: &mut Vec<String>) {
            $(
                let table = Table::<$type, Stored>::new($name);
                for (key, _) in tables.range(table, ..) {
                    lines.push(format!("{} {key:?} {:?}", $name, tables.get(table, &key)));
                }
            )*
        }

        pub fn list_wanted_rows(changes: &[(u64, Option<Stored>)], lines: &mut Vec<String>) {
            $(
                let mut table = BTreeMap::<$type, _>::new();
                table.extend(changes.iter().cloned().map(|($i, stored)| ($key, stored)));
                table.retain(|_, stored| stored.is_some());
                lines.extend(table.iter().map(|(key, it)| format!("{} {key:?} {it:?}", $name)));
            )*
        }
    };
}

define_tables! { i;
    "u64": u64 = i.wrapping_mul(0x9e37_79b9_7f4a_7c15),
    "i64": i64 = (i as i64 - 50) << 33,
    "string": String = ["", "\0", "\u{1}é", "z"][i as usize % 4].repeat(i as usize / 4),
    "bytes": Vec<u8> = vec![i as u8; i as usize % 5],
    "unsigned": (u8, u16, u32, u128) = (i as u8 % 3, !(i as u16), i as u32, u128::from(i) << 100),
    "signed": (i8, i16, i32, i128) = (i as i8, -(i as i16), i as i32 - 70, -i128::from(i) << 90),
    "mixed": (bool, String, [u8; 3]) = (i.is_multiple_of(2), (i % 11).to_string(), [0, 1, i as u8]),
}

impl Machine for Ledger {
    const VERSION: u32 = 3;
    const TABLES: TableList = Self::ALL_TABLES;
    type Command = Command;
    type Query = ();
    type Reply = Vec<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Vec<String>, String> {
        match command {
            Command::Put { row, text } => {
                cx.emit(&Happened::Put(row.clone()))?;
                change_rows(cx, row.number, Some((row, versions::in_effect())))?;
                self.texts.push(text);
            }
            Command::Remove(i) => change_rows(cx, i, None)?,
            Command::PutAndRefuse(i) => {
                cx.emit(&Happened::Put(row(i)))?;
                change_rows(cx, i, Some((row(i), 0)))?;
                return Err("refused".into());
            }
            Command::Set(name, delay) => {
                let (timer, now) = (cx.after(delay, &Command::Ring(name.clone()))?, cx.now());
                cx.insert(TIMERS, &name, &(timer, now))?;
                return Ok(vec![timer_line(&name, now)]);
            }
            Command::Cancel(name) => {
                let (timer, _) = cx.get(TIMERS, &name).ok_or("no such timer")?;
                return Ok(vec![cx.cancel(timer).to_string()]);
            }
            Command::Ring(name) => cx.emit(&Happened::Rang(name))?,
            Command::Ticket => self.tickets += 1,
        }
        Ok(vec![self.tickets.to_string(), versions::in_effect().to_string()])
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Vec<String>, String> {
        let mut lines = vec![format!("{} {:?}", self.tickets, self.migrations)];
        lines.extend(self.texts.clone());
        list_rows(tables, &mut lines);
        lines.extend(tables.range(TIMERS, ..).map(|(name, (_, at))| timer_line(&name, at)));
        Ok(lines)
    }

    fn migrate(&mut self, _: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
        self.migrations.push((version, self.texts.len() as u64));
        Ok(())
    }
}

impl Emits for Ledger {
    type Event = Happened;
}

fn timer_line(name: &str, at: SystemTime) -> String {
    format!("{name} set at {}", at.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis())
}
