//! [`Bank`]: the machine whose releases change its tables.
//!
//! | table | version 1 | version 2 | version 3 |
//! |---|---|---|---|
//! | accounts | euros | converted to an [`Account`] in cents | converted to mills, in the same type |
//! | index | | filled from the accounts | filled from the old index, with other keys |
//! | guests | is called "visitors" | renamed | |
//! | cache | | cleared | cleared |
//! | logins | | dropped | |
//!
//! Each version also adds a field to the [`Note`] in its fields, rows, commands, timers and events. Its
//! replies, errors and messages are longer than those of the version before, even while that is in effect.

use std::ops::Range;
use std::panic::resume_unwind;
use std::time::Duration;

use coracle::digests::Digest;
use coracle::effects::EffectError;
use coracle::versions::in_effect;
use coracle::{
    Address, App, Context, Emits, Machine, Table, TableChanges, TableList, Tables, tables,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::releases::Release;
use crate::replays::Choice;

pub(super) const KINDS: [&str; 2] = ["memory", "disk"];

/// The faulty release cannot migrate a shard that has this account.
pub(super) const ODD_ACCOUNT: u16 = 60_000;

/// The faulty release cannot convert a balance of this size.
pub(super) const ODD_EUROS: u32 = 50_000_000;

/// An order also writes one in this many keys to each of the guests, the cache and the logins.
pub(super) const SIDE_ROWS_ONE_IN: u16 = 10;

/// The error for an order whose copy finds no room.
pub(super) const LINK_IS_FULL: &str = "the link is full";

/// Returns the application of a release. Its fixed `shards` may be on disk.
pub(super) fn application(release: Release, choice: Choice, shards: u32, is_on_disk: bool) -> App {
    let [memory, disk] = match release.program.0 {
        1 => choice.kinds::<Bank<FirstNote>>(),
        2 if release.fails_for.is_some() => choice.kinds::<Bank<SecondNote, true>>(),
        2 => choice.kinds::<Bank<SecondNote>>(),
        _ => choice.kinds::<Bank<ThirdNote>>(),
    };
    let fixed = if is_on_disk { disk.clone() } else { memory.clone() };
    App::new().fixed("fixed", fixed, shards).kind(KINDS[0], memory).kind(KINDS[1], disk)
}

/// The field that each version has added to a note, or 0 if it is absent or has its default.
pub(super) type Marks = [u8; 3];

/// The type that grows with each version.
pub(super) trait Note:
    Copy + Default + Send + Serialize + DeserializeOwned + 'static
{
    const VERSION: u32;

    fn marks(self) -> Marks;
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct FirstNote {
    pub(super) till: u8,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct SecondNote {
    till: u8,
    #[serde(default)]
    fee: u8,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct ThirdNote {
    pub(super) till: u8,
    #[serde(default)]
    pub(super) fee: u8,
    pub(super) tip: Option<u8>,
}

impl Note for FirstNote {
    const VERSION: u32 = 1;

    fn marks(self) -> Marks {
        [self.till, 0, 0]
    }
}

impl Note for SecondNote {
    const VERSION: u32 = 2;

    fn marks(self) -> Marks {
        [self.till, self.fee, 0]
    }
}

impl Note for ThirdNote {
    const VERSION: u32 = 3;

    fn marks(self) -> Marks {
        [self.till, self.fee, self.tip.unwrap_or(0)]
    }
}

/// Pays `euros` into each of the `accounts`. Without euros, it closes them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) accounts: Range<u16>,
    pub(super) euros: u32,
    pub(super) mode: Mode,
    /// The length of the text in the reply or the error, which a release multiplies by its version.
    pub(super) text_bytes: u16,
    /// The name of the shard, if it is to send itself a copy of the order, with that text twice.
    pub(super) copy_to: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Mode {
    Now,
    AfterMs(u64),
    /// The refusal comes after all effects.
    Refused,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Command<N> {
    pub(super) id: u64,
    pub(super) order: Order,
    pub(super) note: N,
    /// It is empty except in a copy.
    pub(super) text: String,
}

/// Each command that succeeds emits one, and so does each migration.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Change<N> {
    Accepted(u64, N),
    Fired(u64, N),
    /// The copy of an order has arrived.
    Filed(u64),
    Migrated(Statement),
}

/// The number of events so far, the answer, and a text without meaning.
pub(super) type Reply = (u64, Answer, String);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer {
    Balance { account: u16, amount: Option<u64> },
    Statement(Statement),
}

/// A summary of the whole state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Statement {
    pub(super) version: u32,
    pub(super) last: Marks,
    pub(super) accounts: Summary,
    pub(super) index: Summary,
    /// The guests, the cache and the logins.
    pub(super) sides: [Summary; 3],
}

/// The number of rows, their total amount, and a checksum that ignores their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary(u32, u64, u64);

impl FromIterator<(u16, u64, Marks)> for Summary {
    fn from_iter<I: IntoIterator<Item = (u16, u64, Marks)>>(rows: I) -> Self {
        rows.into_iter().fold(Self::default(), |Self(count, total, sum), (key, amount, marks)| {
            let digest = Digest::from(amount << 16 | u64::from(key)).and(marks);
            Self(count + 1, total + amount, sum.wrapping_add(digest.into()))
        })
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Account<N> {
    amount: u64,
    note: N,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Bank<N, const IS_FAULTY: bool = false> {
    events: u64,
    last: N,
}

impl<N: Note, const IS_FAULTY: bool> Bank<N, IS_FAULTY> {
    const EUROS: Table<u16, u32> = Table::new("accounts");
    const ACCOUNTS: Table<u16, Account<N>> = Table::new("accounts");
    const BY_CENTS: Table<(u64, u16), N> = Table::new("index");
    const BY_DIGITS: Table<(String, u16), N> = Table::new("index");
    const GUESTS: Table<u16, N> = Table::new(if N::VERSION == 1 { "visitors" } else { "guests" });
    const CACHE: Table<u16, N> = Table::new("cache");
    const LOGINS: Table<u16, N> = Table::new("logins");

    fn sides() -> [Option<Table<u16, N>>; 3] {
        [Some(Self::GUESTS), Some(Self::CACHE), (in_effect() == 1).then_some(Self::LOGINS)]
    }

    fn in_cents(euros: u32) -> Account<N> {
        if IS_FAULTY && euros >= ODD_EUROS {
            resume_unwind(Box::new("the cents overflow")); // skips the panic hook
        }
        Account { amount: u64::from(euros) * 100, note: N::default() }
    }

    fn balance(tables: &Tables, key: u16) -> Option<u64> {
        match in_effect() {
            1 => tables.get(Self::EUROS, &key).map(u64::from),
            _ => tables.get(Self::ACCOUNTS, &key).map(|it| it.amount),
        }
    }

    fn pay(cx: &mut Context<Self>, key: u16, euros: u32, note: N) -> Result<(), EffectError> {
        if let Some(&Some(side)) = Self::sides().get(usize::from(key % SIDE_ROWS_ONE_IN)) {
            cx.insert(side, &key, &note)?;
        }
        let old = Self::balance(cx, key).unwrap_or(0);
        let unit = match in_effect() {
            1 if euros == 0 => return cx.remove(Self::EUROS, &key).map(drop),
            1 => return cx.insert(Self::EUROS, &key, &(old as u32 + euros)),
            2 => cx.remove(Self::BY_CENTS, &(old, key)).map(|_| 100)?,
            _ => cx.remove(Self::BY_DIGITS, &(old.to_string(), key)).map(|_| 1000)?,
        };
        let amount = old + u64::from(euros) * unit;
        match in_effect() {
            _ if euros == 0 => return cx.remove(Self::ACCOUNTS, &key).map(drop),
            2 => cx.insert(Self::BY_CENTS, &(amount, key), &note)?,
            _ => cx.insert(Self::BY_DIGITS, &(amount.to_string(), key), &note)?,
        }
        cx.insert(Self::ACCOUNTS, &key, &Account { amount, note })
    }

    fn statement(&self, tables: &Tables) -> Statement {
        let version = in_effect();
        let accounts = match version {
            1 => tables.range(Self::EUROS, ..).map(|(key, it)| (key, it.into(), [0; 3])).collect(),
            _ => {
                let rows = tables.range_rev(Self::ACCOUNTS, ..);
                rows.map(|(key, it)| (key, it.amount, it.note.marks())).collect()
            }
        };
        let index = match version {
            1 => Summary::default(),
            2 => {
                let rows = tables.range(Self::BY_CENTS, ..);
                rows.map(|((cents, key), note)| (key, cents, note.marks())).collect()
            }
            _ => {
                let rows = tables.range(Self::BY_DIGITS, ..);
                rows.map(|((text, key), it)| (key, text.parse().unwrap_or(0), it.marks())).collect()
            }
        };
        let sides = Self::sides().map(|side| {
            let rows = side.into_iter().flat_map(|side| tables.range(side, ..));
            rows.map(|(key, note)| (key, 0, note.marks())).collect()
        });
        Statement { version, last: self.last.marks(), accounts, index, sides }
    }
}

impl<N: Note, const IS_FAULTY: bool> Emits for Bank<N, IS_FAULTY> {
    type Event = Change<N>;
}

impl<N: Note, const IS_FAULTY: bool> Machine for Bank<N, IS_FAULTY> {
    const VERSION: u32 = N::VERSION;
    const IDENTITY: Option<&'static str> = Some("bank");
    const TABLES: TableList = match N::VERSION {
        1 => tables![Self::EUROS, Self::GUESTS, Self::CACHE, Self::LOGINS],
        2 => tables![Self::ACCOUNTS, Self::BY_CENTS, Self::GUESTS, Self::CACHE],
        _ => tables![Self::ACCOUNTS, Self::BY_DIGITS, Self::GUESTS, Self::CACHE],
    };
    type Command = Command<N>;
    /// An account, or `None` for a statement.
    type Query = Option<u16>;
    type Reply = Reply;
    type Error = String;

    fn change_tables(changes: &mut TableChanges) {
        if N::VERSION >= 2 {
            changes
                .version(2)
                .convert(Self::EUROS, Self::ACCOUNTS, Self::in_cents)
                .fill(Self::BY_CENTS, Self::ACCOUNTS, |key, it| [((it.amount, key), it.note)])
                .rename("visitors", Self::GUESTS)
                .clear(Self::CACHE)
                .drop(Self::LOGINS);
        }
        if N::VERSION >= 3 {
            changes
                .version(3)
                .convert(Self::ACCOUNTS, Self::ACCOUNTS, |it| Account {
                    amount: it.amount * 10,
                    ..it
                })
                .fill(Self::BY_DIGITS, Self::BY_CENTS, |(cents, key), note| {
                    [(((cents * 10).to_string(), key), note)]
                })
                .drop(Self::BY_CENTS)
                .clear(Self::CACHE);
        }
    }

    /// Pays a euro into the account that has the number of the version.
    fn migrate(&mut self, cx: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
        if IS_FAULTY && Self::balance(cx, ODD_ACCOUNT).is_some() {
            return Err(EffectError::Unencodable("the account is odd".to_owned()));
        }
        Self::pay(cx, version as u16, 1, self.last)?;
        self.events += 1;
        cx.emit(&Change::Migrated(self.statement(cx)))
    }

    fn apply(
        &mut self,
        cx: &mut Context<Self>,
        command: Command<N>,
    ) -> Result<Self::Reply, String> {
        let Command { id, ref order, note, .. } = command;
        if cx.sender().is_some() {
            cx.emit(&Change::Filed(id))?;
            self.events += 1;
            return self.query(cx, Some(0));
        }
        match order.mode {
            Mode::AfterMs(ms) if !cx.is_timer() => {
                _ = cx.after(Duration::from_millis(ms), &command)?
            }
            _ => {
                order.accounts.clone().try_for_each(|key| Self::pay(cx, key, order.euros, note))?
            }
        }
        cx.emit(&if cx.is_timer() { Change::Fired(id, note) } else { Change::Accepted(id, note) })?;
        let text = "x".repeat(usize::from(order.text_bytes) * N::VERSION as usize);
        if let Some(name) = &order.copy_to {
            let copy = Command { id, order: order.clone(), note, text: text.repeat(2) };
            cx.send(Address::<Self>::new(name), &copy).map_err(|_| LINK_IS_FULL)?;
        }
        if order.mode == Mode::Refused {
            return Err(text);
        }
        (self.events, self.last) = (self.events + 1, note);
        let (events, answer, _) = self.query(cx, Some(order.accounts.start))?;
        Ok((events, answer, text))
    }

    fn query(&self, tables: &Tables, account: Option<u16>) -> Result<Self::Reply, String> {
        let answer = match account {
            Some(account) => Answer::Balance { account, amount: Self::balance(tables, account) },
            None => Answer::Statement(self.statement(tables)),
        };
        Ok((self.events, answer, String::new()))
    }
}
