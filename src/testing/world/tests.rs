//! Tests that need faults of a node's disk.
#![allow(clippy::unwrap_used)]

use std::io::ErrorKind;

use coracle_wal::mem::{Fate, Operation};
use serde::{Deserialize, Serialize};

use super::*;
use crate::testing::MemoryCluster;
use crate::{Kind, Machine, Tables};

#[derive(Default, Serialize, Deserialize)]
struct Blob(String);

impl Machine for Blob {
    type Command = String;
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, _: &mut crate::Context<Self>, text: String) -> Result<(), String> {
        self.0 = text;
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn a_deletion_frees_a_disk_that_refuses_the_writes_of_the_log() {
    let cluster = MemoryCluster::for_app(&App::new().kind("blob", Kind::of::<Blob>())).unwrap();
    let blob = cluster.client().create::<Blob>("blob", "blob").wait().unwrap();
    blob.write(&"x".repeat(100_000)).wait().unwrap();
    cluster.snapshot(blob.id()).unwrap();
    let (id, removed) = (blob.id(), Arc::<AtomicU64>::default());
    let count = removed.clone();
    let fill = move |world: &mut World| {
        let leads = |world: &mut World, node| {
            let all = world.statuses(node).unwrap();
            all.iter()
                .any(|it| [id, ShardId::CATALOG].contains(&it.shard) && it.leader == Some(node))
        };
        let node = world.ids().into_iter().find(|node| !leads(world, *node)).unwrap();
        // A full file system that copies on write refuses even overwrites, until a file is removed.
        world.node(node)?.disk.on_operation(move |operation| match operation {
            Operation::WriteDurable if count.load(Ordering::Relaxed) == 0 => {
                Fate::Fail(ErrorKind::StorageFull)
            }
            Operation::Remove => {
                count.fetch_add(1, Ordering::Relaxed);
                Fate::Succeed
            }
            _ => Fate::Succeed,
        });
        Ok(())
    };
    cluster.thread.call(fill).unwrap();
    assert_eq!(cluster.client().delete_shard("blob").wait(), Ok(true));
    let wait = |world: &mut World| {
        world.skip(100 * ELECTION_TIMEOUT);
        Ok(())
    };
    cluster.thread.call(wait).unwrap();
    assert!(removed.load(Ordering::Relaxed) > 0);
}
