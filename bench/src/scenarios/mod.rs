//! `coracle-bench scenario NAME`: prepared measurements, each of which answers one question.

mod backup;
mod figures;
mod follow;
mod handover;
mod heartbeat;
mod pauses;
mod payments;
mod reads;
mod recovery;
mod ring;
mod server;
mod shards;
mod storage;
mod store;
mod tenants;
mod transfer;
mod upgrade;
pub mod wal;

use clap::Subcommand;

use self::server::{endurance, idle, memory, rejoin, restart, snapshot};
use crate::frame::{self, Fallible};
use crate::nodes::ChildArgs;

/// The scenarios, from the machine up to the Redis server.
#[derive(Subcommand)]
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
    /// Server: the cost of idle shards, and their failover
    Idle(idle::IdleArgs),
    /// Server: memory while large entries are written and a node catches up
    Memory(memory::MemoryArgs),
    /// Server: disk, throughput and memory over many GiB of writes
    Endurance(endurance::EnduranceArgs),
    /// Server: rebuilding a wiped node under full load
    Rejoin(rejoin::RejoinArgs),
    /// Server: replaying a long log after kill -9
    Restart(restart::RestartArgs),
    /// Server: latency and memory during snapshots of a large state
    Snapshot(snapshot::SnapshotArgs),
    /// Server: how long clients wait while one command affects many keys
    Pauses(pauses::PausesArgs),
}

impl Scenario {
    /// Runs the scenario. The results so far are reported even if it fails.
    pub fn run(&self) -> Fallible {
        frame::profiled(|| match self {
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
            Self::Idle(args) => idle::run(args),
            Self::Memory(args) => memory::run(args),
            Self::Endurance(args) => endurance::run(args),
            Self::Rejoin(args) => rejoin::run(args),
            Self::Restart(args) => restart::run(args),
            Self::Snapshot(args) => snapshot::run(args),
            Self::Pauses(args) => pauses::run(args),
        })
    }
}

/// The child processes of the scenarios: `coracle-bench node NAME`.
#[derive(Subcommand)]
pub enum Child {
    Store(store::node::NodeArgs),
    Follow(follow::node::NodeArgs),
    Shards(ChildArgs),
    Backup(ChildArgs),
    Upgrade(upgrade::node::NodeArgs),
    Tenants(tenants::node::NodeArgs),
    Payments(payments::node::NodeArgs),
    Server(server::node::NodeArgs),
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
            Self::Server(args) => server::node::run(args),
        }
    }
}
