//! Restores one shard into a running cluster.
//!
//! ```text
//! verify -> reserve the name -> send the state to each founder -> wait for a commit -> activate
//! ```
//!
//! Clients cannot see the shard before the last step. No founder gets the state twice, because it
//! could have voted in between. After any failure, the next attempt has a new id and a new ticket.

use std::time::Instant;

use coracle_base::{HistoryId, ShardId, new_history};
use coracle_shard::limits::SNAPSHOT_CHUNK_BYTES_MAX;

use super::connection::{Connection, Nodes, Setback};
use super::fetch::Fetcher;
use super::format::{Created, Head, State};
use super::limits::RETRY_PAUSE;
use super::progress::Meter;
use super::protocol::{Reply, Request};
use super::repository::Repository;
use super::take::unix_ms;
use super::{BackupError, Backups};

/// Creates the shard `new_name`, with the state that the shard `name` has in a backup.
pub fn restore_shard(
    nodes: Nodes,
    backups: &Backups,
    (name, new_name): (&str, &str),
    meter: &Meter,
) -> Result<ShardId, BackupError> {
    let (repository, backup) = backups.open()?;
    backups.check_complete(&backup.manifest, |it| it.name.as_deref() == Some(name))?;
    let mut named = backup.shards.iter().filter_map(|it| Some((it, it.created.as_ref()?)));
    let (state, created) = named.find(|(_, created)| created.name == name).ok_or_else(|| {
        let number = backup.manifest.number;
        BackupError::Refused(format!(
            "backup {number} has no created shard {name:?}; try an earlier one"
        ))
    })?;
    let shard = Created { name: new_name.to_owned(), ..created.clone() };
    shard.check().map_err(BackupError::Refused)?;
    repository.verify(std::slice::from_ref(state), &Meter::new(&Backups::new("")))?;

    let mut fetcher = Fetcher::new(nodes, meter);
    let (contact, target) = fetcher.describe()?;
    if backup.manifest.cluster.protocol > target.cluster.protocol {
        let advice =
            "the backup is from a newer release than some nodes run: finish the upgrade first";
        return Err(BackupError::Refused(advice.to_owned()));
    }
    let kind = backup.manifest.cluster.kinds.of_kind(&shard.kind);
    if let Some((old, new)) = kind.conflict(&target.cluster.kinds) {
        return Err(BackupError::Refused(format!(
            "the backup needs an application with {old}, not {new}"
        )));
    }
    let mut restore = Restore { nodes: fetcher.nodes, meter, ticket: fastrand::u64(..) };
    let reserve = Request::Reserve { shard, ticket: restore.ticket };
    let (id, founders) = loop {
        match restore.call(contact, &reserve)? {
            // A copy must not have the id of its original, even in another cluster.
            Reply::Reserved { shard, .. } if shard == state.head.shard => {
                restore.order(contact, &Request::Abandon(shard))?;
            }
            Reply::Reserved { shard, nodes } if !nodes.is_empty() => break (shard, nodes),
            other => return Err(failed(contact, other.into_setback())),
        }
    };
    meter.expect(1);
    let founded = restore.found(id, &founders, (&repository, state));
    if let Err(error) = founded.and_then(|()| restore.order(contact, &Request::Activate(id))) {
        // This frees its memory and disk, unless it is active after all.
        drop(restore.call(contact, &Request::Abandon(id))); // or else the next attempt does
        return Err(error);
    }
    meter.add_shard();
    Ok(ShardId(id))
}

struct Restore<'a> {
    nodes: Nodes,
    meter: &'a Meter,
    ticket: u64,
}

impl Restore<'_> {
    fn connect(&mut self, node: u64) -> Result<Connection, BackupError> {
        Ok(self.nodes.connect(node).map_err(|setback| failed(node, setback))?.0)
    }

    fn call(&mut self, node: u64, request: &Request) -> Result<Reply, BackupError> {
        self.connect(node)?.call(request).map_err(|error| failed(node, error))
    }

    fn order(&mut self, contact: u64, request: &Request) -> Result<(), BackupError> {
        match self.call(contact, request)? {
            Reply::Done => Ok(()),
            other => Err(failed(contact, other.into_setback())),
        }
    }

    /// Starts the replicas of the reserved shard `id`, and waits until they have committed an entry.
    fn found(
        &mut self,
        id: u32,
        founders: &[u64],
        (repository, state): (&Repository, &State),
    ) -> Result<(), BackupError> {
        let head = Head { shard: id, ..state.head.clone() };
        let HistoryId(history) = new_history(unix_ms(), fastrand::u64(..));
        let import =
            Request::Import { head, ticket: self.ticket, history, origin: state.head.shard };
        let (mut all, deadline) = (Vec::new(), Instant::now() + self.nodes.timeout);
        for &node in founders {
            let mut connection = self.connect(node)?;
            while !is_done((node, &mut connection), &import, Some(deadline))? {
                self.meter.pause(RETRY_PAUSE)?;
            }
            all.push((node, connection));
        }
        let mut buffer = vec![0; SNAPSHOT_CHUNK_BYTES_MAX];
        for chunk in &state.chunks {
            repository.read_chunk(chunk, &mut buffer)?;
            for (node, connection) in &mut all {
                let sent = connection.send(&Request::Chunk, &buffer[..chunk.len()]);
                sent.map_err(|error| failed(*node, error))?;
            }
            self.meter.add_bytes(chunk.len())?;
        }
        for (node, connection) in &mut all {
            is_done((*node, connection), &Request::Chunk, None)?;
        }
        self.await_commit(id, all)
    }

    /// The timeout applies once no founder is loading the state, which may take any time.
    fn await_commit(
        &self,
        id: u32,
        mut founders: Vec<(u64, Connection)>,
    ) -> Result<(), BackupError> {
        let mut since = Instant::now();
        while since.elapsed() < self.nodes.timeout {
            for (node, connection) in &mut founders {
                match connection.call(&Request::Inspect(id)).map_err(|it| failed(*node, it))? {
                    Reply::Done => return Ok(()),
                    Reply::Waiting => since = Instant::now(),
                    Reply::NotYet(_) => {}
                    other => return Err(failed(*node, other.into_setback())),
                }
            }
            self.meter.pause(RETRY_PAUSE)?;
        }
        Err(BackupError::Unavailable("the restored shard elected no leader".to_owned()))
    }
}

/// Sends a request. Returns false if it had no effect, and there is time left to repeat it.
fn is_done(
    (node, connection): (u64, &mut Connection),
    request: &Request,
    repeat_until: Option<Instant>,
) -> Result<bool, BackupError> {
    match connection.call(request).map_err(|error| failed(node, error))? {
        Reply::Done => Ok(true),
        Reply::NotYet(_) if Some(Instant::now()) < repeat_until => Ok(false),
        other => Err(failed(node, other.into_setback())),
    }
}

fn failed(node: u64, setback: impl Into<Setback>) -> BackupError {
    setback.into().reason(node).map_or_else(|error| error, BackupError::Unavailable)
}
