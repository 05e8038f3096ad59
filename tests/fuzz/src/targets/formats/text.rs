//! Requests to the monitoring port, and text that operators pass to the programs.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use coracle::error::ClientError;
use coracle::internals::fuzzing::http_response;
use coracle::status::ClusterUuid;
use coracle::{FeedPosition, Member};
use coracle_ctl::recover::describe_plan;
use coracle_server::fuzzing::{encode_acl_file, reencode_users};
use serde_json::json;

use super::Format;

pub(super) const ACL: Format = Format {
    name: "acl",
    parse: |data| {
        let file =
            coracle_io::credentials::decode_text(data).ok().and_then(|text| encode_acl_file(&text));
        let Some(stored) = file.or_else(|| reencode_users(data)) else { return false };
        assert_eq!(reencode_users(stored.as_bytes()), Some(stored));
        true
    },
    examples: || {
        vec![
            "# Users\nuser ann on >secret ~a:* +@read -get +config|get\nuser bob reset".into(),
            "\u{feff}user ann off nopass".encode_utf16().flat_map(u16::to_le_bytes).collect(),
            format!("7 user ann on #{} allkeys allcommands", "0a".repeat(32)).into(),
        ]
    },
};

pub(super) const HTTP: Format = Format {
    name: "http",
    parse: |data| http_response(data).is_some_and(|it| it.starts_with(b"HTTP/1.1 200")),
    examples: || vec!["GET /metrics?a=b HTTP/1.1\r\nHost: localhost\r\n\r\n".into()],
};

/// One survey per line. `$` stands for the version, so that the seeds outlast a release.
pub(super) const SURVEYS: Format = Format {
    name: "surveys",
    parse: |data| {
        let lines = String::from_utf8_lossy(data).replace('$', env!("CARGO_PKG_VERSION"));
        describe_plan(&lines).is_some()
    },
    examples: || {
        let (one, other) = (survey(1, "1000000", 9), survey(2, "1000001", u64::MAX));
        vec![survey(1, "0", 5).into(), format!("{one}\n{other}").into()]
    },
};

fn survey(node: u64, shard: &str, last: u64) -> String {
    let replica = json!({
        "basis": "Intact", "committed": 7, "has_damaged_feed": false, "has_files": false,
        "is_rebuilding": false, "last": [2, last],
        "members": {"learners": [4], "outgoing": [1], "voters": [1, 2, 3]},
        "newest_ms": last, "term": 2,
    });
    let plan = json!({"founders": [[1, 7]], "kind": "log", "parameters": []});
    let listing =
        json!({"next": 1_000_002, "shards": {"1000001": {"is_ready": true, "plan": plan}}});
    let contents = json!({
        "catalog": listing, "changed_at": [1, 0], "cluster": {"name": "c", "shards": 1},
        "created": listing, "first_voters": [1], "has_histories": true, "members": [1, 2, 3],
        "node": node, "replicas": {shard: replica},
    });
    let survey = json!({
        "contents": contents, "directory": "d", "history": 1, "problems": [], "random": node,
        "version": "$",
    });
    survey.to_string()
}

pub(super) const WORDS: Format = Format {
    name: "words",
    parse: |data| {
        let text = &String::from_utf8_lossy(data);
        parses::<FeedPosition>(text)
            | parses::<ClusterUuid>(text)
            | parses::<Member>(text)
            | coracle::memory::parse_size(text).is_ok()
            | ClientError::Rejected(text.to_string()).refusal().is_some()
    },
    examples: || {
        let examples = [
            "7:18446744073709551615",
            "0f3a0000-0000-4000-8000-000000000001",
            "1=a:7001,[::1]:8001",
            "1024gb",
            "the command needs machine version 2, but the version in effect is 1;",
        ];
        examples.map(Vec::from).into()
    },
};

/// Returns true if `text` is a `T`, which must then read as it prints.
fn parses<T: FromStr + Display + Debug + PartialEq>(text: &str) -> bool {
    let Ok(value) = text.parse::<T>() else { return false };
    assert_eq!(value.to_string().parse().ok(), Some(value));
    true
}
