//! [`Differences`]: the shards whose replicas are known to differ.
//!
//! Each odd node is stored as an empty file in the core's directory, `differs-SHARD-INDEX-NODE`.
//! Such a file cannot be torn, and earlier releases ignore it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use coracle_base::env::Env;
use coracle_base::{LogIndex, NodeId, ShardId};
use coracle_wal::{Disk, OpenMode};

/// Where a difference was found, and the odd nodes in ascending order.
pub(super) type Difference = (LogIndex, Vec<NodeId>);

type File = (ShardId, LogIndex, NodeId);

pub(crate) struct Differences {
    known: BTreeMap<ShardId, Difference>,
    /// The stored shards whose replicas have not been seen since the start. They may start late.
    awaited: BTreeSet<ShardId>,
    /// Replaces the files of a shard in the background.
    store: Box<dyn Fn(ShardId, Option<Difference>)>,
}

impl Differences {
    /// Reads the differences from the `names` of the files in `disk`.
    pub(crate) fn open<E: Env>(env: E, disk: E::Disk, names: &[String]) -> Self {
        let files: BTreeSet<_> = names.iter().filter_map(|name| parse(name)).collect();
        let mut known = BTreeMap::<_, Difference>::new();
        for &(shard, index, node) in &files {
            // A crash may leave the files of an earlier report.
            match known.get_mut(&shard) {
                Some((at, odd)) if *at == index => odd.push(node),
                _ => drop(known.insert(shard, (index, vec![node]))),
            }
        }
        let writer =
            Rc::new(Writer { disk, files: Cell::new(Some(files)), changes: Cell::default() });
        let store = Box::new(move |shard, difference| {
            let mut changes = writer.changes.take();
            changes.insert(shard, difference);
            writer.changes.set(changes);
            if let Some(files) = writer.files.take() {
                env.spawn(writer.clone().run(files));
            }
        });
        Self { awaited: known.keys().copied().collect(), known, store }
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<&Difference> {
        self.known.get(&shard)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&ShardId, &Difference)> {
        self.known.iter().filter(|(shard, _)| !self.awaited.contains(shard))
    }

    pub(super) fn set(&mut self, shard: ShardId, difference: Option<Difference>) {
        let old = match difference.clone() {
            Some(new) => self.known.insert(shard, new),
            None => self.known.remove(&shard),
        };
        if old != difference {
            (self.store)(shard, difference);
        }
    }

    /// Forgets the shards that have left this node.
    pub(super) fn prune(&mut self, is_here: impl Fn(ShardId) -> bool) {
        self.awaited.retain(|shard| !is_here(*shard));
        let gone: Vec<_> = self.iter().map(|it| *it.0).filter(|it| !is_here(*it)).collect();
        gone.into_iter().for_each(|shard| self.set(shard, None));
    }
}

struct Writer<D> {
    disk: D,
    /// The files that exist, or `None` while a task changes them.
    files: Cell<Option<BTreeSet<File>>>,
    changes: Cell<BTreeMap<ShardId, Option<Difference>>>,
}

impl<D: Disk> Writer<D> {
    async fn run(self: Rc<Self>, mut files: BTreeSet<File>) {
        loop {
            let changes = self.changes.take();
            if changes.is_empty() {
                return self.files.set(Some(files));
            }
            let mut wanted = files.clone();
            wanted.retain(|(shard, ..)| !changes.contains_key(shard));
            for (shard, difference) in changes {
                let (index, odd) = difference.unwrap_or_default();
                wanted.extend(odd.into_iter().map(|node| (shard, index, node)));
            }
            if let Err(error) = self.write(&mut files, &wanted).await {
                coracle_wal::log_warn!(%error, "cannot store which replicas differ; run `coraclectl \
                    verify` after the next restart");
            }
        }
    }

    async fn write(&self, files: &mut BTreeSet<File>, wanted: &BTreeSet<File>) -> io::Result<()> {
        for file in wanted - files {
            self.disk.open(&name(file), OpenMode::CreateNew).await?;
            files.insert(file);
        }
        self.disk.sync_dir().await?;
        for file in &*files - wanted {
            self.disk.remove(&name(file)).await?;
            files.remove(&file);
        }
        self.disk.sync_dir().await
    }
}

fn name((shard, index, node): File) -> String {
    format!("differs-{}-{}-{}", shard.0, index.0, node.0)
}

fn parse(text: &str) -> Option<File> {
    let mut numbers = text.strip_prefix("differs-")?.split('-').map(|it| it.parse::<u64>().ok());
    let shard = ShardId(numbers.next()??.try_into().ok()?);
    let file = (shard, LogIndex(numbers.next()??), NodeId(numbers.next()??));
    (name(file) == text).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_are_stable() {
        assert_eq!(parse("differs-1-20-3"), Some((ShardId(1), LogIndex(20), NodeId(3))));
        assert_eq!(["differs-1-20", "differs-1-20-3-4", "differs-01-2-3"].map(parse), [None; 3]);
    }
}
