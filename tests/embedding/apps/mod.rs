//! Tests of applications: their kinds, the context of typed machines, and the handles of shards.

#[path = "../../../examples/job_queue.rs"]
mod job_queue;
#[path = "../../../examples/lock.rs"]
mod lock;
#[path = "../../../examples/pipeline.rs"]
mod pipeline;

mod addresses;
mod changeover;
mod changes;
mod context;
mod every_kind;
mod examples;
mod expiry;
mod feeds;
mod groups;
#[cfg(feature = "http")]
mod http;
mod ids;
mod kind_feeds;
mod ledger;
mod messages;
mod mix_ups;
mod numbers;
mod once;
#[cfg(feature = "http")]
mod payments;
mod releases;
mod replaced;
mod rollouts;
mod stores;
mod tallies;
mod tenants;
mod timers;
mod upgrades;
mod values;
mod waiting;
