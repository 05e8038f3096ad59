//! The methods of [`Client`] for backups.

use std::thread;

use coracle_base::ShardId;
use coracle_engine::call::pending;
use coracle_engine::core::Pending;
use coracle_io::wait::wait;
use futures_channel::oneshot;
use futures_util::future::{Either, select};

use super::connection::{Nodes, Port};
use super::limits::CLIENT_TIMEOUT_MIN;
use super::progress::Meter;
use super::{BackupError, BackupInfo, Backups, one_shard, take};
use crate::client::{Client, Contacts};

impl Client {
    /// Adds a [backup](crate::backup) of the cluster to a directory of this machine. Pass its path, or
    /// [`Backups`] with options. Dropping the result stops the backup, and the next call resumes it.
    ///
    /// # Errors
    /// [`BackupError`]. It waits a minute for a shard without a leader, or for the client's
    /// [timeout](crate::ClientBuilder::timeout) if that is longer. It then finishes the backup without
    /// that shard, and reports [`BackupError::Incomplete`].
    pub fn backup(&self, backups: impl Into<Backups>) -> Pending<BackupInfo, BackupError> {
        self.run_with_backups(backups.into(), take::take)
    }

    /// Creates the shard `new_name` with the state that the shard `name` has in a backup, and resolves
    /// to its id. The names may be equal if the shard was deleted. Dropping the result stops the
    /// restore.
    ///
    /// # Errors
    /// [`BackupError`], for example if `new_name` is in use. No shard is ever replaced.
    pub fn restore_shard(
        &self,
        backups: impl Into<Backups>,
        name: impl Into<String>,
        new_name: impl Into<String>,
    ) -> Pending<ShardId, BackupError> {
        let (name, new_name) = (name.into(), new_name.into());
        self.run_with_backups(backups.into(), move |nodes, backups, meter| {
            one_shard::restore_shard(nodes, backups, (&name, &new_name), meter)
        })
    }

    /// Runs `work` on a thread of its own, and stops it if the result is dropped.
    fn run_with_backups<T: Send + 'static>(
        &self,
        backups: Backups,
        work: impl FnOnce(Nodes, &Backups, &Meter) -> Result<T, BackupError> + Send + 'static,
    ) -> Pending<T, BackupError> {
        let gone = BackupError::Unavailable("the thread of the operation has ended".to_owned());
        let (mut answer, pending) = pending::channel(gone);
        let (client, meter) = (self.clone(), Meter::new(&backups));
        let supervise = move || {
            thread::scope(|scope| {
                let (done, result) = oneshot::channel();
                let run = || {
                    let nodes = client.nodes(&backups);
                    drop(done.send(nodes.and_then(|nodes| work(nodes, &backups, &meter))));
                };
                if let Err(error) = thread::Builder::new().spawn_scoped(scope, run) {
                    return drop(answer.send(Err(BackupError::no_thread(&error))));
                }
                match wait(select(result, answer.cancellation())) {
                    Either::Left((Ok(result), _)) => drop(answer.send(result)),
                    _ => drop(meter.stop()),
                }
            });
        };
        match thread::Builder::new().name("coracle-backup".to_owned()).spawn(supervise) {
            Ok(_) => pending,
            Err(error) => Pending::ready(Err(BackupError::no_thread(&error))),
        }
    }

    fn nodes(&self, backups: &Backups) -> Result<Nodes, BackupError> {
        let contacts = self.contacts().wait();
        let contacts = contacts.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        let in_memory = || BackupError::Refused("a cluster in memory has no backups".to_owned());
        let Contacts { addresses, cluster, tls } = contacts.ok_or_else(in_memory)?;
        Ok(Nodes {
            port: Port::Peer,
            addresses,
            cluster_uuid: cluster.map(|uuid| uuid.to_string()),
            tls,
            token: backups.token.clone(),
            timeout: self.timeout.max(CLIENT_TIMEOUT_MIN),
        })
    }
}
