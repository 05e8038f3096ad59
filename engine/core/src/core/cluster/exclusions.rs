//! [`Exclusions`]: the shards that an operator has taken out of the [barrier](super::barrier).
//!
//! Each is stored as an empty file in the core's directory, `excluded-SHARD-VERSION`. It is not in the
//! shard's log, because a shard that cannot commit anything may have to be excluded.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;

use coracle_base::{Permits, ShardId};
use coracle_wal::{Disk, OpenMode};
use futures_util::future::LocalBoxFuture;

use crate::error::AdminError;

type File = (ShardId, u32);

pub(crate) struct Exclusions<D> {
    disk: D,
    files: RefCell<BTreeSet<File>>,
    writer: Permits<1>,
}

impl<D: Disk> Exclusions<D> {
    /// Reads the exclusions from the `names` of the files in `disk`.
    pub(crate) fn open(disk: D, names: &[String]) -> Rc<Self> {
        let files = RefCell::new(names.iter().filter_map(|name| parse(name)).collect());
        Rc::new(Self { disk, files, writer: Permits::default() })
    }

    /// Returns true if `shard` is excluded for this version, or for any if the version is unknown.
    pub(crate) fn contains(&self, shard: ShardId, version: Option<u32>) -> bool {
        let range = (shard, version.unwrap_or(0))..=(shard, version.unwrap_or(u32::MAX));
        self.files.borrow().range(range).next().is_some()
    }

    /// Replaces the exclusions of `shards`, and drops those of the shards that do not exist.
    pub(crate) fn set(
        self: &Rc<Self>,
        shards: Vec<ShardId>,
        version: Option<u32>,
        exists: impl Fn(ShardId) -> bool,
    ) -> LocalBoxFuture<'static, Result<(), AdminError>> {
        let (shards, mut wanted) = (BTreeSet::from_iter(shards), self.files.borrow().clone());
        wanted.retain(|(shard, _)| !shards.contains(shard));
        wanted.extend(shards.into_iter().filter_map(|shard| Some((shard, version?))));
        wanted.retain(|(shard, _)| exists(*shard));
        let (this, permit) = (self.clone(), self.writer.try_take());
        Box::pin(async move {
            let _permit =
                permit.ok_or(AdminError::Overloaded("other exclusions are being stored"))?;
            this.write(&wanted).await.map_err(|error| {
                AdminError::Invalid(format!("cannot store the exclusions: {error}; check the disk"))
            })
        })
    }

    async fn write(&self, wanted: &BTreeSet<File>) -> io::Result<()> {
        let before = self.files.borrow().clone();
        for file in wanted - &before {
            self.disk.open(&name(file), OpenMode::CreateNew).await?;
            self.files.borrow_mut().insert(file);
        }
        for file in &before - wanted {
            self.disk.remove(&name(file)).await?;
            self.files.borrow_mut().remove(&file);
        }
        self.disk.sync_dir().await
    }
}

fn name((shard, version): File) -> String {
    format!("excluded-{}-{version}", shard.0)
}

fn parse(text: &str) -> Option<File> {
    let (shard, version) = text.strip_prefix("excluded-")?.split_once('-')?;
    let file = (ShardId(shard.parse().ok()?), version.parse().ok()?);
    (name(file) == text).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_are_stable() {
        assert_eq!(parse("excluded-17-2"), Some((ShardId(17), 2)));
        assert_eq!(["excluded-17", "excluded-17-2-3", "excluded-017-2"].map(parse), [None; 3]);
    }
}
