//! The small files of a data directory. The first byte selects the file that the rest replaces, and
//! whether it gets a seal or a record header.

use std::fs;

use coracle::internals::fuzzing::has_roles_and_layers;
use coracle::internals::stored_node::StoredNode;
use coracle_shard::directory::FIRST_CREATED;
use serde_json::json;

use super::{Format, cbor, checksum};

pub(super) const FILES: Format = Format { name: "data-dir", parse, examples };

/// The bit of the first byte that has the input written as it is.
const VERBATIM: u8 = 0x80;

const SEAL: &str = concat!(
    r#"{"owner":{"format":1,"cluster_id":"c","node":1,"cores":1,"shards":2,"incarnation":"f"},"#,
    r#""voters":[1,2],"cluster":"0f3a0000-0000-4000-8000-000000000001"}"#
);

const TEXTS: [(&str, &str); 5] = [
    ("coracle.toml", "cluster_id='c'\nnode=1\ncores=1\nshards=2\nincarnation='f'"),
    (
        "cluster.toml",
        "uuid='0f3a0000-0000-4000-8000-000000000001'\nfounding=true\njoin='a:1'\nprotocol=7",
    ),
    (
        "members.toml",
        "voters=[1,2]\n[[member]]\nid=1\nclient='a:1'\npeer='[::1]:2'\nadmin='a:3'\nversion=1\n\
         [[member]]\nid=2\nclient='b:1'\npeer='b:2'\nversion=2\nremoved=true\nincarnation='e'",
    ),
    (
        "balancer.toml",
        "version=2\nenabled=true\nreplicas=3\ndead_after_ms=900000\nmoves=16\n\
         nodes=[{id='4',version=1,role='leaving'}]",
    ),
    ("layers.toml", "shards=[{first=0,last=0,layers=['sessions']},{first=1,last=1,layers=[]}]"),
];

/// Returns the name and the content of each file.
fn files() -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    let id = FIRST_CREATED.0;
    let plan = json!({"founders": [[1, 7]], "kind": "log", "parameters": [1], "replicas": 3});
    let page = json!({"created": [[id, 0]], "deleted": [id + 1], "next": id + 2, "plans": [plan]});
    let texts = TEXTS.map(|(name, text)| (name, format!("{SEAL}\nformat=1\n{text}").into()));
    texts.into_iter().chain([("catalog", cbor(&page))])
}

fn framed(name: &str, content: &[u8]) -> Vec<u8> {
    if name.ends_with(".toml") {
        return [format!("# seal {:08x} ", crc32fast::hash(content)).as_bytes(), content].concat();
    }
    let header = [1, !1, content.len() as u32].map(u32::to_le_bytes);
    [b"CRCLCTLG", header.as_flattened(), &checksum(content), content].concat()
}

fn parse(data: &[u8]) -> bool {
    let Some((&choice, input)) = data.split_first() else { return false };
    let dir = tempfile::tempdir().expect("a temporary directory");
    for ((name, content), number) in files().zip(0..) {
        let bytes = match choice ^ number {
            0 => framed(name, input),
            VERBATIM => input.to_vec(),
            _ => framed(name, &content),
        };
        fs::write(dir.path().join(name), bytes).expect("it is writable");
    }
    let is_whole =
        |node: StoredNode| node.directory().is_open() && node.member_table().members().count() > 0;
    StoredNode::read(dir.path()).is_ok_and(is_whole) && has_roles_and_layers(dir.path())
}

fn examples() -> Vec<Vec<u8>> {
    let mut examples = Vec::new();
    for ((name, content), number) in files().zip(0..) {
        if matches!(name, "coracle.toml" | "catalog") {
            examples.push([vec![number | VERBATIM], framed(name, &content)].concat());
        }
        examples.push([vec![number], content].concat());
    }
    examples
}
