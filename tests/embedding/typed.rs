//! Tests of typed state machines: calls, errors, snapshots, changed types and the format.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::snapshot::SnapshotError;
use coracle::status::MachineIssue;
use coracle::testing::MemoryCluster;
use coracle::versions::Refusal;
use coracle::{App, Apply, Context, Error, Kind, Machine, Shard, ShardId, StateMachine, Tables};
use serde::{Deserialize, Serialize};

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{Cluster, Fixture, open};
use crate::embedding::versions::refusal;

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

    fn apply(&mut self, cx: &mut Context<Self>, change: Change) -> Result<u64, SoldOut> {
        let (item, count) = match change {
            Change::Add { item, count } => {
                (item.clone(), self.query(cx, item).unwrap_or(0) + count)
            }
            Change::Take { item } => (item.clone(), self.query(cx, item)? - 1),
        };
        self.items.insert(item, count);
        Ok(count)
    }

    fn query(&self, _: &Tables, item: String) -> Result<u64, SoldOut> {
        self.items.get(&item).copied().filter(|count| *count > 0).ok_or(SoldOut)
    }
}

/// The next version of [`Stock`], with a renamed field, new fields and a new variant.
#[derive(Default, Serialize, Deserialize)]
pub struct NewStock {
    #[serde(rename = "items")]
    counts: BTreeMap<String, u64>,
    #[serde(default)]
    clearances: u64,
}

#[derive(Serialize, Deserialize)]
pub enum NewChange {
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

    fn apply(&mut self, cx: &mut Context<Self>, change: NewChange) -> Result<u64, SoldOut> {
        let (item, count) = match change {
            NewChange::Add { item, count, dozens } => {
                (item.clone(), self.query(cx, item).unwrap_or(0) + count + 12 * dozens)
            }
            NewChange::Take { item } => (item.clone(), self.query(cx, item)? - 1),
            NewChange::Clear => {
                self.counts.clear();
                self.clearances += 1;
                return Ok(self.clearances);
            }
        };
        self.counts.insert(item, count);
        Ok(count)
    }

    fn query(&self, _: &Tables, item: String) -> Result<u64, SoldOut> {
        self.counts.get(&item).copied().filter(|count| *count > 0).ok_or(SoldOut)
    }
}

/// Stores the last command, and replies with the previous one. Queries return their argument.
#[derive(Default, Serialize, Deserialize)]
pub struct Last<T> {
    value: T,
}

impl<T: Default + Serialize + serde::de::DeserializeOwned + 'static> Machine for Last<T> {
    type Command = T;
    type Query = T;
    type Reply = T;
    type Error = ();

    fn apply(&mut self, _: &mut Context<Self>, value: T) -> Result<T, ()> {
        Ok(std::mem::replace(&mut self.value, value))
    }

    fn query(&self, _: &Tables, value: T) -> Result<T, ()> {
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
/// Starts a replayed kind, whose types may change without a version.
fn start<M: Machine<Error = SoldOut>>(cluster: &mut Cluster) -> Shard<M> {
    let client = cluster.start_app(&App::new().fixed("stock", Kind::of::<M>().replayed(), 1));
    client.shard::<M>(SHARD).wait().unwrap()
}

#[test]
fn writes_and_reads_separate_the_errors_of_the_machine_from_others() {
    let Fixture { client, .. } = &Fixture::start(1, Kind::of::<Stock>());
    let stock = open::<Stock>(client, SHARD);
    assert_eq!(stock.write(&add(1)).wait(), Ok(1));
    assert_eq!(stock.read(&tea()).wait(), Ok(1));
    assert_eq!(stock.write(&take()).wait(), Ok(0));
    for call in [stock.write(&take()), stock.read(&tea())] {
        let error = std::thread::spawn(|| call.wait()).join().unwrap().unwrap_err();
        assert!(!error.is_retryable());
        assert_eq!(error, Error::Refused(SoldOut));
    }
    let unknown = ClientError::UnknownShard { shard: ShardId(6), shards: 6 };
    assert_eq!(client.shard::<Stock>(6).wait().err(), Some(Error::NotApplied(unknown)));
}

#[test]
fn a_client_with_other_types_gets_errors_and_the_shard_continues() {
    let Fixture { client, .. } = &Fixture::start(1, Kind::of::<Stock>());
    let newer = open::<NewStock>(client, SHARD);
    assert!(matches!(refusal(newer.write(&NewChange::Clear).wait()), Refusal::Unreadable(_)));
    let numbers = open::<Last<u64>>(client, SHARD);
    let error = numbers.read(&7).wait().unwrap_err();
    let Error::NotApplied(ClientError::Undecodable(reason)) = &error else { panic!("{error}") };
    assert!(reason.contains("expected string"), "{reason}");

    assert_eq!(open::<Stock>(client, SHARD).write(&add(2)).wait(), Ok(2));
    let texts = open::<Last<String>>(client, SHARD);
    assert!(matches!(texts.read(&tea()).wait(), Err(Error::ReplyLost(_))));
}

#[test]
fn a_node_restarts_from_its_snapshot_and_log_with_the_same_or_newer_types() {
    let mut cluster = Cluster::new(1, 1);
    let shard = start::<Stock>(&mut cluster);
    shard.write(&add(5)).wait().unwrap();
    cluster.node(0).snapshot(SHARD).wait().unwrap();
    shard.write(&add(2)).wait().unwrap();
    drop(shard);

    let shard = start::<Stock>(&mut cluster);
    assert_eq!(shard.write(&take()).wait(), Ok(6));
    drop(shard);

    let shard = start::<NewStock>(&mut cluster);
    assert_eq!(shard.read(&tea()).wait(), Ok(6));
    let dozen = NewChange::Add { item: tea(), count: 0, dozens: 1 };
    assert_eq!(shard.write(&dozen).wait(), Ok(18));
    assert_eq!(shard.write(&NewChange::Clear).wait(), Ok(1));
}

pub const ADD: &[u8] = b"\x01\xa1\x63Add\xa2\x64item\x63tea\x65count\x19\x01\x2c";
pub const TEA: &[u8] = b"\x01\x63tea";
pub const STATE: &[u8] = b"\x01\xa1\x65items\xa1\x63tea\x19\x01\x2c";
pub const REPLY: &[u8] = b"\x01\x00\x19\x01\x2c";

/// Records the requests that it receives, and has a fixed reply and snapshot.
pub struct Raw(pub &'static [u8]);

static RECEIVED: Mutex<Vec<Bytes>> = Mutex::new(Vec::new());

impl StateMachine for Raw {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.query(entry.payload, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        // A handle recognises a typed machine by its refusal of an empty query.
        if request.is_empty() {
            return reply.extend_from_slice(b"\x01\x02");
        }
        RECEIVED.lock().unwrap().push(request.clone());
        reply.extend_from_slice(REPLY);
    }

    fn snapshot(&mut self) -> Result<Box<dyn coracle::snapshot::SnapshotStream>, SnapshotError> {
        coracle::snapshot::SnapshotBuffer::default().stream(self.0.to_vec())
    }
}

/// These bytes are in users' logs and snapshots, so they must not change.
#[test]
fn the_format_matches_the_golden_bytes() {
    let Fixture { client, .. } = &Fixture::start(1, Kind::bytes(|_| Raw(STATE)));
    let shard = open::<Stock>(client, SHARD);
    assert_eq!(shard.write(&add(300)).wait(), Ok(300));
    assert_eq!(shard.read(&tea()).wait(), Ok(300));
    assert_eq!(*RECEIVED.lock().unwrap(), [ADD, TEA]);
}

#[test]
fn a_replayed_state_that_is_too_deep_keeps_its_log_and_is_reported_until_a_snapshot_succeeds() {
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

        fn apply(&mut self, cx: &mut Context<Self>, length: usize) -> Result<usize, ()> {
            let before = self.query(cx, ());
            *self = (0..length).fold(Self::default(), |rest, _| Self { next: Some(rest.into()) });
            before
        }

        fn query(&self, _: &Tables, (): ()) -> Result<usize, ()> {
            Ok(std::iter::successors(self.next.as_ref(), |it| it.next.as_ref()).count())
        }
    }

    let app = App::new().fixed("chain", Kind::of::<Chain>().replayed(), 1);
    let cluster = MemoryCluster::builder().nodes(1).start_app(&app).unwrap();
    let (shard, node) = (open::<Chain>(&cluster.client(), SHARD), cluster.nodes()[0]);
    shard.write(&2100).wait().unwrap();
    assert!(cluster.snapshot(SHARD).is_err());
    cluster.restart(node).unwrap();
    assert!(cluster.snapshot(SHARD).is_err());
    let issues = cluster.issues(node).unwrap();
    assert!(
        matches!(&issues[..], [MachineIssue::SnapshotFails { reason, .. }] if reason.contains("levels"))
    );
    assert_eq!(shard.write(&2000).wait(), Ok(2100));
    cluster.snapshot(SHARD).unwrap();
    assert_eq!(cluster.issues(node), Ok(Vec::new()));
    cluster.restart(node).unwrap();
    assert_eq!(shard.read(&()).wait(), Ok(2000));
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
    // Otherwise its fields would fail each command.
    let Fixture { client, .. } = &Fixture::start(1, Kind::of::<Last<Secret>>().replayed());
    let shard = open::<Last<Secret>>(client, SHARD);
    let write = |value| shard.write(&value).wait();
    assert!(matches!(write(Secret::Hidden), Err(Error::NotApplied(ClientError::Unencodable(_)))));
    assert!(matches!(write(Secret::Shown), Err(Error::ReplyLost(_))));
    assert!(matches!(write(Secret::Shown), Ok(Secret::Shown)));
}
