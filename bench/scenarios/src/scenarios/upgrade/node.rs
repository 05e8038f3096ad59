//! The two releases of a ledger, and the child process that runs one of them.
//!
//! Version 2 converts euros to cents, and adds an index by owner. A row follows from its key and the
//! number of its deposits, so the parent can predict all data.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use clap::Args;
use coracle::{
    App, Context, Machine, Prefetch, Table, TableChanges, TableList, Tables, tables, versions,
};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::ChildArgs;
use serde::{Deserialize, Serialize};

use crate::scenarios::storage::Storage;

/// The name of the kind.
pub const KIND: &str = "ledger";
/// An account changes its owner, and thus its row in the index, with one in this many deposits.
const DEPOSITS_PER_OWNER: u64 = 16;

const EUROS: Table<u64, Balance> = Table::new("accounts");
const ACCOUNTS: Table<u64, Account> = Table::new("accounts");
const BY_OWNER: Table<(u32, u64), ()> = Table::new("by owner");

#[derive(Serialize, Deserialize)]
struct Balance {
    owner: u32,
    euros: u64,
}

#[derive(Hash, Serialize, Deserialize)]
struct Account {
    owner: u32,
    cents: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Opens accounts with one euro each. Only version 1 does this.
    Open(Range<u64>),
    /// Adds one euro to an account.
    Deposit(u64),
}

/// Asks version 2 for the sum of the hashes of some rows.
#[derive(Serialize, Deserialize)]
pub enum Query {
    Accounts(Range<u64>),
    /// The rows of the index from the first to the last of these owners.
    Owners(u32, u32),
}

#[derive(Default, Serialize, Deserialize)]
pub struct Ledger<const VERSION: u32> {}

impl<const VERSION: u32> Machine for Ledger<VERSION> {
    const VERSION: u32 = VERSION;
    const TABLES: TableList =
        if VERSION == 1 { tables![EUROS] } else { tables![ACCOUNTS, BY_OWNER] };
    type Command = Command;
    type Query = Query;
    type Reply = u64;
    type Error = String;

    fn change_tables(changes: &mut TableChanges) {
        if VERSION >= 2 {
            changes
                .version(2)
                .convert(EUROS, ACCOUNTS, |old| Account {
                    owner: old.owner,
                    cents: old.euros * 100,
                })
                .fill(BY_OWNER, ACCOUNTS, |id, account| [((account.owner, id), ())]);
        }
    }

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u64, String> {
        match command {
            Command::Open(ids) => {
                for id in ids {
                    cx.insert(EUROS, &id, &Balance { owner: owner(id, 1), euros: 1 })?;
                }
            }
            Command::Deposit(id) if versions::in_effect() < 2 => {
                let euros = cx.get(EUROS, &id).ok_or("no account")?.euros + 1;
                cx.insert(EUROS, &id, &Balance { owner: owner(id, euros), euros })?;
            }
            Command::Deposit(id) => {
                let old = cx.get(ACCOUNTS, &id).ok_or("no account")?;
                let cents = old.cents + 100;
                let owner = owner(id, cents / 100);
                cx.insert(ACCOUNTS, &id, &Account { owner, cents })?;
                if owner != old.owner {
                    cx.remove(BY_OWNER, &(old.owner, id))?.ok_or("the index lacks an account")?;
                    cx.insert(BY_OWNER, &(owner, id), &())?;
                }
            }
        }
        Ok(0)
    }

    fn prefetch(command: &Command, rows: &mut Prefetch<'_>) {
        match command {
            Command::Deposit(id) if versions::in_effect() < 2 => rows.row(EUROS, id),
            Command::Deposit(id) => rows.row(ACCOUNTS, id),
            Command::Open(_) => {}
        }
    }

    fn query(&self, tables: &Tables, query: Query) -> Result<u64, String> {
        Ok(match query {
            Query::Accounts(ids) => sum(tables.range(ACCOUNTS, ids).map(hash)),
            Query::Owners(first, last) => {
                sum(tables.range(BY_OWNER, (first, 0)..=(last, u64::MAX)).map(|row| hash(row.0)))
            }
        })
    }
}

fn owner(id: u64, euros: u64) -> u32 {
    hash((id, (id + euros) / DEPOSITS_PER_OWNER)) as u32
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Combines hashes in any order.
pub fn sum(hashes: impl IntoIterator<Item = u64>) -> u64 {
    hashes.into_iter().fold(0, u64::wrapping_add)
}

/// Returns the hashes of an account and of its row in the index, after `deposits`.
pub fn expected_hashes(id: u64, deposits: u32) -> (u64, u64) {
    let euros = u64::from(deposits) + 1;
    let owner = owner(id, euros);
    (hash((id, Account { owner, cents: euros * 100 })), hash((owner, id)))
}

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    #[command(flatten)]
    storage: Storage,
    #[arg(long)]
    release: u32,
}

/// Runs the node until the process is killed.
pub fn run(NodeArgs { child, storage, release }: &NodeArgs) -> Fallible {
    let kind =
        if *release == 1 { storage.kind::<Ledger<1>>() } else { storage.kind::<Ledger<2>>() };
    storage.run(child, App::new().kind(KIND, kind))
}
