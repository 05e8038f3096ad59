//! The tools and the live page accept and show the names of shards, and keep their lists short.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::operations::assert_has;
use crate::operations::no_fixed_shards::{Cell, connect, get, start};
use crate::operations::site::{Site, until_has};

#[test]
fn shards_have_names_even_without_a_quorum() {
    let site = Site::new(3);
    let ctl = |line: &str| site.ctl(line).unwrap_or_else(|error| error);
    let [first, second, third] = [1, 2, 3].map(|id| start(&site, id, 1));
    let client = connect(&first);
    let create = |name: &str| client.create::<Cell>(name, "cell");
    let orders = create("orders").wait().unwrap().id();
    create("<b>'\u{202e}").wait().unwrap();
    for pending in Vec::from_iter((0..110).map(|nth| create(&format!("z{nth}")))) {
        pending.wait().unwrap();
    }
    site.ctl("health --wait").unwrap();

    assert_has(ctl("transfer orders --to 2"), &format!("node 2 leads shard {orders}"));
    assert_has(ctl("transfer other"), r#"there is no shard named "other""#);
    until_has("equal in 2 of 2", || ctl("verify orders,z7"));
    until_has(r#""name": "orders""#, || ctl("verify orders --json"));
    until_has(r#""name": "z109""#, || ctl("shards z109 --json"));
    until_has(r#""orders""#, || ctl("top --interval-s 1"));
    until_has("and 13 more", || ctl("shards"));
    assert_eq!(ctl("shards --all").lines().count(), 114);
    assert_eq!(ctl("catalog list").lines().count(), 113);
    assert_has(ctl("catalog"), r" <b>'\u{202e} ");
    let page: Value = get(&site, "/overview.json").parse().unwrap();
    assert_eq!(page["shards"].as_array().unwrap().len(), 100);

    drop((second, third));
    for command in ["health", "status"] {
        until_has(r#"(the catalog, "orders", "<b>'\u{202e}", ...)"#, || ctl(command));
    }
    until_has(r#""name":"orders""#, || get(&site, "/overview.json"));
    until_has(r#""orders""#, || ctl(&format!("shards {orders}")));
    until_has("use its number", || ctl("shards orders --timeout-s 1"));

    // A hung node used to cost six seconds, whatever the timeout was.
    let _hung = TcpListener::bind(site.admin_address(2)).unwrap();
    for command in ["status", "health --wait"] {
        until_has("No quorum", || {
            let began = Instant::now();
            let text = ctl(&format!("{command} --timeout-s 1"));
            assert!(began.elapsed() < Duration::from_secs(5));
            text
        });
    }
}
