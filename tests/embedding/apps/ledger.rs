//! A ledger with a shard per tenant: balances on disk, holds that expire, and a feed of changes.

use std::time::Duration;

use coracle::{App, Context, Emits, Kind, Machine, Table, TableList, Tables, tables};
use serde::{Deserialize, Serialize};

pub(crate) const HOLD: Duration = Duration::from_secs(2);
const BALANCES: Table<String, i64> = Table::new("balances");
const HOLDS: Table<i64, u32> = Table::new("holds");

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ledger;

/// A hold sets money aside and returns an id. The money returns unless it is paid in time.
#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Deposit { to: String, amount: u32 },
    Hold { from: String, amount: u32 },
    Pay { hold: i64, to: String },
}

impl Emits for Ledger {
    /// An account, and the change of its balance.
    type Event = (String, i64);
}

impl Machine for Ledger {
    const TABLES: TableList = tables![BALANCES, HOLDS];
    type Command = Command;
    type Query = String;
    type Reply = i64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<i64, String> {
        match command {
            Command::Deposit { to, amount } => adjust(cx, to, amount.into()),
            Command::Hold { from, amount } => {
                let hold = cx.index().0 as i64;
                cx.insert(HOLDS, &hold, &amount)?;
                cx.after(HOLD, &Command::Pay { hold, to: from.clone() })?;
                adjust(cx, from, -i64::from(amount))?; // an error undoes the hold and its timer
                Ok(hold)
            }
            Command::Pay { hold, to } => {
                let amount = cx.remove(HOLDS, &hold)?.ok_or("no such hold")?;
                adjust(cx, to, amount.into())
            }
        }
    }

    fn query(&self, tables: &Tables, account: String) -> Result<i64, String> {
        Ok(tables.get(BALANCES, &account).unwrap_or(0))
    }
}

fn adjust(cx: &mut Context<Ledger>, account: String, change: i64) -> Result<i64, String> {
    let balance = cx.get(BALANCES, &account).unwrap_or(0).checked_add(change);
    let balance = balance.filter(|balance| *balance >= 0).ok_or("balance out of range")?;
    cx.insert(BALANCES, &account, &balance)?;
    cx.emit(&(account, change))?;
    Ok(balance)
}

pub(crate) fn app() -> App {
    App::new().kind("ledger", Kind::on_disk::<Ledger>())
}
