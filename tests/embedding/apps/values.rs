//! Tests that addresses and hash maps work wherever a typed machine has a value.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use coracle::effects::EffectError;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Context, Emits, Error, Kind, Machine, NodeId, Start, Table, TableList, Tables, tables,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Route {
    gateways: HashSet<IpAddr>,
    target: Target,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Target {
    #[default]
    None,
    Hosts {
        by_id: HashMap<u8, IpAddr>,
    },
}

fn route(network: u8) -> Route {
    let by_id: HashMap<_, _> = (0..12).map(|id| (id, [192, 0, network, id].into())).collect();
    Route { gateways: by_id.values().copied().collect(), target: Target::Hosts { by_id } }
}

const ROUTES: Table<u8, Route> = Table::new("routes");
const MINUTE: Duration = Duration::from_secs(60);

/// With `FLAW` 1 it stores a wrong row, and with 2 it sets a wrong timer.
#[derive(Default, Serialize, Deserialize)]
struct Router<const FLAW: u8>(Route);

impl<const FLAW: u8> Emits for Router<FLAW> {
    type Event = Route;
}

impl<const FLAW: u8> Machine for Router<FLAW> {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![ROUTES];
    type Command = Route;
    type Query = Route;
    type Reply = Route;
    type Error = Route;

    fn apply(&mut self, cx: &mut Context<Self>, new: Route) -> Result<Route, Route> {
        if new == self.0 {
            return Err(new);
        }
        cx.insert(ROUTES, &1, &if FLAW == 1 { route(9) } else { new.clone() }).unwrap();
        cx.emit(&new).unwrap();
        cx.after(MINUTE, &route(if FLAW == 2 { 9 } else { 2 })).unwrap();
        self.0 = new.clone();
        Ok(new)
    }

    fn query(&self, tables: &Tables, expected: Route) -> Result<Route, Route> {
        tables.get(ROUTES, &1).filter(|_| self.0 == expected).ok_or(self.0.clone())
    }

    fn migrate(&mut self, cx: &mut Context<Self>, _: u32) -> Result<(), EffectError> {
        cx.insert(ROUTES, &0, &route(0))
    }
}

fn app<const FLAW: u8>() -> App {
    let app = App::new().fixed("memory", Kind::of::<Router<FLAW>>(), 1);
    app.fixed("disk", Kind::on_disk::<Router<FLAW>>(), 1)
}

fn replayed<const FLAW: u8>() -> App {
    let app = App::new().fixed("memory", Kind::of::<Router<FLAW>>().replayed(), 1);
    app.fixed("disk", Kind::on_disk::<Router<FLAW>>().replayed(), 1)
}

#[test]
fn addresses_and_hash_maps_work_everywhere_without_an_alarm() {
    check_addresses_and_hash_maps(&app::<0>());
    // Only then does each replica encode them in its own order.
    check_addresses_and_hash_maps(&replayed::<0>());
}

fn check_addresses_and_hash_maps(app: &App) {
    let cluster = MemoryCluster::for_app(app).unwrap();
    cluster.pause_time().unwrap();
    let shards = [0, 1].map(|id| cluster.client().shard::<Router<0>>(id).wait().unwrap());
    for shard in &shards {
        assert_eq!(shard.write(&route(1)).wait(), Ok(route(1)));
        // Enough for some results to be sampled.
        for call in [(); 64].map(|()| shard.write(&route(1))) {
            assert_eq!(call.wait(), Err(Error::Refused(route(1))));
        }
        assert!(cluster.issues(NodeId(1)).unwrap().is_empty());
        assert!(cluster.verify(shard.id()).unwrap().is_consistent());
        cluster.snapshot(shard.id()).unwrap();
    }
    cluster.nodes().into_iter().for_each(|node| cluster.restart(node).unwrap());
    for shard in &shards {
        assert_eq!(shard.read(&route(1)).wait(), Ok(route(1)));
    }
    cluster.advance(MINUTE).unwrap();
    for shard in &shards {
        assert_eq!(shard.read(&route(2)).wait(), Ok(route(2)));
        let events = shard.read_feed(Start::First).wait().unwrap();
        assert_eq!(Vec::from_iter(events.into_iter().map(|it| it.value)), [route(1), route(2)]);
        assert!(cluster.verify(shard.id()).unwrap().is_consistent());
    }
}

#[test]
fn a_row_or_a_timer_that_differs_is_found() {
    for flawed in [replayed::<1>(), replayed::<2>()] {
        let cluster = MemoryCluster::for_app(&replayed::<0>()).unwrap();
        cluster.pause_time().unwrap();
        cluster.upgrade(NodeId(2), &flawed).unwrap();
        for id in 0..2 {
            let shard = cluster.client().shard::<Router<0>>(id).wait().unwrap();
            shard.write(&route(1)).wait().unwrap();
            assert_eq!(cluster.verify(shard.id()).unwrap().odd, [NodeId(2)]);
        }
    }
}

#[test]
fn a_difference_in_a_created_shard_is_reported_after_all_nodes_have_stopped() {
    let app = |kind: Kind| App::new().kind("router", kind.replayed());
    let cluster = MemoryCluster::for_app(&app(Kind::on_disk::<Router<0>>())).unwrap();
    cluster.upgrade(NodeId(2), &app(Kind::on_disk::<Router<1>>())).unwrap();
    let shard = cluster.client().create::<Router<0>>("edge", "router").wait().unwrap();
    shard.write(&route(1)).wait().unwrap();
    assert_eq!(cluster.verify(shard.id()).unwrap().odd, [NodeId(2)]);
    cluster.nodes().into_iter().for_each(|node| cluster.stop(node).unwrap());
    cluster.nodes().into_iter().for_each(|node| cluster.restart(node).unwrap());
    assert!(format!("{:?}", cluster.issues(NodeId(1))).contains("Diverged"));
}
