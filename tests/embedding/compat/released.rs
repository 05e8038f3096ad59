//! The programs of 893dc4a0 open their data as they did then, and an `App` continues after them.

use coracle::durable::Durable;
use coracle::shards::Kind;
use coracle::{App, Config, Log, Node, NodeBuilder, Sessions, ShardId, Timers};

use crate::embedding::released::bytes::Lines;
use crate::embedding::released::typed::Stock;
use crate::embedding::released::{bytes, logs, open_with, shards, typed};

fn running(app: App) -> impl Fn(Config) -> NodeBuilder {
    move |config| Node::for_app(config, &app)
}

#[test]
fn machines_on_bytes() {
    let old = |config| {
        Node::builder(config, |shard| match (shard, Lines::default()) {
            (ShardId(0), lines) => Box::new(Timers::new(lines)),
            (ShardId(1), lines) => Box::new(Sessions::new(Timers::new(lines))),
            (_, lines) => Box::new(lines),
        })
    };
    open_with("bytes", &[&old, &running(bytes::app()), &old], bytes::check);
}

#[test]
fn typed_machines() {
    let old = |config| Node::builder(config, coracle::typed::machine::<Stock>);
    open_with("typed", &[&old, &running(typed::app()), &old], typed::check);
}

#[test]
fn logs_for_readers() {
    let old = |config| Node::durable_builder(config, Log::new());
    open_with("logs", &[&old, &running(logs::app()), &old], logs::check);
}

#[cfg(feature = "store")]
#[test]
fn the_store() {
    use crate::embedding::released::store;

    let old = |config| Node::durable_builder(config, coracle::Store::new().memory_mib(4));
    open_with("store", &[&old, &running(store::app()), &old], store::check);
}

fn with_kinds(config: Config) -> NodeBuilder {
    let (zone, stock) = (format!("zone-{}", config.id), coracle::typed::machine::<Stock>);
    let lines = || Durable::in_memory(|_| Lines::default()).with_sessions();
    Node::builder(config, stock)
        .zone(zone.parse().unwrap())
        .kind("journal", Kind::durable(move |_| Ok(Log::around(lines()))))
        .kind("stock", Kind::in_memory(move |shard, _| Ok(stock(shard))))
        .kind("topic", Kind::durable(|_| Ok(Log::new())))
}

#[test]
fn created_shards() {
    open_with("shards", &[&with_kinds, &running(shards::app()), &with_kinds], shards::check);
}
