//! Versions of machines on bytes: in memory, with fold snapshots, on disk and in the store.

use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::digests::Digest;
use coracle::durable::Durable;
use coracle::logs::Log;
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::versions::{self, Refusal, Schema};
use coracle::{App, Apply, Config, Error, Kind, Node, NodeBuilder, StateMachine};
use futures_executor::block_on;

use crate::embedding::client::SHARD;
use crate::embedding::cluster::{Cluster, connect, open};
use crate::support::wait::{self, SOON};

/// A command is a digit, the version that it needs. It adds the version in effect to a total, which
/// each migration multiplies by ten.
#[derive(Clone, Copy)]
pub struct Release {
    version: u32,
    commands: &'static [u8],
}

const OLD: Release = Release { version: 1, commands: b"13" };
pub const NEW: Release = Release { version: 3, commands: b"13" };
pub const FORGETFUL: Release = Release { version: 3, commands: b"3" };

fn schema(release: Release) -> Schema {
    Schema::new(release.version).check(move |command| match command {
        [digit] if release.commands.contains(digit) => Ok(u32::from(digit - b'0')),
        _ => Err("unknown command".into()),
    })
}

pub struct Total(Release, u32, SnapshotBuffer);

pub fn total(release: Release) -> Total {
    Total(release, 0, SnapshotBuffer::default())
}

impl StateMachine for Total {
    fn schema(&self) -> Schema {
        schema(self.0)
    }

    fn migrate(&mut self, _: u32) {
        self.1 *= 10;
    }

    fn apply(&mut self, _: Apply<'_>, reply: &mut BytesMut) {
        self.1 += versions::in_effect();
        reply.put_u32(self.1);
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn digest(&self) -> Option<Digest> {
        Some(Digest::of(self.1.to_le_bytes()))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.2.stream([versions::in_effect(), self.1].map(u32::to_be_bytes).concat())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(mut bytes) = self.2.take(part)?.map(Bytes::from) {
            assert_eq!(bytes.get_u32(), versions::in_effect());
            self.1 = bytes.get_u32();
        }
        Ok(())
    }
}

fn propose(node: &Node, command: &'static str) -> Result<u32, Refusal> {
    let client = connect(&node.handle());
    match open::<Bytes>(&client, SHARD).write(command).wait() {
        Err(Error::NotApplied(cause)) => Err(cause.refusal().unwrap()),
        result => Ok(result.unwrap().get_u32()),
    }
}

#[track_caller]
fn assert_suspended(node: Node, cause: &str) {
    let halted = || block_on(node.handle().status()).remove(0).shards.remove(0).halted;
    let reason = wait::until("a suspension", SOON, || halted().ok_or(String::new()));
    assert!(reason.contains(cause), "{reason}");
}

/// Upgrades and downgrades a node. If it `replays` its log at a start, also drops a command.
fn change_releases(replays: bool, builder: fn(Config, Release) -> NodeBuilder) {
    let cluster = Cluster::new(1, 1);
    let start_in = |name: &str, release| {
        let mut config = cluster.configs[0].clone();
        config.data_dir = cluster.dir.path().join(name);
        builder(config, release).start().unwrap()
    };
    assert_eq!(propose(&start_in("new", NEW), "3"), Ok(3));

    let start = |release| start_in("changed", release);
    let node = start(OLD);
    assert_eq!(propose(&node, "1"), Ok(1));
    assert_eq!(propose(&node, "?"), Err(Refusal::Unreadable("unknown command".into())));
    assert!(matches!(propose(&node, "3"), Err(Refusal::NeedsVersion { needed: 3, .. })));
    node.stop();
    if replays {
        assert_suspended(start(FORGETFUL), "unknown command");
        let early = propose(&start(OLD), "3");
        assert!(matches!(early, Err(Refusal::NeedsVersion { .. })), "it has not switched");
    }
    assert_eq!(propose(&start(NEW), "3"), Ok(103));
    for expected in [106, 109] {
        assert_suspended(start(OLD), "needs machine version 3");
        let node = start(NEW);
        assert_eq!(propose(&node, "1"), Ok(expected));
        assert!(node.handle().verify(SHARD, SOON).wait().unwrap().is_consistent());
        node.handle().snapshot(SHARD).wait().unwrap();
    }
}

/// Also shows that a fold stores the sessions, without which its snapshot cannot be restored.
#[test]
fn in_memory_with_fold_snapshots() {
    change_releases(true, |config, release| {
        let app = App::new().fixed("total", Kind::bytes(move |_| total(release)), 1);
        Node::for_app(config, &app).fold_snapshots()
    });
}

#[test]
fn on_disk_with_a_log() {
    change_releases(true, |config, release| {
        let durable = Durable::in_memory(move |_| total(release));
        Node::for_app(config, &App::new().fixed("total", Log::around(durable), 1))
    });
}

#[cfg(feature = "store")]
#[test]
fn in_the_store() {
    use coracle::store::{Logic, LogicError, Reader, Store, Transaction};

    struct Stored(Release);

    fn update(keys: &mut Transaction, change: fn(u32) -> u32) -> Result<u32, LogicError> {
        let total = change(keys.get("total")?.map_or(0, |mut it| it.get_u32()));
        keys.put("total", total.to_be_bytes())?;
        Ok(total)
    }

    impl Logic for Stored {
        fn schema(&self) -> Schema {
            schema(self.0)
        }

        fn migrate(&self, _: u32, keys: &mut Transaction) -> Result<(), LogicError> {
            update(keys, |total| total * 10).map(drop)
        }

        fn apply(
            &self,
            _: Apply<'_>,
            keys: &mut Transaction,
            reply: &mut BytesMut,
        ) -> Result<(), LogicError> {
            update(keys, |total| total + versions::in_effect()).map(|total| reply.put_u32(total))
        }

        fn query(&self, _: &Bytes, _: &Reader, _: &mut BytesMut) -> Result<(), LogicError> {
            Ok(())
        }
    }

    change_releases(false, |config, release| {
        Node::for_app(config, &App::new().fixed("total", Store::with_logic(Stored(release)), 1))
    });
}
