//! Tests of applications: their kinds, the context of typed machines, and the handles of shards.

#[path = "../../../examples/ledger.rs"]
mod ledger;
#[path = "../../../examples/lock.rs"]
mod lock;
#[path = "../../../examples/pipeline.rs"]
mod pipeline;
#[path = "../../../examples/typed_counter.rs"]
mod typed_counter;
#[path = "../../../examples/work_queue.rs"]
mod work_queue;

mod addresses;
mod context;
mod every_kind;
mod examples;
mod expiry;
mod feeds;
mod mix_ups;
mod releases;
mod replaced;
mod stores;
mod tallies;
mod tenants;
mod values;
