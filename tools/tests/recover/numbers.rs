//! The numbers that a shard hands out after `recover`.

use coracle::{App, Context, Kind, Machine, TableList, Tables, tables};

use super::tool::{self, text};
use crate::in_process::{Cluster, no_client_addresses};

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
fn draw(cluster: &mut Cluster, count: usize) -> u64 {
    let app = App::new().fixed("tickets", Kind::of::<Tickets>(), 1);
    let client = cluster.start_app(&app);
    let tickets = client.shard::<Tickets>(0).wait().unwrap();
    let calls = Vec::from_iter((0..count).map(|_| tickets.write(&())));
    let last = calls.into_iter().map(|call| call.wait().unwrap()).max();
    cluster.stop(0);
    last.unwrap()
}

#[test]
fn no_index_repeats_after_a_recovery() {
    let mut cluster = Cluster::new(1, 1).with(no_client_addresses);
    draw(&mut cluster, 1);
    let recovered = cluster.dir.path().join("recovered");
    tool::json(&["recover", text(&cluster.configs[0].data_dir), "--to", text(&recovered), "--yes"]);

    // The recovered directory lacks these.
    let lost = draw(&mut cluster, 300);
    cluster.configs[0].data_dir = recovered;
    assert!(draw(&mut cluster, 1) > lost);
}
