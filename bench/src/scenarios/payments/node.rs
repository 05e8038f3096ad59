//! A bank on 16 shards, and the child process that runs it.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use clap::Args;
use coracle::{App, Context, Group, Machine, Table, TableList, Tables, tables};
use serde::{Deserialize, Serialize};

use crate::frame::Fallible;
use crate::nodes::ChildArgs;
use crate::scenarios::storage::Storage;

pub const BANKS: Group<Bank> = Group::new("banks", 16);
/// The deadlines of the timers are spread over this time, in no order.
const SPREAD_MS: u64 = 1000;

const BALANCES: Table<u32, i64> = Table::new("balances");

/// Counts the debits and the credits that it has applied.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Bank {
    pub debits: u64,
    pub credits: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Moves a cent within the shard.
    Move {
        from: u32,
        to: u32,
    },
    /// Sends a cent to the shard of the account `to`.
    Send {
        from: u32,
        to: u32,
    },
    Credit(u32),
    /// Sets a timer for each number, which credits one of this many accounts.
    Schedule {
        numbers: Range<u64>,
        accounts: u32,
        due: SystemTime,
    },
}

impl Bank {
    fn book(&mut self, cx: &mut Context<Self>, account: u32, cents: i64) -> Result<(), String> {
        cx.insert(BALANCES, &account, &(cx.get(BALANCES, &account).unwrap_or(0) + cents))?;
        *(if cents < 0 { &mut self.debits } else { &mut self.credits }) += 1;
        Ok(())
    }
}

impl Machine for Bank {
    const TABLES: TableList = tables![BALANCES];
    const SENDS: bool = true;
    const USES_TIME: bool = true;
    type Command = Command;
    /// Whether to sum the balances.
    type Query = bool;
    type Reply = Option<(Self, i64)>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, String> {
        match command {
            Command::Move { from, to } => self.book(cx, from, -1).and(self.book(cx, to, 1))?,
            Command::Send { from, to } => {
                cx.send(BANKS.by_key(to.to_le_bytes()), &Command::Credit(to))?;
                self.book(cx, from, -1)?;
            }
            Command::Credit(account) => self.book(cx, account, 1)?,
            Command::Schedule { numbers, accounts, due } => {
                let delay = due.duration_since(cx.now()).unwrap_or_default();
                for mut random in numbers.map(fastrand::Rng::with_seed) {
                    let delay = delay + Duration::from_millis(random.u64(..SPREAD_MS));
                    cx.after(delay, &Command::Credit(random.u32(..accounts)))?;
                }
            }
        }
        Ok(None)
    }

    fn query(&self, tables: &Tables, sums: bool) -> Result<Self::Reply, String> {
        let sum = if sums { tables.range(BALANCES, ..).map(|row| row.1).sum() } else { 0 };
        Ok(Some((*self, sum)))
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
