//! The options that choose an application, its storage and its data.

use std::sync::atomic::Ordering;

use clap::{Args, ValueEnum, value_parser};
use coracle::{App, Kind};
use serde::Serialize;

use super::NO_PREFETCH;
use super::bank::Bank;
use super::shop::Shop;

/// The choice of an application.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Name {
    /// Transfers between accounts, with integer keys and rising ids
    Bank,
    /// Orders of customers, with string keys, random ids, an index and ranges
    Shop,
}

impl Name {
    /// Returns the name as it is on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bank => "bank",
            Self::Shop => "shop",
        }
    }
}

/// The options of the nodes. The command that has them needs an argument `app`.
#[derive(Args, Clone, Copy, Debug, Serialize)]
pub struct Storage {
    /// Keep the tables on disk instead of in memory
    #[arg(long, requires = "app", help_heading = "Application")]
    on_disk: bool,
    /// Memory of each node for the tables on disk [default: the library's]
    #[arg(long, value_name = "MIB", requires = "on_disk", help_heading = "Application")]
    #[arg(value_parser = value_parser!(u64).range(1..=1 << 20))]
    store_memory_mib: Option<u64>,
    /// Read rows from the disk one by one, without the hints of `Machine::prefetch`
    #[arg(long, requires = "on_disk", help_heading = "Application")]
    no_prefetch: bool,
}

impl Storage {
    /// Defines the application with `shards` fixed shards.
    pub fn define(self, name: Name, shards: u32) -> App {
        NO_PREFETCH.store(self.no_prefetch, Ordering::Relaxed);
        let kind = match (name, self.on_disk) {
            (Name::Bank, false) => Kind::of::<Bank>(),
            (Name::Bank, true) => Kind::on_disk::<Bank>(),
            (Name::Shop, false) => Kind::of::<Shop>(),
            (Name::Shop, true) => Kind::on_disk::<Shop>(),
        };
        let app = App::new().fixed(name.as_str(), kind, shards);
        self.store_memory_mib.into_iter().fold(app, App::store_memory_mib)
    }

    /// Returns the subcommand and the options with which a child process runs the application.
    pub fn child_command(self, name: Name) -> String {
        let mut words = vec![format!("node server --app {}", name.as_str())];
        words.extend(self.on_disk.then(|| "--on-disk".to_owned()));
        words.extend(self.store_memory_mib.map(|mib| format!("--store-memory-mib {mib}")));
        words.extend(self.no_prefetch.then(|| "--no-prefetch".to_owned()));
        words.join(" ")
    }
}

/// The options of the load. The command that has them needs an argument `app`.
#[derive(Args, Clone, Copy, Debug, Serialize)]
pub struct Data {
    /// Accounts or customers, divided among the shards; each shard gets at least two
    #[arg(long, default_value_t = 10_000, requires = "app", help_heading = "Application")]
    #[arg(value_parser = value_parser!(u64).range(2..=1 << 32))]
    pub accounts: u64,
    /// Emit an event for each transfer or changed order
    #[arg(long, requires = "app", help_heading = "Application")]
    pub feed: bool,
}
