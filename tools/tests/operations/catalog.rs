//! `coraclectl catalog`, on an embedded node that has a kind of shard.

use coracle::{App, Log};
use serde_json::{Value, json};

use crate::operations::assert_has;
use crate::operations::site::Site;

#[test]
fn shards_are_created_listed_inspected_and_deleted() {
    let site = Site::new(1);
    let app = App::new().fixed("log", Log::new(), 2).kind("topic", Log::new());
    let node = site.start_app(site.app_config(1, &site.path("data"), ""), &app).unwrap();
    let catalog = |arguments: &str| site.ctl(&format!("catalog {arguments}"));

    assert_has(catalog("list").unwrap(), "no created shards");
    for _ in 0..2 {
        assert_has(
            catalog("create orders --kind topic --parameters eu").unwrap(),
            "1000001  orders",
        );
    }
    catalog("create old --kind topic --replicas 1").unwrap();
    assert_has(catalog("create orders --kind topic").unwrap_err(), "already exists");
    assert_has(catalog("create other --kind queue").unwrap_err(), r#"kinds are ["topic"]"#);
    assert_has(catalog("delete old").unwrap_err(), "--yes");
    assert_has(catalog("delete old --yes").unwrap(), "deleted shard 1000002");
    assert_has(catalog("show old").unwrap_err(), "no shard named");
    let orders = json!({"id": 1_000_001, "name": "orders", "kind": "topic", "parameters": b"eu", "replicas": null});
    let listed: Value = catalog("list --json").unwrap().parse().unwrap();
    assert_eq!(listed, json!({"shards": [orders]}));
    assert_has(site.ctl("shards").unwrap(), "1000001");
    assert_has(site.ctl("status").unwrap(), "4 shards");

    node.stop();
    let report = site.ctl("inspect data").unwrap();
    assert!(report.contains("1000001") && !report.contains("1000002"), "{report}");
    assert_has(site.ctl("recover data").unwrap_err(), "are a majority");
}
