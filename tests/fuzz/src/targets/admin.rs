//! Fuzzes the requests of the admin port, which are parsed before the client is authenticated.

use coracle::admin::protocol::Envelope;
use serde_json::{Value, json};

use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "admin",
    run,
    mend: None,
    seeds,
    memory: Memory {
        constant: 64 << 10,
        factor: 200,
        reason: "each JSON object takes a tree node",
    },
};

fn parse_request(line: &[u8]) -> Option<Envelope> {
    serde_json::from_slice(line).ok()
}

fn run(data: &[u8]) {
    let reencode = |line: &[u8]| serde_json::to_vec(&parse_request(line)?).ok();
    if let Some(line) = reencode(data) {
        assert_eq!(reencode(&line), Some(line));
    }
}

fn seeds() -> Vec<Seed> {
    let requests = [
        ("reconfigure", json!({"changes": [{"add_voter": 2}, {"remove": 3}], "shard": 1})),
        ("set", json!({"name": "log", "value": "debug"})),
        ("trace", json!({"min_us": 5, "ms": 100})),
        ("balancer", json!({"enabled": true, "roles": [[2, "leaving"]]})),
        ("catalog", json!({"create": {"kind": "log", "name": "orders", "parameters": [1]}})),
        ("verify", json!([0, 1])),
    ];
    let seed = |(name, body): (&str, Value)| {
        let line =
            json!({"node": 1, "protocol": 1, "request": {name: body}, "token": "0123456789abcdef"});
        assert!(parse_request(line.to_string().as_bytes()).is_some(), "{line}");
        Seed::new(name, line.to_string())
    };
    requests.map(seed).into()
}
