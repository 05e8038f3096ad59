//! `coracle-bench scenario NAME`: prepared measurements, each of which answers one question.

mod backup;
mod figures;
mod follow;
mod handover;
mod heartbeat;
mod payments;
mod reads;
mod recovery;
mod ring;
mod shards;
mod storage;
mod store;
mod tenants;
mod transfer;
mod upgrade;
mod wal;

use clap::Subcommand;
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::ChildArgs;

pub use self::ring::fill_with_pattern;
pub use self::transfer::raw::loopback;

/// The scenarios of the machine and of the library.
#[derive(Subcommand)]
#[expect(clippy::large_enum_variant, reason = "a process has only one")]
pub enum Scenario {
    /// Machine: the log beside the raw disk, and the best sync method
    Wal(wal::WalArgs),
    /// Machine: opening and replaying a log, beside the raw disk
    Recovery(recovery::RecoveryArgs),
    /// Machine: transferring a snapshot, beside the raw disk and network
    Transfer(transfer::TransferArgs),
    /// Machine: heartbeats over a busy connection, and as datagrams
    Heartbeat(heartbeat::HeartbeatArgs),
    /// Library: reads by ReadIndex, by lease and on followers
    Reads(reads::ReadsArgs),
    /// Library: how long commits stall when leadership is transferred
    Handover(handover::HandoverArgs),
    /// Library: the store under the YCSB workloads and faults
    Store(store::StoreArgs),
    /// Library: appending to logs and following them
    Follow(follow::FollowArgs),
    /// Library: the cost and the recovery of many created shards
    Shards(shards::ShardsArgs),
    /// Library: backup and restore, beside a durable copy
    Backup(backup::BackupArgs),
    /// Library: a release that converts a table and fills an index, under load
    Upgrade(upgrade::UpgradeArgs),
    /// Library: quiet tenants beside one that misbehaves, and a reader of all their feeds
    Tenants(tenants::TenantsArgs),
    /// Library: messages between shards, request ids and timers, each beside plain writes
    Payments(payments::PaymentsArgs),
}

impl Scenario {
    /// Runs the scenario.
    pub fn run(&self) -> Fallible {
        match self {
            Self::Wal(args) => wal::run(args),
            Self::Recovery(args) => recovery::run(args),
            Self::Transfer(args) => transfer::run(args),
            Self::Heartbeat(args) => Ok(heartbeat::run(args)?),
            Self::Reads(args) => reads::run(args),
            Self::Handover(args) => handover::run(args),
            Self::Store(args) => store::run(args),
            Self::Follow(args) => follow::run(args),
            Self::Shards(args) => shards::run(args),
            Self::Backup(args) => backup::run(args),
            Self::Upgrade(args) => upgrade::run(args),
            Self::Tenants(args) => tenants::run(args),
            Self::Payments(args) => payments::run(args),
        }
    }
}

/// The child processes of the scenarios: `coracle-bench node NAME`.
#[derive(Subcommand)]
pub enum Child {
    /// A node of `scenario store`
    Store(store::node::NodeArgs),
    /// A node of `scenario follow`
    Follow(follow::node::NodeArgs),
    /// A node of `scenario shards`
    Shards(ChildArgs),
    /// A node of `scenario backup`
    Backup(ChildArgs),
    /// A node of `scenario upgrade`
    Upgrade(upgrade::node::NodeArgs),
    /// A node of `scenario tenants`
    Tenants(tenants::node::NodeArgs),
    /// A node of `scenario payments`
    Payments(payments::node::NodeArgs),
}

impl Child {
    /// Runs the node until the process is killed.
    pub fn run(&self) -> Fallible {
        match self {
            Self::Store(args) => store::node::run(args),
            Self::Follow(args) => follow::node::run(args),
            Self::Shards(args) => args.run(&shards::node::build),
            Self::Backup(args) => args.run(&backup::node::build),
            Self::Upgrade(args) => upgrade::node::run(args),
            Self::Tenants(args) => tenants::node::run(args),
            Self::Payments(args) => payments::node::run(args),
        }
    }
}
