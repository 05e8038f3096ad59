//! The numbers that a shard hands out after `recover`.

use coracle::config::Pin;
use coracle::{
    App, Config, Context, Kind, LocalClusterConfig, Machine, Member, Node, TableList, Tables,
    tables,
};

use super::tool::{self, text};
use crate::support::ports::Ports;
use crate::support::wait::SOON;

/// Replies with the index of each command.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Tickets {}

impl Machine for Tickets {
    const TABLES: TableList = tables![];
    type Command = ();
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, (): ()) -> Result<u64, String> {
        Ok(cx.index().0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(0)
    }
}

/// Starts a node, and draws `count` numbers. Returns the last.
fn draw(config: &Config, count: usize) -> u64 {
    let app = App::new().fixed("tickets", Kind::of::<Tickets>(), 1);
    let node = Node::for_app(config.clone(), &app).start().unwrap();
    let client = node.handle().client().timeout(SOON).connect().wait().unwrap();
    let tickets = client.shard::<Tickets>(0).wait().unwrap();
    let calls = Vec::from_iter((0..count).map(|_| tickets.write(&())));
    let last = calls.into_iter().map(|call| call.wait().unwrap()).max();
    node.stop();
    last.unwrap()
}

#[test]
fn no_index_repeats_after_a_recovery() {
    let (ports, place) = (Ports::reserve(), tempfile::tempdir().unwrap());
    let (port, data_dir) = (ports.base, place.path().into());
    let one = LocalClusterConfig { nodes: 1, cores: 1, shards: 1, port, data_dir };
    let mut config = one.nodes().remove(0);
    config.members = vec![Member::at(config.id, "127.0.0.1", ports.peer(1))];
    config.segment_mib = 16;
    config.pin = Pin::Never;
    draw(&config, 1);
    let recovered = place.path().join("recovered");
    tool::json(&["recover", text(&config.data_dir), "--to", text(&recovered), "--yes"]);

    // The recovered directory lacks these.
    let lost = draw(&config, 300);
    config.data_dir = recovered;
    assert!(draw(&config, 1) > lost);
}
