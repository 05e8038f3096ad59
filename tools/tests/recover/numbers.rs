//! The numbers that a shard hands out after `recover`.

use coracle::{App, Config, Context, Kind, Machine, Node, TableList, Tables, tables};

use super::durable::sole_node;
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
    let mut config = sole_node(&ports, place.path());
    draw(&config, 1);
    let recovered = place.path().join("recovered");
    tool::json(&["recover", text(&config.data_dir), "--to", text(&recovered), "--yes"]);

    // The recovered directory lacks these.
    let lost = draw(&config, 300);
    config.data_dir = recovered;
    assert!(draw(&config, 1) > lost);
}
