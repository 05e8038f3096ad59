//! A bank. A transfer refuses a repeated id, changes two accounts, and stores itself.

use coracle::{Context, Emits, Machine, Prefetch, Shard, Table, TableList, Tables, tables};
use coracle_bench::frame::Fallible;
use coracle_bench::wait::answer;
use fastrand::Rng;
use serde::{Deserialize, Serialize};

use super::{Application, Audit, PAGE_ROWS, check_equal, prefetches};

const ACCOUNTS: Table<u64, Account> = Table::new("accounts");
const TRANSFERS: Table<u64, Transfer> = Table::new("transfers");

#[derive(Default, Serialize, Deserialize)]
struct Account {
    debits: u64,
    credits: u64,
    currency: u32,
    frozen: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Transfer {
    id: u64,
    from: u64,
    to: u64,
    amount: u64,
    reference: u64,
    currency: u32,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    Open { account: u64, has_feed: bool },
    Transfer(Transfer),
}

#[derive(Serialize, Deserialize)]
pub enum Query {
    /// The credits of one account.
    Credits(u64),
    LastAccount,
    LastTransfer,
    /// The sum of a column over the page that starts at this key.
    Sum(Column, u64),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Column {
    Debits,
    Credits,
    Amounts,
    Transfers,
}

/// The state machine of the bank. Its accounts and transfers are in tables.
#[derive(Default, Serialize, Deserialize)]
pub struct Bank {
    has_feed: bool,
}

impl Emits for Bank {
    type Event = Transfer;
}

impl Machine for Bank {
    const TABLES: TableList = tables![ACCOUNTS, TRANSFERS];
    type Command = Command;
    type Query = Query;
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
            Command::Open { account, has_feed } => {
                let row = cx.get(ACCOUNTS, &account).unwrap_or_default();
                cx.insert(ACCOUNTS, &account, &row)?;
                self.has_feed = has_feed;
                Ok(row.debits)
            }
            Command::Transfer(transfer) => self.transfer(cx, &transfer),
        }
    }

    fn prefetch(command: &Command, rows: &mut Prefetch<'_>) {
        if let Command::Transfer(transfer) = command
            && prefetches()
        {
            rows.row(TRANSFERS, &transfer.id);
            rows.row(ACCOUNTS, &transfer.from);
            rows.row(ACCOUNTS, &transfer.to);
        }
    }

    fn query(&self, tables: &Tables, query: Query) -> Result<u64, String> {
        let page = |first: u64| first..first.saturating_add(PAGE_ROWS as u64);
        let accounts = |first| tables.range(ACCOUNTS, page(first)).map(|row| row.1);
        let transfers = |first| tables.range(TRANSFERS, page(first)).map(|row| row.1);
        Ok(match query {
            Query::Credits(account) => tables.get(ACCOUNTS, &account).ok_or("no account")?.credits,
            Query::LastAccount => tables.range_rev(ACCOUNTS, ..).next().map_or(0, |row| row.0),
            Query::LastTransfer => tables.range_rev(TRANSFERS, ..).next().map_or(0, |row| row.0),
            Query::Sum(Column::Debits, first) => accounts(first).map(|it| it.debits).sum(),
            Query::Sum(Column::Credits, first) => accounts(first).map(|it| it.credits).sum(),
            Query::Sum(Column::Amounts, first) => transfers(first).map(|it| it.amount).sum(),
            Query::Sum(Column::Transfers, first) => transfers(first).count() as u64,
        })
    }
}

impl Bank {
    fn transfer(&self, cx: &mut Context<Self>, transfer: &Transfer) -> Result<u64, String> {
        if cx.get(TRANSFERS, &transfer.id).is_some() {
            return Err("exists".into());
        }
        let mut payer = cx.get(ACCOUNTS, &transfer.from).ok_or("no account")?;
        let mut payee = cx.get(ACCOUNTS, &transfer.to).ok_or("no account")?;
        if transfer.from == transfer.to || payer.frozen || payer.currency != payee.currency {
            return Err("refused".into());
        }
        payer.debits = payer.debits.checked_add(transfer.amount).ok_or("overflow")?;
        payee.credits = payee.credits.checked_add(transfer.amount).ok_or("overflow")?;
        cx.insert(ACCOUNTS, &transfer.from, &payer)?;
        cx.insert(ACCOUNTS, &transfer.to, &payee)?;
        cx.insert(TRANSFERS, &transfer.id, transfer)?;
        if self.has_feed {
            cx.emit(transfer)?;
        }
        Ok(payer.debits)
    }
}

impl Application for Bank {
    fn open(account: u64, has_feed: bool) -> Command {
        Command::Open { account, has_feed }
    }

    fn write(random: &mut Rng, accounts: u64, id: u64) -> Command {
        let from = random.u64(..accounts);
        let to = (from + random.u64(1..accounts)) % accounts;
        let (amount, reference) = (random.u64(1..10_000), random.u64(..));
        Command::Transfer(Transfer { id, from, to, amount, reference, currency: 0 })
    }

    fn read(account: u64) -> Query {
        Query::Credits(account)
    }

    fn audit(shard: &Shard<Self>) -> Fallible<Audit> {
        let ask = |query| answer("read the bank", shard.read(&query));
        let sum = |column, last| -> Fallible<u64> {
            (0..=last).step_by(PAGE_ROWS).map(|first| ask(Query::Sum(column, first))).sum()
        };
        let (last_account, last_number) = (ask(Query::LastAccount)?, ask(Query::LastTransfer)?);
        let amounts = sum(Column::Amounts, last_number)?;
        check_equal("the sum of the debits", sum(Column::Debits, last_account)?, amounts)?;
        check_equal("the sum of the credits", sum(Column::Credits, last_account)?, amounts)?;
        let writes = sum(Column::Transfers, last_number)?;
        Ok(Audit { writes, events: writes, last_number })
    }
}
