//! Runs an application in the simulator: a bank, with two optional bugs.
//!
//! ```text
//! cargo run --profile sim -p coracle-tools --example own_state_machine
//! cargo run --profile sim -p coracle-tools --example own_state_machine -- --bug applies-twice
//! cargo run --profile sim -p coracle-tools --example own_state_machine -- --seed 7
//! ```

use std::cell::Cell;
use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use coracle::{App, Context, Error, Kind, Machine, Table, TableList, Tables, tables};
use coracle_sim::app::{self, AppWorkload, Stop, User};
use coracle_sim::{Campaign, Report};
use serde::{Deserialize, Serialize};

const BALANCES: Table<u32, u64> = Table::new("balances");

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Bug {
    /// A customer repeats a deposit whose outcome is unknown.
    AppliesTwice,
    /// The bank chooses an account in the order of a hash set, which differs between replicas.
    HashOrder,
}

#[derive(Default, Serialize, Deserialize)]
struct Bank;

impl Machine for Bank {
    const TABLES: TableList = tables![BALANCES];
    /// Deposits a coin into one of these accounts.
    type Command = Vec<u32>;
    /// Adds up all balances.
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, accounts: Vec<u32>) -> Result<u64, String> {
        let account = HashSet::<u32>::from_iter(accounts).into_iter().next().ok_or("no account")?;
        let balance = cx.get(BALANCES, &account).unwrap_or(0) + 1;
        cx.insert(BALANCES, &account, &balance)?;
        Ok(balance)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<u64, String> {
        Ok(tables.range(BALANCES, ..).map(|(_, balance)| balance).sum())
    }
}

fn bank() -> App {
    // Only in a replayed kind can the order of a hash set make replicas differ.
    App::new().kind("bank", Kind::on_disk::<Bank>().replayed())
}

#[derive(Default)]
struct Customers {
    bug: Option<Bug>,
    sent: Cell<u64>,
    acknowledged: Cell<u64>,
}

impl AppWorkload for Customers {
    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        let bank = user.client.create::<Bank>("savings", "bank").await?;
        let choices = if self.bug == Some(Bug::HashOrder) { 8 } else { 1 };
        let accounts = (0..choices).map(|_| user.rng.u32(..20)).collect();
        self.sent.update(|count| count + 1);
        let timeout = Duration::from_millis(user.rng.u64(1..500));
        match bank.with_timeout(timeout).write(&accounts).await {
            Err(Error::Unknown(_)) if self.bug == Some(Bug::AppliesTwice) => {
                bank.write(&accounts).await?
            }
            result => result?,
        };
        self.acknowledged.update(|count| count + 1);
        Ok(())
    }

    async fn check(&self, user: &mut User) -> Result<(), Stop> {
        let total = user.client.create::<Bank>("savings", "bank").await?.read(&()).await?;
        let expected = self.acknowledged.get()..=self.sent.get();
        Stop::unless(expected.contains(&total), || format!("{total} coins, not {expected:?}"))
    }
}

/// Simulates a bank under faults.
#[derive(Parser)]
struct Args {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
    /// Run only this seed and print its event log.
    #[arg(long)]
    seed: Option<u64>,
    /// Inject a bug.
    #[arg(long, value_enum)]
    bug: Option<Bug>,
}

fn replay(seed: u64, bug: Option<Bug>, story: bool) -> Report {
    let customers = || Customers { bug, ..Customers::default() };
    app::run(&app::draw(seed, &bank()), &bank(), &customers, story)
}

fn main() -> ExitCode {
    let Args { seeds, seed, bug } = Args::parse();
    if let Some(seed) = seed {
        let report = replay(seed, bug, true);
        println!("{}\n{:?}", report.story.join("\n"), report.failure);
        return ExitCode::from(u8::from(report.failure.is_some()));
    }
    match Campaign::of(seeds).check_app(&bank(), || Customers { bug, ..Customers::default() }) {
        Ok(total) => println!("{total}\nno invariant was violated"),
        Err(found) => println!("{found}"),
    }
    ExitCode::SUCCESS
}

#[test]
fn the_bank_is_sound() {
    Campaign::of(2).check_app(&bank(), Customers::default).unwrap_or_else(|it| panic!("{it}"));
}

#[test]
fn both_bugs_are_found() {
    for (bug, invariant) in [(Bug::AppliesTwice, "history"), (Bug::HashOrder, "replicas")] {
        let failure = (0..300).find_map(|seed| replay(seed, Some(bug), false).failure);
        assert_eq!(failure.expect("some seed finds the bug").invariant, invariant);
    }
}
