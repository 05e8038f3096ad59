//! Tests of a typed machine that is called with bytes which no leader has checked.

use std::cell::Cell;
use std::{assert_matches, fmt};

use bytes::{Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::sessions::{Entry, SessionReply};
use coracle::snapshot::{SnapshotError, restore_chunks, snapshot_chunks};
use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::{App, Apply, Error, Kind, LogIndex, Machine, NodeId, StateMachine, Term};
use coracle_shard::wrappers::Sessions;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::embedding::client::SHARD;
use crate::embedding::typed::{ADD, Change, Last, NewStock, REPLY, Raw, STATE, Stock, TEA};
use crate::embedding::versions::releases::v1;
use crate::embedding::versions::{bonus, deposit, interest};

/// Returns the state of an empty shard of `Kind::of::<M>()`.
fn shard_of<M: Machine>() -> Box<dyn StateMachine> {
    Box::new(Sessions::new(coracle::internals::fuzzing::in_memory::<M>()))
}

/// Applies an encoded command outside a session, and returns the encoded reply.
fn apply(machine: &mut dyn StateMachine, command: &[u8]) -> Bytes {
    let payload = &Entry::Plain(Bytes::copy_from_slice(command)).encode();
    let mut reply = BytesMut::new();
    machine.apply(Apply { shard: SHARD, index: LogIndex(1), term: Term(1), payload }, &mut reply);
    match SessionReply::decode(&reply.freeze()).unwrap() {
        SessionReply::Applied(reply) => reply,
        other => panic!("{other:?}"),
    }
}

fn query(machine: &dyn StateMachine, query: &[u8]) -> Bytes {
    let mut reply = BytesMut::new();
    machine.query(&Bytes::copy_from_slice(query), &mut reply);
    reply.freeze()
}

fn snapshot(machine: &mut dyn StateMachine) -> Vec<Vec<u8>> {
    snapshot_chunks(machine.snapshot().unwrap()).unwrap()
}

/// Returns the snapshot of a shard without open sessions whose encoded state is `state`.
fn snapshot_with(state: &'static [u8]) -> Vec<Vec<u8>> {
    snapshot(&mut Sessions::new(Raw(state)))
}

/// Checks that `request` is refused as a command and as a query, and that the state is unchanged.
#[track_caller]
fn assert_undecodable<M: Machine>(request: &[u8], reason: &str) {
    let mut machine = shard_of::<M>();
    let before = snapshot(&mut machine);
    assert_eq!(apply(&mut machine, request), b"\x01\x02"[..]);
    assert_eq!(snapshot(&mut machine), before);
    let reply = query(&machine, request);
    let text = String::from_utf8_lossy(reply.strip_prefix(b"\x01\x02").unwrap());
    assert!(text.contains(reason) && text.len() <= 256, "{text}");
}

#[test]
fn replies_and_snapshots_match_the_golden_bytes() {
    let mut machine = shard_of::<Stock>();
    assert_eq!(query(&machine, TEA), b"\x01\x01\xf6"[..]);
    assert_eq!(apply(&mut machine, ADD), REPLY);
    assert_eq!(snapshot(&mut machine), snapshot_with(STATE));
    for mut machine in [shard_of::<Stock>(), shard_of::<NewStock>()] {
        restore_chunks(&mut machine, snapshot_with(STATE)).unwrap();
        assert_eq!(query(&machine, TEA), REPLY);
    }
}

#[test]
fn a_snapshot_that_does_not_decode_is_refused() {
    let cases: [(&[u8], _); 3] = [
        (b"\x01\xa0", "missing field `items`"),
        (b"\x04\xa0", "format version is 4"),
        (&STATE[..9], "truncated"),
    ];
    for (state, reason) in cases {
        let mut machine = shard_of::<Stock>();
        let error = restore_chunks(&mut machine, snapshot_with(state)).unwrap_err();
        assert!(matches!(error, SnapshotError::Damaged(_)), "{error}");
        assert!(["Stock", reason].iter().all(|it| error.to_string().contains(it)), "{error}");
    }
}

#[test]
fn a_state_that_could_not_be_restored_gives_no_snapshot() {
    #[derive(Default, Serialize, Deserialize)]
    struct Lossy {
        #[serde(skip_serializing)]
        _count: u64,
    }
    let error = shard_of::<Last<Lossy>>().snapshot().err().unwrap();
    assert!(matches!(&error, SnapshotError::Abandoned(it) if it.contains("_count")), "{error}");
}

#[test]
fn malformed_requests_are_refused() {
    assert_undecodable::<Stock>(b"", "empty");
    assert_undecodable::<Stock>(b"\x04\x63tea", "format version is 4");
    assert_undecodable::<Stock>(b"\x01\x63tea\x00", "more data");
    assert_undecodable::<Stock>(b"\x01\x1c", "invalid at byte 0");
    assert_undecodable::<Stock>(b"\x01\x7b\x7f\xff\xff\xff\xff\xff\xff\xff", "truncated");
    (1..ADD.len()).for_each(|end| assert_undecodable::<Stock>(&ADD[..end], "truncated"));
    assert_undecodable::<Last<(u8, u8)>>(b"\x01\x83\x01\x02\x03", "more data");
    let long_variant = [&b"\x01\x79\x04\x00"[..], &[b'x'; 1024]].concat();
    assert_undecodable::<Last<Option<Change>>>(&long_variant, "unknown variant");
}

#[test]
fn nesting_is_limited_and_the_deepest_command_fits_a_snapshot() {
    #[derive(Default, Serialize, Deserialize)]
    struct Tree(Vec<Tree>);
    let nested = |byte, depth: usize| [vec![1], vec![byte; depth - 1], vec![0x80]].concat();
    let (array, open_array, tag) = (0x81, 0x9f, 0xc6);
    assert_undecodable::<Last<Tree>>(&nested(array, 65), "more than 64 levels");
    for byte in [array, open_array, tag] {
        assert_undecodable::<Last<Tree>>(&nested(byte, 1 << 20), "more than 64 levels");
    }
    let mut machine = shard_of::<Last<Tree>>();
    assert_eq!(apply(&mut machine, &nested(array, 64)), b"\x01\x00\x80"[..]);
    restore_chunks(&mut shard_of::<Last<Tree>>(), snapshot(&mut machine)).unwrap();
}

#[test]
fn a_false_length_never_reaches_a_collection() {
    thread_local!(static LONGEST: Cell<usize> = const { Cell::new(0) });

    /// A byte vector whose deserializer records the largest size hint, which a collection would use
    /// to reserve memory.
    #[derive(Default, Serialize)]
    struct Trusting(Vec<u8>);

    impl<'de> Visitor<'de> for Trusting {
        type Value = Self;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut array: A) -> Result<Self, A::Error> {
            LONGEST.set(LONGEST.get().max(array.size_hint().unwrap()));
            while let Some(byte) = array.next_element()? {
                self.0.push(byte);
            }
            Ok(self)
        }
    }

    impl<'de> Deserialize<'de> for Trusting {
        fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
            input.deserialize_seq(Self::default())
        }
    }

    apply(&mut shard_of::<Last<Trusting>>(), b"\x01\x82\x00\x00");
    assert_undecodable::<Last<Trusting>>(b"\x01\x9a\xff\xff\xff\xff\x00", "truncated");
    assert_eq!(LONGEST.get(), 2);
}

#[test]
fn a_panic_while_decoding_fails_only_the_request() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(from = "u64")]
    struct Small(u8);

    impl From<u64> for Small {
        fn from(number: u64) -> Self {
            Self(number.try_into().unwrap())
        }
    }

    assert_undecodable::<Last<Small>>(b"\x01\x19\x01\x00", "panicked");
}

/// Hides the check of a machine, so that its leader logs any command, like Coracle 0.2.
struct Unchecked(Box<dyn StateMachine>);

impl StateMachine for Unchecked {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0.apply(entry, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.0.query(request, reply);
    }
}

#[test]
fn commands_that_no_leader_checked_keep_their_old_result_and_skips_are_reported() {
    let app = |kind| App::new().fixed("account", kind, 1);
    let unchecked = Kind::bytes(|_| Unchecked(shard_of::<v1::Account>())).without_sessions();
    let checked = Kind::bytes(|_| shard_of::<v1::Account>()).without_sessions();
    let cluster = MemoryCluster::for_app(&app(unchecked)).unwrap();
    let unknown = interest(cluster.client(), 7);
    assert_matches!(unknown, Err(Error::NotApplied(ClientError::Undecodable(_))));
    assert_eq!(bonus(cluster.client(), 50), Ok(0));
    for node in cluster.nodes() {
        cluster.upgrade(node, &app(checked.clone())).unwrap();
    }
    assert_eq!(deposit(cluster.client(), 1), 1);
    let issues = cluster.issues(NodeId(1)).unwrap();
    let [MachineIssue::Skipped { count: 1, reason, .. }] = &issues[..] else {
        panic!("{issues:?}")
    };
    assert!(reason.contains("Interest"), "{reason}");
}
