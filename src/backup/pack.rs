//! [`Packer`]: writes the chunks and states of many shards into a series of packs.

use std::io::{BufWriter, Write as _};
use std::time::Instant;

use tempfile::NamedTempFile;

use super::BackupError;
use super::files::publish;
use super::format::{Chunk, Index, PackId, Piece, State, VERSION, seal};
use super::limits::{PACK_AGE, PACK_BYTES};
use super::repository::{Place, Repository};

/// One thread's writer of packs. After an error, its open pack is gone.
pub(super) struct Packer<'a> {
    repository: &'a Repository,
    cluster_uuid: &'a str,
    next: PackId,
    open: Option<Open>,
}

/// Consecutive bytes of a chunk, and the place at which a pack already has them.
#[derive(Clone, Copy)]
pub(super) struct Part<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) stored: Option<(PackId, u32)>,
}

impl<'a> Part<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, stored: None }
    }
}

struct Open {
    file: BufWriter<NamedTempFile>,
    index: Index,
    bytes: u64,
    began: Instant,
}

impl<'a> Packer<'a> {
    pub(super) fn new(repository: &'a Repository, cluster_uuid: &'a str, first: PackId) -> Self {
        Self { repository, cluster_uuid, next: first, open: None }
    }

    /// Completes `chunk` with `parts`, and stores those that are new.
    pub(super) fn add_parts(
        &mut self,
        shard: u32,
        chunk: &mut Chunk,
        parts: &[Part<'_>],
    ) -> Result<(), BackupError> {
        let mut open = self.take()?;
        let (pack, path) = (open.index.id, self.repository.pack_path(open.index.id));
        for &Part { bytes, stored } in parts {
            let (pack, at) = stored.unwrap_or((pack, open.bytes as u32));
            if stored.is_none() {
                open.file.write_all(bytes).map_err(BackupError::io(&path))?;
                open.bytes += bytes.len() as u64;
            }
            chunk.1.push(Piece { pack, at, len: bytes.len() as u32, crc: crc32fast::hash(bytes) });
        }
        open.index.loose.entry(shard).or_default().push(chunk.clone());
        self.open = Some(open);
        Ok(())
    }

    pub(super) fn add_state(&mut self, state: State) -> Result<Place, BackupError> {
        let open = self.take()?;
        let Open { index, .. } = self.open.insert(open);
        index.loose.remove(&state.head.shard);
        index.states.push(state);
        Ok((index.id, index.states.len() - 1))
    }

    /// Takes the open pack if it has room, and otherwise begins the next.
    fn take(&mut self) -> Result<Open, BackupError> {
        let has_room = |it: &mut Open| it.bytes < PACK_BYTES && it.began.elapsed() < PACK_AGE;
        if let Some(open) = self.open.take_if(has_room) {
            return Ok(open);
        }
        self.finish()?;
        let (id, cluster_uuid) = (self.next, self.cluster_uuid.to_owned());
        self.next.1 = id.1.wrapping_add(1);
        let index = Index { id, cluster_uuid, states: Vec::new(), loose: Default::default() };
        let file = BufWriter::new(self.repository.begin_file()?);
        Ok(Open { file, index, bytes: 0, began: Instant::now() })
    }

    /// Publishes the open pack, if there is one.
    pub(super) fn finish(&mut self) -> Result<(), BackupError> {
        let Some(Open { mut file, index, .. }) = self.open.take() else { return Ok(()) };
        let path = self.repository.pack_path(index.id);
        let written = file.write_all(&seal(&index, VERSION)).and_then(|()| Ok(file.into_inner()?));
        written.and_then(|file| publish(file, &path)).map_err(BackupError::io(&path))
    }
}
