//! Tests of typed state machines: calls, errors, snapshots, changed types and the format.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use coracle::sessions::{Entry, SessionReply};
use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::typed::{self, Error, Machine};
use coracle::{
    Apply, ClientError, Consistency, LogIndex, Node, ProposeError, QueryError, Sessions, ShardId,
    SnapshotError, StateMachine, Term, restore_chunks, snapshot_chunks,
};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{Cluster, Fixture};
use crate::support::child;

const NOW: Consistency = Consistency::Linearizable;

#[derive(Default, Serialize, Deserialize)]
pub struct Stock {
    items: BTreeMap<String, u64>,
}

#[derive(Serialize, Deserialize)]
pub enum Change {
    Add { item: String, count: u64 },
    Take { item: String },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct SoldOut;

impl Machine for Stock {
    type Command = Change;
    type Query = String;
    type Reply = u64;
    type Error = SoldOut;

    fn apply(&mut self, change: Change) -> Result<u64, SoldOut> {
        let (item, count) = match change {
            Change::Add { item, count } => (item.clone(), self.query(item).unwrap_or(0) + count),
            Change::Take { item } => (item.clone(), self.query(item)? - 1),
        };
        self.items.insert(item, count);
        Ok(count)
    }

    fn query(&self, item: String) -> Result<u64, SoldOut> {
        self.items.get(&item).copied().filter(|count| *count > 0).ok_or(SoldOut)
    }
}

/// The next version of [`Stock`], with a renamed field, new fields and a new variant.
#[derive(Default, Serialize, Deserialize)]
struct NewStock {
    #[serde(rename = "items")]
    counts: BTreeMap<String, u64>,
    #[serde(default)]
    clearances: u64,
}

#[derive(Serialize, Deserialize)]
enum NewChange {
    Clear,
    Take {
        item: String,
    },
    Add {
        item: String,
        count: u64,
        #[serde(default)]
        dozens: u64,
    },
}

impl Machine for NewStock {
    type Command = NewChange;
    type Query = String;
    type Reply = u64;
    type Error = SoldOut;

    fn apply(&mut self, change: NewChange) -> Result<u64, SoldOut> {
        let (item, count) = match change {
            NewChange::Add { item, count, dozens } => {
                (item.clone(), self.query(item).unwrap_or(0) + count + 12 * dozens)
            }
            NewChange::Take { item } => (item.clone(), self.query(item)? - 1),
            NewChange::Clear => {
                self.counts.clear();
                self.clearances += 1;
                return Ok(self.clearances);
            }
        };
        self.counts.insert(item, count);
        Ok(count)
    }

    fn query(&self, item: String) -> Result<u64, SoldOut> {
        self.counts.get(&item).copied().filter(|count| *count > 0).ok_or(SoldOut)
    }
}

/// Stores the last command, and replies with the previous one. Queries return their argument.
#[derive(Default, Serialize, Deserialize)]
struct Last<T> {
    value: T,
}

impl<T: Default + Serialize + serde::de::DeserializeOwned + 'static> Machine for Last<T> {
    type Command = T;
    type Query = T;
    type Reply = T;
    type Error = ();

    fn apply(&mut self, value: T) -> Result<T, ()> {
        Ok(std::mem::replace(&mut self.value, value))
    }

    fn query(&self, value: T) -> Result<T, ()> {
        Ok(value)
    }
}

fn add(count: u64) -> Change {
    Change::Add { item: tea(), count }
}

fn take() -> Change {
    Change::Take { item: tea() }
}

fn tea() -> String {
    "tea".into()
}

/// Restarts all nodes with the machine `M`.
fn start<M: Machine>(cluster: &mut Cluster) -> typed::Client<M> {
    typed::Client::new(cluster.start_all(|config| Node::builder(config, typed::machine::<M>)))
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

/// Checks that `request` is refused as a command and as a query, and that the state is unchanged.
#[track_caller]
fn assert_undecodable<M: Machine>(request: &[u8], reason: &str) {
    let mut machine = typed::machine::<M>(SHARD);
    let before = snapshot(&mut machine);
    assert_eq!(apply(&mut machine, request), b"\x01\x02"[..]);
    assert_eq!(snapshot(&mut machine), before);
    let reply = query(&machine, request);
    let text = String::from_utf8_lossy(reply.strip_prefix(b"\x01\x02").unwrap());
    assert!(text.contains(reason) && text.len() <= 256, "{text}");
}

#[test]
fn a_client_and_a_handle_commit_query_and_separate_their_errors() {
    let Fixture { client, cluster } = &Fixture::start(1, typed::machine::<Stock>);
    let client = typed::Client::<Stock>::new(client.clone());
    let handle = typed::Handle::<Stock>::new(cluster.handles().remove(0));
    assert_eq!(client.shard_of(b"tea"), handle.shard_of(b"tea"));

    assert_eq!(client.propose(SHARD, &add(1)).wait(), Ok(1));
    assert_eq!(handle.query(SHARD, &tea(), NOW).wait(), Ok(1));
    assert_eq!(handle.propose(SHARD, &take()).wait(), Ok(0));
    let refused = [
        client.propose(SHARD, &take()),
        handle.propose(SHARD, &take()),
        client.query(SHARD, &tea(), NOW),
        handle.query(SHARD, &tea(), NOW),
    ];
    for pending in refused {
        let result = std::thread::spawn(|| pending.wait()).join().unwrap();
        assert_eq!(result, Err(Error::Machine(SoldOut)));
    }

    let shard = ShardId(6);
    let unknown = ClientError::UnknownShard { shard, shards: 6 };
    assert_eq!(client.propose(shard, &take()).wait(), Err(Error::Client(unknown)));
    let unknown = ProposeError::UnknownShard(shard);
    assert_eq!(handle.propose(shard, &take()).wait(), Err(Error::Propose(unknown)));
    let unknown = QueryError::UnknownShard(shard);
    assert_eq!(handle.query(shard, &tea(), NOW).wait(), Err(Error::Query(unknown)));

    let traits = |error: Error<SoldOut>| (error.is_retryable(), error.outcome_is_unknown());
    assert_eq!(traits(Error::Machine(SoldOut)), (false, false));
    assert_eq!(traits(ClientError::Overloaded.into()), (true, false));
    assert_eq!(traits(ClientError::OutcomeUnknown("".into()).into()), (false, true));
}

#[test]
fn a_client_with_other_types_gets_errors_and_the_shard_continues() {
    let Fixture { client, .. } = &Fixture::start(1, typed::machine::<Stock>);
    let newer = typed::Client::<NewStock>::new(client.clone());
    assert!(matches!(newer.propose(SHARD, &NewChange::Clear).wait(), Err(Error::Undecodable(_))));
    let numbers = typed::Client::<Last<u64>>::new(client.clone());
    let error = numbers.query(SHARD, &7, NOW).wait().unwrap_err();
    assert!(matches!(&error, Error::Undecodable(it) if it.contains("expected string")), "{error}");

    assert_eq!(typed::Client::<Stock>::new(client.clone()).propose(SHARD, &add(2)).wait(), Ok(2));
    let texts = typed::Client::<Last<String>>::new(client.clone());
    assert!(matches!(texts.query(SHARD, &tea(), NOW).wait(), Err(Error::ReplyLost(_))));
}

#[test]
fn a_node_restarts_from_its_snapshot_and_log_with_the_same_or_newer_types() {
    let mut cluster = Cluster::new(1, 1);
    let client = start::<Stock>(&mut cluster);
    client.propose(SHARD, &add(5)).wait().unwrap();
    cluster.node(0).snapshot(SHARD).wait().unwrap();
    client.propose(SHARD, &add(2)).wait().unwrap();
    drop(client);

    let client = start::<Stock>(&mut cluster);
    assert_eq!(client.propose(SHARD, &take()).wait(), Ok(6));
    drop(client);

    let client = start::<NewStock>(&mut cluster);
    assert_eq!(client.query(SHARD, &tea(), NOW).wait(), Ok(6));
    let dozen = NewChange::Add { item: tea(), count: 0, dozens: 1 };
    assert_eq!(client.propose(SHARD, &dozen).wait(), Ok(18));
    assert_eq!(client.propose(SHARD, &NewChange::Clear).wait(), Ok(1));
}

const ADD: &[u8] = b"\x01\xa1\x63Add\xa2\x64item\x63tea\x65count\x19\x01\x2c";
const TEA: &[u8] = b"\x01\x63tea";
const STATE: &[u8] = b"\x01\xa1\x65items\xa1\x63tea\x19\x01\x2c";
const REPLY: &[u8] = b"\x01\x00\x19\x01\x2c";

/// Records the requests that it receives, and has a fixed reply and snapshot.
struct Raw(&'static [u8]);

static RECEIVED: Mutex<Vec<Bytes>> = Mutex::new(Vec::new());

impl StateMachine for Raw {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.query(entry.payload, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        RECEIVED.lock().unwrap().push(request.clone());
        reply.extend_from_slice(REPLY);
    }

    fn snapshot(&mut self) -> Result<Box<dyn coracle::SnapshotStream>, SnapshotError> {
        coracle::SnapshotBuffer::default().stream(self.0.to_vec())
    }
}

/// Returns the snapshot of a shard without open sessions whose encoded state is `state`.
fn snapshot_with(state: &'static [u8]) -> Vec<Vec<u8>> {
    snapshot(&mut Sessions::new(Raw(state)))
}

/// These bytes are in users' logs and snapshots, so they must not change.
#[test]
fn the_format_matches_the_golden_bytes() {
    let Fixture { client, .. } = &Fixture::start(1, |_| Box::new(Sessions::new(Raw(STATE))));
    let client = typed::Client::<Stock>::new(client.clone());
    assert_eq!(client.propose(SHARD, &add(300)).wait(), Ok(300));
    assert_eq!(client.query(SHARD, &tea(), NOW).wait(), Ok(300));
    let mut received = RECEIVED.lock().unwrap().clone();
    received.retain(|request| !request.is_empty()); // the fixture's own query
    assert_eq!(received, [ADD, TEA]);

    let mut machine = typed::machine::<Stock>(SHARD);
    assert_eq!(query(&machine, TEA), b"\x01\x01\xf6"[..]);
    assert_eq!(apply(&mut machine, ADD), REPLY);
    assert_eq!(snapshot(&mut machine), snapshot_with(STATE));
    for mut machine in [typed::machine::<Stock>(SHARD), typed::machine::<NewStock>(SHARD)] {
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
        let mut machine = typed::machine::<Stock>(SHARD);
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
    let error = typed::machine::<Last<Lossy>>(SHARD).snapshot().err().unwrap();
    assert!(matches!(&error, SnapshotError::Abandoned(it) if it.contains("_count")), "{error}");
}

#[test]
fn a_state_that_is_too_deep_keeps_its_log_and_is_reported_until_a_snapshot_succeeds() {
    #[derive(Default, Serialize, Deserialize)]
    struct Chain {
        next: Option<Box<Chain>>,
    }

    impl Machine for Chain {
        /// The new length.
        type Command = usize;
        type Query = ();
        type Reply = usize;
        type Error = ();

        fn apply(&mut self, length: usize) -> Result<usize, ()> {
            let before = self.query(());
            *self = (0..length).fold(Self::default(), |rest, _| Self { next: Some(rest.into()) });
            before
        }

        fn query(&self, (): ()) -> Result<usize, ()> {
            Ok(std::iter::successors(self.next.as_ref(), |it| it.next.as_ref()).count())
        }
    }

    let cluster = MemoryCluster::builder().nodes(1).start(typed::machine::<Chain>).unwrap();
    let (client, node) = (typed::Client::<Chain>::new(cluster.client()), cluster.nodes()[0]);
    client.propose(SHARD, &2100).wait().unwrap();
    assert!(cluster.snapshot(SHARD).is_err());
    cluster.restart(node).unwrap();
    assert!(cluster.snapshot(SHARD).is_err());
    let issues = cluster.issues(node).unwrap();
    assert!(
        matches!(&issues[..], [MachineIssue::SnapshotFails { reason, .. }] if reason.contains("levels"))
    );
    assert_eq!(client.propose(SHARD, &2000).wait(), Ok(2100));
    cluster.snapshot(SHARD).unwrap();
    assert_eq!(cluster.issues(node), Ok(Vec::new()));
    cluster.restart(node).unwrap();
    assert_eq!(client.query(SHARD, &(), NOW).wait(), Ok(2000));
}

#[test]
fn a_value_that_cannot_be_encoded_is_an_error() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    enum Secret {
        #[default]
        #[serde(skip_serializing)]
        Hidden,
        Shown,
    }
    let Fixture { client, .. } = &Fixture::start(1, typed::machine::<Last<Secret>>);
    let client = typed::Client::<Last<Secret>>::new(client.clone());
    let propose = |value| client.propose(SHARD, &value).wait();
    assert!(matches!(propose(Secret::Hidden), Err(Error::Unencodable(_))));
    assert!(matches!(propose(Secret::Shown), Err(Error::ReplyLost(_))));
    assert!(matches!(propose(Secret::Shown), Ok(Secret::Shown)));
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
    let mut machine = typed::machine::<Last<Tree>>(SHARD);
    assert_eq!(apply(&mut machine, &nested(array, 64)), b"\x01\x00\x80"[..]);
    restore_chunks(&mut typed::machine::<Last<Tree>>(SHARD), snapshot(&mut machine)).unwrap();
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

    apply(&mut typed::machine::<Last<Trusting>>(SHARD), b"\x01\x82\x00\x00");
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

/// The example stores its data in the working directory, so it needs a process of its own.
#[test]
fn the_example_fits_30_lines_and_continues_where_it_stopped() {
    child::main(|()| super::typed_counter::main().unwrap());
    assert!(include_str!("../../examples/typed_counter.rs").lines().count() <= 30);
    let dir = tempfile::tempdir().unwrap();
    for expected in ["the counter is 5\n", "the counter is 10\n"] {
        let printed = child::output(child::command(&()).current_dir(&dir));
        assert!(printed.contains(expected), "{printed}");
    }
}
