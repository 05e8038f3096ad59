//! Created shards of three kinds, with the balancer on. Each has taken the name of a deleted shard.

use std::assert_matches;

use coracle::durable::Durable;
use coracle::error::ClientError;
use coracle::logs::{Log, Start};
use coracle::shards::ShardSpec;
use coracle::{App, Client, Consistency, Kind, NodeId, ShardId};

use super::bytes::{Lines, lines};
use super::logs::assert_log;
use super::typed::{Stock, assert_stock};
use super::{Notes, SHARDS, open, value};
use crate::support::wait::{self, SOON};

pub fn app() -> App {
    App::new()
        .fixed("stock", Kind::of::<Stock>().replayed(), 3)
        .kind("journal", Log::around(Durable::in_memory(|_| Lines::default())))
        .kind("stock", Kind::of::<Stock>().replayed())
        .kind("topic", Log::new())
}

pub fn check(client: &Client, notes: &Notes) {
    SHARDS.into_iter().for_each(|shard| assert_stock(client, shard, 0, 2));
    let listed = client.list_shards().wait().unwrap();
    assert_eq!(listed.len(), 12);
    for shard in listed {
        assert_eq!(u64::from(shard.id.0), notes[&shard.name]);
        let [kind, round, replicas] = Vec::from_iter(shard.name.split('-'))[..] else { panic!() };
        let round: u32 = round.parse().unwrap();
        let spec = ShardSpec::new(kind).parameters(value(round.into()));
        assert_eq!(shard.spec, if replicas == "three" { spec.replicas(3) } else { spec });

        let values = (u64::from(300 * round)..400).map(value);
        match kind {
            "stock" => assert_stock(client, shard.id, 300 * round, 0),
            _ => assert_log(client, shard.id, Start::First, values.clone()),
        }
        assert!(kind != "journal" || values.eq(lines(client, shard.id, "")));

        let deleted = ShardId(notes[&format!("deleted {}", shard.name)] as u32);
        let read = client.query(deleted, "", Consistency::Linearizable).wait();
        assert_matches!(read, Err(ClientError::Deleted(_)));
    }
}

#[test]
fn the_catalog_its_shards_and_the_settings_of_the_balancer_are_kept() {
    let (cluster, notes) = open("shards", &app(), check);
    let ask = || cluster.node(0).balancer().status().wait().map_err(|it| it.to_string());
    let status = wait::until("the balancer", SOON, ask);
    assert!(status.settings.is_enabled);
    assert_eq!((status.settings.replicas, status.settings.moves_max), (Some(2), 7));
    assert_eq!(status.settings.dead_after.as_secs(), 1234);
    assert_eq!(status.manual_newcomers, [NodeId(9)]);

    let again = cluster.client().create::<Log>("last", "topic").wait().unwrap().id();
    assert!(u64::from(again.0) > notes["deleted last"], "the id of a deleted shard was reused");
}
