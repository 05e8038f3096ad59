//! Writes the keys of all shards to an RDB file, with a point-in-time copy of each shard.

use std::fs::File;

use bytes::Bytes;
use coracle::backup::BackupError;
use coracle::internals::backup::{Event, Fetcher, Meter, Nodes, Setback, Sink};
use coracle_server::dump::Dump;

use super::{FORMAT, Manifest, checksum_of};
use crate::cluster::Cluster;
use crate::date::unix_ms;
use crate::stdio::Output;
use crate::{CtlError, rdb};

/// Exports all keys to `output`. The timeout of `nodes` applies to each shard.
pub(super) fn write(
    (cluster, nodes): (Cluster, Nodes),
    meter: &Meter,
    output: Output,
) -> Result<Manifest, CtlError> {
    let unwritable = |error| output.failed(error);
    if cluster.shard_count == 0 {
        let message = "this command copies the keys of a Redis server, and this cluster has only \
            created shards";
        return Err(CtlError::Unfit(message.to_owned()));
    }
    let mut manifest = Manifest {
        format: FORMAT,
        cluster: cluster.name,
        cluster_uuid: nodes.cluster_uuid.clone(),
        began_unix_ms: unix_ms(),
        ..Manifest::default()
    };
    let mut writer = rdb::Writer::new(output.file()).map_err(unwritable)?;
    let mut fetcher = Fetcher::new(nodes, meter);
    meter.expect(cluster.shard_count as usize);
    for shard in 0..cluster.shard_count {
        let (start, writer, manifest) = (writer.mark(), &mut writer, &mut manifest);
        let mut export = Export { output: &output, writer, manifest, shard, start, copy: None };
        fetcher.fetch(&[shard], &mut export)?;
        meter.add_shard();
    }
    let checksum = format!("{:016x}", writer.finish().map_err(unwritable)?.1);
    let manifest = Manifest { checksum, users_checksum: checksum_of(&manifest.users), ..manifest };
    output.finish().map(|()| manifest)
}

/// The export of one shard.
struct Export<'a, 'f> {
    output: &'a Output,
    writer: &'a mut rdb::Writer<&'f File>,
    manifest: &'a mut Manifest,
    shard: u32,
    /// The position of the shard's first key.
    start: rdb::Mark,
    /// The snapshot that is being read, its index, and the number of its keys so far.
    copy: Option<(Dump, u64, usize)>,
}

impl Export<'_, '_> {
    fn begin(&mut self, index: u64) -> Result<(), Setback> {
        if self.writer.has_passed(&self.start) {
            if matches!(self.output, Output::Stdout(_)) {
                return Err(refused(format!(
                    "the copy of shard {} broke off; the output is incomplete, so discard it and \
                     repeat the command",
                    self.shard
                )));
            }
            self.writer.rewind(self.start.clone()).map_err(|it| refused(self.output.failed(it)))?;
        }
        self.copy = Some((Dump::begin().map_err(|error| foreign(self.shard, error))?, index, 0));
        Ok(())
    }

    fn add(&mut self, chunk: &Bytes) -> Result<(), Setback> {
        let (dump, _, keys) = self.copy.as_mut().expect("the copy has begun");
        for item in dump.chunk(chunk).map_err(|error| foreign(self.shard, error))? {
            let written = self.writer.key(&item.key, &item.value, item.deadline_ms);
            written.map_err(|error| refused(self.output.failed(error)))?;
            *keys += 1;
        }
        Ok(())
    }

    fn end(&mut self) -> Result<(), Setback> {
        let (dump, index, keys) = self.copy.take().expect("the copy has begun");
        self.manifest.users.extend(dump.end().map_err(|error| foreign(self.shard, error))?);
        self.manifest.keys += keys;
        self.manifest.indices.push(index);
        Ok(())
    }
}

impl Sink for Export<'_, '_> {
    fn accept(&mut self, _: u32, event: Event<'_>) -> Result<(), Setback> {
        match event {
            Event::Begin(head) => self.begin(head.index),
            Event::Chunk(_, data) => self.add(&Bytes::copy_from_slice(data)),
            Event::End => self.end(),
            Event::Unchanged | Event::Deleted => unreachable!("the shard is fixed and not known"),
        }
    }
}

fn refused(reason: impl ToString) -> Setback {
    BackupError::Refused(reason.to_string()).into()
}

/// Checksums are verified before parsing, so a parse error means another kind of state machine.
fn foreign(shard: u32, error: impl std::fmt::Display) -> Setback {
    refused(format!(
        "shard {shard} does not hold the keys of a Coracle server: {error}; other state machines \
         need `coraclectl backup`"
    ))
}
