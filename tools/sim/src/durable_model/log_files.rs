//! Gives the engine access to a modelled log, and fails some calls on demand.

use std::collections::BTreeMap;
use std::io;

use coracle_base::{NodeId, ShardId};
use coracle_shard::feed::HistoryFiles;

use super::log_directory::Directory;
use super::model::{Call, INJECTED, Model, Rot, Shared, disk_full};

/// An offset at which only a read that has searched the table of its segment starts.
const LONG_SEGMENT_BYTES: u64 = 84 << 10;

/// The files of one shard's log on one node.
pub(super) struct LogFiles {
    model: Shared,
    place: (NodeId, ShardId),
}

impl LogFiles {
    pub(super) fn new(model: Shared, place: (NodeId, ShardId)) -> Self {
        Self { model, place }
    }

    fn directory<'a>(&self, model: &'a mut Model) -> &'a mut Directory {
        model.logs.as_mut().expect("only runs with logs open them").directory(self.place)
    }

    /// Records a call, and fails it if it is trapped.
    fn call(&self, model: &mut Model, call: Call) -> io::Result<()> {
        const EIO: i32 = 5;
        model.call(self.place, call).map_err(|error| {
            model.note(self.place, "durable.log.error");
            match error.is_damage() {
                true if model.rng.bool() => io::Error::from_raw_os_error(EIO),
                true => io::Error::new(io::ErrorKind::UnexpectedEof, INJECTED),
                false if error.is_disk_full() => disk_full(),
                false => io::Error::other(INJECTED),
            }
        })
    }
}

impl HistoryFiles for LogFiles {
    fn list(&self) -> io::Result<BTreeMap<u64, u64>> {
        let model = &mut *self.model.lock();
        self.call(model, Call::LogList)?;
        Ok(self.directory(model).sizes())
    }

    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let model = &mut *self.model.lock();
        let result = self.call(model, Call::LogWrite);
        let written = if result.is_ok() { bytes.len() } else { model.rng.usize(..=bytes.len()) };
        self.directory(model).write(file, offset, &bytes[..written]);
        result
    }

    fn sync(&self, file: u64) -> io::Result<()> {
        let model = &mut *self.model.lock();
        self.call(model, Call::LogSync).inspect_err(|_| self.directory(model).fail_sync(file))?;
        self.directory(model).sync(file);
        Ok(())
    }

    fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let model = &mut *self.model.lock();
        self.call(model, Call::LogRead)?;
        if offset >= LONG_SEGMENT_BYTES {
            model.note(self.place, "durable.log.long_segment_read");
        }
        self.directory(model).read(file, offset, buffer)
    }

    fn read_uncached(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read(file, offset, buffer)?;
        let model = &mut *self.model.lock();
        if matches!(model.rot, Some((place, Rot::Feed(_))) if place == self.place) {
            model.note(self.place, "scrub.feed_rot");
            buffer[buffer.len() / 2] ^= 1;
        }
        Ok(())
    }

    fn remove(&self, file: u64) -> io::Result<()> {
        let model = &mut *self.model.lock();
        self.call(model, Call::LogRemove)?;
        model.note(self.place, "durable.log.segment_removed");
        self.directory(model).remove(file);
        Ok(())
    }
}
