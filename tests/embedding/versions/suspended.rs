//! Tests of the disk space that a suspended replica takes.

use coracle::bytes::{BufMut, Bytes, BytesMut};
use coracle::durable::Durable;
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::status::ReplicaState;
use coracle::versions::Schema;
use coracle::{App, Apply, Config, Kind, Node, ShardId, StateMachine};
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, open, quick_elections, until};

const BROKEN: ShardId = ShardId(0);
const COMMAND_BYTES: usize = 1 << 20;
const DISK_MIB: u64 = 160;

/// Counts its commands. The old program reads neither long ones nor a state that has had any.
struct Count {
    is_old: bool,
    count: u64,
    buffer: SnapshotBuffer,
}

impl StateMachine for Count {
    fn schema(&self) -> Schema {
        let is_old = self.is_old;
        Schema::new(1)
            .check(move |it| if is_old && it.len() > 1 { Err("long".into()) } else { Ok(1) })
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.count += u64::from(entry.payload.len() > 1);
        reply.put_u64(self.count);
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.buffer.stream(self.count.to_be_bytes().into())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let Some(bytes) = self.buffer.take(part)? else { return Ok(()) };
        self.count = u64::from_be_bytes(bytes.try_into().unwrap());
        let is_readable = !self.is_old || self.count == 0;
        is_readable.then_some(()).ok_or(SnapshotError::Damaged("too new".into()))
    }
}

fn fill_up_and_recover(kind: fn(bool) -> Kind) {
    let small_disk = |it: &mut Config| (it.segment_mib, it.log_disk_mib) = (16, DISK_MIB);
    let mut cluster = Cluster::new(3, 2).with(quick_elections).with(small_disk);
    let node = |mut config: Config, is_old: bool| {
        config.priority = -i8::from(is_old);
        Node::for_app(config, &App::new().fixed("count", kind(is_old), 2))
    };
    (0..3).for_each(|at| cluster.start(at, |config| node(config, at == 2)));
    let client = cluster.client();
    let [broken, healthy] = [BROKEN, ShardId(1)].map(|id| open::<Bytes>(&client, id));
    let write = || until("a write", || broken.write(vec![0; COMMAND_BYTES]).wait().ok());
    let has_only_its_share = || {
        let metrics = block_on(cluster.node(2).metrics()).remove(0);
        let group = metrics.replica_groups.iter().find(|it| it.shards == [BROKEN])?;
        (group.state == ReplicaState::Suspended && group.is_full && !metrics.disk_is_full)
            .then_some(())
    };
    // The writes wait for that node. If it fell behind the leader's log, it would never get its share.
    let uses_up_its_share = || {
        write();
        has_only_its_share()
    };
    until("the replica to use up its share", uses_up_its_share);
    (0..DISK_MIB).for_each(|_| drop(write()));
    // After a stall, the leader may have replaced its log with a snapshot, so the writes go on.
    until("the rest of its disk to be free", uses_up_its_share);

    // The suspended replica is needed now, and replaces its log with a snapshot.
    until("a snapshot", || cluster.node(1).snapshot(BROKEN).wait().ok());
    cluster.stop(0);
    until("a write to the other shard", || healthy.write("x").wait().ok());
    let count = write();
    cluster.stop(2);
    cluster.stop(1);
    [0, 2].into_iter().for_each(|at| cluster.start(at, |config| node(config, false)));
    assert_eq!(until("the count", || broken.write("x").wait().ok()), count);
}

fn count(is_old: bool) -> Count {
    Count { is_old, count: 0, buffer: SnapshotBuffer::default() }
}

#[test]
fn a_replica_in_memory_takes_its_share_of_the_disk_and_catches_up_once_it_is_fixed() {
    fill_up_and_recover(|is_old| Kind::bytes(move |_| count(is_old)));
}

#[test]
fn a_replica_on_disk_takes_its_share_of_the_disk_and_catches_up_once_it_is_fixed() {
    fill_up_and_recover(|is_old| Durable::in_memory(move |_| count(is_old)).into());
}
