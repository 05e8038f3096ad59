//! Fuzzes the commands, queries and snapshots of the catalog of shards.

use bytes::BytesMut;
use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::directory::FIRST_CREATED;
use coracle_shard::{Apply, restore_chunks, snapshot_chunks};
use serde_json::{Value, json};

use super::script::{step, steps};
use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "catalog",
    run,
    mend: None,
    seeds,
    memory: Memory {
        constant: 8 << 20,
        factor: 1000,
        reason: "buffers for chunks; serde reserves up to 1 MiB for a list",
    },
};

const COMMAND: u8 = 0;
const QUERY: u8 = 1;
const RESTORE: u8 = 2;

fn run(data: &[u8]) {
    let Some(chunks) = snapshot_after(data) else { return };
    let mut copy = coracle::internals::catalog_machine();
    restore_chunks(&mut *copy, &chunks).expect("the catalog restores its own snapshot");
    assert_eq!(copy.snapshot().and_then(snapshot_chunks).ok(), Some(chunks));
}

/// Returns `None` if the script has a snapshot that is refused.
fn snapshot_after(script: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut catalog, reply) = (coracle::internals::catalog_machine(), &mut BytesMut::new());
    for ((kind, ref payload), index) in steps(script).zip((1..).map(LogIndex)) {
        reply.clear();
        match kind % 3 {
            COMMAND => {
                catalog.apply(Apply { shard: ShardId(0), index, term: Term(1), payload }, reply)
            }
            QUERY => catalog.query(payload, reply),
            _ => restore_chunks(&mut *catalog, [payload]).ok()?,
        }
    }
    Some(catalog.snapshot().and_then(snapshot_chunks).expect("the catalog takes snapshots"))
}

fn cbor(kind: u8, message: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    ciborium::into_writer(message, &mut bytes).expect("a vector accepts any message");
    step(kind, bytes)
}

fn seeds() -> Vec<Seed> {
    let id = FIRST_CREATED.0;
    let plan =
        json!({"founders": [[1, 7], [2, null]], "kind": "log", "parameters": [1], "replicas": 3});
    let create = |name| json!({"Create": {"name": name, "plan": plan}});
    let creation = [json!("Open"), create("orders"), create("users"), json!({"Activate": id})];
    let creation = creation.map(|command| cbor(COMMAND, &command)).concat();
    let requests = [
        cbor(QUERY, &json!({"Find": "orders"})),
        cbor(QUERY, &json!({"ListAfter": ""})),
        cbor(QUERY, &json!({"Identify": [id]})),
        cbor(QUERY, &json!("Unfinished")),
        cbor(COMMAND, &json!({"Delete": id})),
        cbor(QUERY, &json!({"Changes": {"count": 1, "next": id + 1}})),
        cbor(COMMAND, &json!({"Abandon": id + 1})),
    ]
    .concat();
    let snapshot = snapshot_after(&creation).expect("it restores nothing").concat();
    assert!(snapshot.windows(5).any(|name| name == b"users"), "the commands are valid");
    let adopt = |id, shard| cbor(COMMAND, &json!({"Adopt": {"id": id, "shard": shard}}));
    let adoption = [adopt(id, json!(["old", plan])), adopt(u32::MAX - 1, Value::Null)].concat();
    vec![
        Seed::new("recovered", [&adoption[..], &creation, &requests].concat()),
        Seed::new("snapshot", [step(RESTORE, snapshot), requests.clone()].concat()),
        Seed::new("commands", [creation, requests].concat()),
    ]
}
