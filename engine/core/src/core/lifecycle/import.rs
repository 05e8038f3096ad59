//! Gives a new replica the state from a backup, before the replica is built.
//!
//! The state is stored as a snapshot first. After a crash, a replica with that snapshot but no
//! records in the log counts as damaged, and does not vote.

use coracle_base::env::Env;
use coracle_raft::membership::Configuration;
use futures_util::StreamExt;

use crate::core::lifecycle::blueprint::Made;
use crate::core::lifecycle::kind_check;
use crate::intake::backup::Import;
use crate::snapshot::{SnapshotStore, installer};

/// Stores the chunks of `import`, and loads them into a machine that is open and empty.
pub(super) async fn run<E: Env>(
    env: &E,
    store: &SnapshotStore<E::Disk>,
    Made { machine, worker }: Made,
    (mut import, voters): (Import, Configuration),
) -> Result<(), Box<dyn std::error::Error>> {
    kind_check::imported(&import.layers, machine.layers())?;
    let mut writer = store.create(import.seed.id).await?;
    loop {
        let mut buf = writer.buffer();
        let Some(chunk) = import.chunks.next().await.filter(|it| it.len() <= buf.len()) else {
            writer.abandon().await;
            return Err("its restore was interrupted: repeat it, or delete the shard".into());
        };
        if chunk.is_empty() {
            break;
        }
        buf[..chunk.len()].copy_from_slice(&chunk);
        writer.put(buf, chunk.len()).await?;
    }
    let manifest = writer.finish(voters).await?;
    match worker {
        Some(worker) => worker.restore(store, &manifest).await?,
        None => installer::restore(env, store, &manifest, &machine).await?,
    }
    Ok(machine.check_running()?)
}
