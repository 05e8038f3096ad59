//! `created-layers` in a data directory, which records the layers that each replica of a created
//! shard was last started with.
//!
//! Each record (`record_file.rs`) is an encoded [`LayerMap`], and overrides the earlier ones. A shard
//! that the file lacks is checked against its data instead. The file is replaced when it has doubled
//! in size, and after a failed write. All functions here block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use coracle_base::ShardId;
use coracle_engine::limits::CREATED_SHARDS_MAX;
use coracle_shard::machine::layers::{Layer, LayerMap};

use super::unless_full;
use crate::limits::CREATED_LAYERS_GROWTH_BYTES_MIN;
use crate::node::data_dir::record_file::{self, End};
use crate::node::data_dir::{DataDirError, io_error};

pub(crate) const FILE: &str = "created-layers";
const MAGIC: &[u8] = b"CRCLLYRS";

/// The layers of some shards, outermost first.
pub(crate) type Stacks = BTreeMap<ShardId, Vec<Layer>>;

/// Reads the record in `dir`. It is empty if there is no file.
pub(crate) fn read(dir: &Path) -> Result<LayerMap, DataDirError> {
    let (stacks, end) = load(dir).map_err(io_error(dir, "read its kinds"))?;
    match end {
        End::Whole => {}
        End::Damaged => coracle_wal::log_warn!(
            "the end of {} is torn or damaged; the shards that it lacks are checked against their \
             data",
            dir.join(FILE).display()
        ),
        End::Newer(found) => return Err(DataDirError::Newer { path: dir.to_owned(), found }),
    }
    Ok(LayerMap::from_iter(stacks))
}

fn load(dir: &Path) -> io::Result<(Stacks, End)> {
    let mut stacks = Stacks::new();
    let end = record_file::read(&dir.join(FILE), MAGIC, |body| {
        let map = LayerMap::decode(body)?;
        stacks.extend(map.iter().take(CREATED_SHARDS_MAX).map(|(id, it)| (id, it.to_vec())));
        Some(())
    })?;
    Ok((stacks, end))
}

/// Adds to the record.
#[derive(Default)]
pub(crate) struct Recorder {
    /// The open file and the bytes that it may still gain, if this process has written all of it.
    file: Option<(File, usize)>,
}

impl Recorder {
    /// Records `stacks` in `dir`, durably, unless the disk is full.
    pub(crate) fn store(
        &mut self,
        dir: &Path,
        stacks: Stacks,
        is_deleted: impl Fn(ShardId) -> bool,
    ) -> Result<(), DataDirError> {
        unless_full(dir, self.write(dir, stacks, is_deleted))
    }

    fn write(
        &mut self,
        dir: &Path,
        stacks: Stacks,
        is_deleted: impl Fn(ShardId) -> bool,
    ) -> io::Result<()> {
        self.file = Some(match self.file.take() {
            Some((mut file, room @ 1..)) => {
                let body = LayerMap::from_iter(stacks).encode();
                record_file::append(&mut file, &body)?;
                (file, room.saturating_sub(body.len()))
            }
            _ => {
                let (mut all, _) = load(dir)?;
                all.extend(stacks);
                all.retain(|shard, _| !is_deleted(*shard));
                let body = LayerMap::from_iter(all).encode();
                let file = record_file::replace(&dir.join(FILE), MAGIC, &body)?;
                (file, body.len().max(CREATED_LAYERS_GROWTH_BYTES_MIN))
            }
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    fn stacks(shards: impl IntoIterator<Item = u32>, layer: Layer) -> Stacks {
        shards.into_iter().map(|id| (ShardId(id), vec![layer])).collect()
    }

    #[test]
    fn the_format_is_stable_and_a_torn_end_hides_no_later_record() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, mut recorder) = (dir.path(), Recorder::default());
        let golden = b"CRCLLYRS\x01\0\0\0\xfe\xff\xff\xff\
            \x0d\0\0\0\xc8\x9a\xb6\x6d\x07\0\0\0\x08\0\0\0\x01\0\0\0\x03";
        fs::write(dir.join(FILE), [&golden[..], b"torn"].concat()).unwrap();
        recorder.store(dir, stacks([8], Layer::Timers), |_| false).unwrap();
        assert_eq!(fs::read(dir.join(FILE)).unwrap(), golden);
        recorder.store(dir, stacks([8, 9], Layer::Sessions), |_| false).unwrap();
        let expected = [(7..=7, vec![Layer::Timers]), (8..=9, vec![Layer::Sessions])];
        assert_eq!(read(dir).unwrap().runs(), expected);
    }

    #[test]
    fn the_file_does_not_grow_with_deleted_shards() {
        let (dir, mut recorder) = (tempfile::tempdir().unwrap(), Recorder::default());
        for first in (0..20).map(|round| round * 2000) {
            let created = stacks((first..first + 2000).step_by(2), Layer::Timers);
            recorder.store(dir.path(), created, |shard| (1..first).contains(&shard.0)).unwrap();
        }
        let bytes = fs::read(dir.path().join(FILE)).unwrap().len();
        assert!(bytes < 2 * CREATED_LAYERS_GROWTH_BYTES_MIN, "{bytes}");
        assert!(read(dir.path()).unwrap().get(ShardId(0)).is_some());
    }
}
