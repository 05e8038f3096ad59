//! A bank on 16 shards, and the child process that runs it. As in `app bank`, a transfer changes two accounts
//! and stores itself.

use std::iter::Sum;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use clap::Args;
use coracle::{App, Context, Group, Machine, Table, TableList, Tables, tables};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::ChildArgs;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::scenarios::storage::Storage;

pub const BANKS: Group<Bank> = Group::new("banks", 16);
/// The deadlines of the timers are spread over this time, in no order.
const SPREAD_MS: u64 = 1000;

const ACCOUNTS: Table<u32, Account> = Table::new("accounts");
const TRANSFERS: Table<u64, Transfer> = Table::new("transfers");

#[derive(Default, Serialize, Deserialize)]
struct Account {
    debits: u64,
    credits: u64,
}

/// A payment of one cent.
#[derive(Serialize, Deserialize)]
pub struct Transfer {
    from: u32,
    to: u32,
    /// If there is one, the payer's shard stores the transfer.
    reference: Option<u64>,
}

impl Transfer {
    pub fn new((from, to): (u32, u32), is_stored: bool, random: &mut Rng) -> Self {
        Self { from, to, reference: is_stored.then(|| random.u64(..)) }
    }

    /// Chooses two of this many `accounts`.
    pub fn among(accounts: u32, is_stored: bool, random: &mut Rng) -> Self {
        Self::new((random.u32(..accounts), random.u32(..accounts)), is_stored, random)
    }
}

/// Counts the debits and the credits that it has applied.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Bank {
    pub debits: u64,
    pub credits: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// A transfer within the shard.
    Move(Transfer),
    /// A transfer to the shard of its second account.
    Send(Transfer),
    Credit(u32),
    /// Sets a timer for each number, with a transfer [among](Transfer::among) the accounts.
    Schedule {
        numbers: Range<u64>,
        accounts: u32,
        is_stored: bool,
        due: SystemTime,
    },
}

impl Bank {
    fn debit(&mut self, cx: &mut Context<Self>, transfer: &Transfer) -> Result<(), String> {
        let old = cx.get(ACCOUNTS, &transfer.from).unwrap_or_default();
        cx.insert(ACCOUNTS, &transfer.from, &Account { debits: old.debits + 1, ..old })?;
        if transfer.reference.is_some() {
            cx.insert(TRANSFERS, &self.debits, transfer)?;
        }
        self.debits += 1;
        Ok(())
    }

    fn credit(&mut self, cx: &mut Context<Self>, account: u32) -> Result<(), String> {
        let old = cx.get(ACCOUNTS, &account).unwrap_or_default();
        cx.insert(ACCOUNTS, &account, &Account { credits: old.credits + 1, ..old })?;
        self.credits += 1;
        Ok(())
    }
}

impl Machine for Bank {
    const TABLES: TableList = tables![ACCOUNTS, TRANSFERS];
    type Command = Command;
    /// Whether to take the counts from the rows, instead of the fields.
    type Query = bool;
    type Reply = Option<Self>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, String> {
        match command {
            Command::Move(it) => self.debit(cx, &it).and_then(|()| self.credit(cx, it.to))?,
            Command::Send(it) => {
                cx.send(BANKS.by_key(it.to.to_le_bytes()), &Command::Credit(it.to))?;
                self.debit(cx, &it)?;
            }
            Command::Credit(account) => self.credit(cx, account)?,
            Command::Schedule { numbers, accounts, is_stored, due } => {
                let delay = due.duration_since(cx.now()).unwrap_or_default();
                for mut random in numbers.map(Rng::with_seed) {
                    let delay = delay + Duration::from_millis(random.u64(..SPREAD_MS));
                    cx.after(
                        delay,
                        &Command::Move(Transfer::among(accounts, is_stored, &mut random)),
                    )?;
                }
            }
        }
        Ok(None)
    }

    fn query(&self, tables: &Tables, reads_rows: bool) -> Result<Self::Reply, String> {
        let rows = || {
            tables
                .range(ACCOUNTS, ..)
                .map(|(_, it)| Self { debits: it.debits, credits: it.credits })
        };
        Ok(Some(if reads_rows { rows().sum() } else { *self }))
    }
}

impl Sum for Bank {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, it| Self {
            debits: sum.debits + it.debits,
            credits: sum.credits + it.credits,
        })
    }
}

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    #[command(flatten)]
    storage: Storage,
}

/// Runs the node until the process is killed.
pub fn run(NodeArgs { child, storage }: &NodeArgs) -> Fallible {
    storage.run(child, App::new().group(BANKS.name, storage.kind::<Bank>(), BANKS.size))
}
