//! Writes the keys of all shards to an RDB file, with a point-in-time copy of each shard.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::time::Duration;

use coracle::admin::protocol::{Answer, FailureKind, Request};
use coracle::server::dump::Dump;
use coracle::{NodeId, ShardId};
use indicatif::ProgressBar;

use super::{FORMAT, Manifest, checksum_of};
use crate::client::{AdminClient, CallError, unexpected};
use crate::cluster::Cluster;
use crate::date::unix_ms;
use crate::session::Session;
use crate::stdio::Output;
use crate::{CtlError, rdb};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A transient or permanent failure to fetch a shard.
enum Setback {
    Passing(String),
    Final(CtlError),
}

impl From<CallError> for Setback {
    fn from(error: CallError) -> Self {
        match error.kind() {
            FailureKind::Refused | FailureKind::Invalid => {
                Self::Final(CtlError::Refused(error.to_string()))
            }
            _ => Self::Passing(error.to_string()),
        }
    }
}

struct Export<'a> {
    output: &'a Output,
    writer: rdb::Writer<&'a File>,
    manifest: Manifest,
    connections: BTreeMap<NodeId, AdminClient>,
}

/// Exports all keys to `output`. The session's timeout applies to each shard.
pub(super) fn write(session: &mut Session, output: Output) -> Result<Manifest, CtlError> {
    let unwritable = |error| output.failed(error);
    let mut cluster = session.look_once()?;
    if cluster.shard_count == 0 {
        let message = "this command copies the keys of a Redis server, and this cluster has only \
            created shards";
        return Err(CtlError::Unfit(message.to_owned()));
    }
    let manifest = Manifest {
        format: FORMAT,
        cluster: cluster.name.clone(),
        cluster_uuid: uuid_of(&cluster),
        began_unix_ms: unix_ms(),
        ..Manifest::default()
    };
    let mut export = Export {
        output: &output,
        writer: rdb::Writer::new(output.file()).map_err(unwritable)?,
        manifest,
        connections: BTreeMap::new(),
    };
    for shard in
        ProgressBar::new(cluster.shard_count.into()).wrap_iter(0..cluster.shard_count).map(ShardId)
    {
        session.renew();
        let mark = export.writer.mark();
        while let Err(setback) =
            leader_of(&cluster, shard).and_then(|leader| export.fetch(session, leader, shard))
        {
            match setback {
                Setback::Final(error) => return Err(error),
                Setback::Passing(reason) if session.left().is_zero() => {
                    return Err(CtlError::Unfit(format!(
                        "shard {shard} could not be copied within --timeout-s: {reason}"
                    )));
                }
                Setback::Passing(reason)
                    if matches!(output, Output::Stdout(_)) && export.writer.has_passed(&mark) =>
                {
                    return Err(CtlError::Unfit(format!(
                        "the copy of shard {shard} broke off: {reason}; the output is incomplete, \
                         so discard it and repeat the command"
                    )));
                }
                Setback::Passing(_) => session.pause(RETRY_PAUSE),
            }
            export.connections.clear();
            if export.writer.has_passed(&mark) {
                export.writer.rewind(mark.clone()).map_err(unwritable)?;
            }
            match session.look() {
                Err(CtlError::TimedOut { .. }) => {} // the last attempt tells what is wrong with the shard
                looked => cluster = looked?,
            }
        }
    }
    let Export { writer, manifest, .. } = { export };
    let checksum = format!("{:016x}", writer.finish().map_err(unwritable)?.1);
    let manifest = Manifest { checksum, users_checksum: checksum_of(&manifest.users), ..manifest };
    output.finish().map(|()| manifest)
}

fn uuid_of(cluster: &Cluster) -> Option<String> {
    cluster.nodes.values().find_map(|node| node.heard.as_ref().ok()?.status.cluster_uuid.clone())
}

fn leader_of(cluster: &Cluster, shard: ShardId) -> Result<NodeId, Setback> {
    let shard = cluster.shards.get(&shard);
    shard.and_then(|shard| shard.leader).ok_or_else(|| {
        let silence =
            shard.and_then(|shard| cluster.nodes.get(&shard.hearsay?)?.heard.as_ref().err());
        Setback::Passing(silence.map_or("it has no leader".to_owned(), |reason| {
            format!("its leader does not respond: {reason}")
        }))
    })
}

impl Export<'_> {
    fn fetch(&mut self, session: &Session, leader: NodeId, shard: ShardId) -> Result<(), Setback> {
        let client = match self.connections.entry(leader) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => place.insert(session.connect(leader)?),
        };
        let Answer::Copy { index, chunks } =
            client.call(Request::Copy { shard: shard.0 }, session.timeout())?
        else {
            return Err(unexpected(&format!("node {leader}")).into());
        };
        // Checksums are verified before parsing, so a parse error means that the snapshot is from
        // another kind of state machine, not that it is corrupt.
        let foreign = |error| {
            Setback::Final(CtlError::Unfit(format!(
                "shard {shard} does not hold the keys of a Coracle server: {error}"
            )))
        };
        let (mut dump, mut keys) = (Dump::begin().map_err(foreign)?, 0);
        for (bytes, checksum) in chunks {
            for item in dump.chunk(&client.chunk(bytes, checksum)?).map_err(foreign)? {
                let written = self.writer.key(&item.key, &item.value, item.deadline_ms);
                written.map_err(|error| Setback::Final(self.output.failed(error)))?;
                keys += 1;
            }
        }
        self.manifest.users.extend(dump.end().map_err(foreign)?);
        self.manifest.keys += keys;
        self.manifest.indices.push(index);
        Ok(())
    }
}
