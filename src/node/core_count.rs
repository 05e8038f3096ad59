//! Changes the number of cores of a data directory before its node starts.
//!
//! The engine copies the replicas into the logs of new cores, which then replace the old ones in
//! one atomic step (`data_dir/new_cores.rs`). The files of durable state machines belong to shards,
//! so they stay where they are.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Instant;

use coracle_base::env::Env;
use coracle_base::{CoreId, unless};
use coracle_engine::core::DISK_SEGMENTS_MIN;
use coracle_engine::stored::Redistribution;
use coracle_io::any::AnyDisk;
use coracle_io::runtime;
use coracle_io::runtime::{CoreSpec, GlommioEnv};
use coracle_shard::directory::Directory;
use coracle_wal::{Disk, Driver, Wal};

use super::config::Config;
use super::cores::{open_disk, wal_options};
use super::data_dir::{DataDir, DataDirError, catalog_copy, core_dir, io_error, new_cores};
use crate::limits::{CORE_COPY_SPACE_PAUSE, CORE_COPY_SPACE_RETRIES};

type Failure = Box<dyn Error + Send + Sync>;

/// The directory and the log id of each core.
type Logs = Vec<(PathBuf, [u8; 16])>;

/// Opens the data directory of `config`, and gives it the configured number of cores. Blocking.
pub(super) fn open(config: &Config) -> Result<DataDir, DataDirError> {
    let mut dir = DataDir::open_as_stored(config)?;
    let (old, new, began) = (dir.identity().cores, config.cores, Instant::now());
    if old == new {
        return Ok(dir);
    }
    coracle_wal::log_warn!(
        "changing the number of cores from {old} to {new}: copying logs and snapshots"
    );
    let committed = replace_cores(&dir, config);
    dir.settle_cores()?;
    committed.map_err(|error| {
        let text = format!("{error}. Nothing is lost: the node can still start with {old} core(s)");
        io_error(dir.path(), "change its number of cores")(io::Error::other(text))
    })?;
    tracing::info!(ms = began.elapsed().as_millis(), "the number of cores is now {new}");
    Ok(dir)
}

/// Writes the new cores and commits them.
fn replace_cores(dir: &DataDir, config: &Config) -> Result<(), Failure> {
    let logs = |parent: &Path, cores: u16| -> Logs {
        (0..cores).map(CoreId).map(|core| (core_dir(parent, core), dir.log_id(core))).collect()
    };
    let draft = new_cores::begin(dir.path(), dir.identity().cores, config.cores)?;
    let (old, new) = (logs(dir.path(), dir.identity().cores), logs(&draft, config.cores));
    let (spec, own) = (CoreSpec::new(format!("coracle-{}-copy", config.id)), config.clone());
    let directory = catalog_copy::read(dir.path())?;
    runtime::spawn_core(spec, move |env| copy(env, own, directory, (old, new)))?.join()??;
    Ok(new_cores::commit(dir.path(), config.cores)?)
}

/// Refuses to add cores whose logs would take the room that the node needs to free space.
fn check_room(config: &Config, old: u16, free_bytes: u64) -> Result<(), String> {
    let added = u64::from(config.cores.saturating_sub(old));
    let (needed, free) =
        (added * DISK_SEGMENTS_MIN * u64::from(config.segment_mib), free_bytes >> 20);
    if free < needed {
        return Err(format!(
            "the added cores need {needed} MiB of disk space, but {free} MiB are free"
        ));
    }
    Ok(())
}

async fn copy(
    env: GlommioEnv,
    config: Config,
    directory: Directory,
    (old, new): (Logs, Logs),
) -> Result<(), Failure> {
    let mut cores = Vec::new();
    for (dir, log_id) in new {
        let mut options = wal_options(&config);
        options.log_id = log_id;
        cores.push((AnyDisk::Real(open_disk(&dir, config.sync_method, &[]).await?), options));
    }
    if let Some((disk, _)) = cores.first()
        && let Some(free_bytes) = disk.free_bytes().await?
    {
        check_room(&config, old.len() as u16, free_bytes)?;
    }
    // A log records the failure of its driver, and reports it when it is closed.
    let spawn = |driver: Driver<_>| env.spawn(async move { drop(driver.run().await) });
    let mut copy = Redistribution::begin(config.shards, cores, spawn).await?;
    copy.skip_deleted(directory);
    let is_full = pin!(until_disk_is_full(&env, copy.logs()));
    let copied = pin!(async {
        for (core, (dir, log_id)) in (0..).map(CoreId).zip(&old) {
            let disk = AnyDisk::Real(open_disk(dir, config.sync_method, &[]).await?);
            copy.take((core, old.len() as u16), disk, *log_id).await?;
        }
        Ok(copy.finish().await?)
    });
    unless(copied, is_full)
        .await
        .ok_or("the disk has no room for a copy of the logs and snapshots")?
}

/// Returns once a log has lacked space for several retries in a row.
pub(super) async fn until_disk_is_full(env: &GlommioEnv, logs: Vec<Wal<AnyDisk>>) {
    let mut retries = 0;
    while retries < CORE_COPY_SPACE_RETRIES {
        env.sleep(CORE_COPY_SPACE_PAUSE).await;
        retries = if logs.iter().any(Wal::is_waiting_for_space) { retries + 1 } else { 0 };
        logs.iter().for_each(Wal::retry_space);
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::NodeId;

    use super::*;

    #[test]
    fn only_added_cores_need_room_for_their_logs() {
        let config =
            Config { cores: 3, segment_mib: 16, ..Config::new(NodeId(1), "data", Vec::new()) };
        assert!(check_room(&config, 1, 255 << 20).is_err_and(|it| it.contains("need 256 MiB")));
        assert_eq!(check_room(&config, 1, 256 << 20), Ok(()));
        assert_eq!(check_room(&config, 4, 0), Ok(()));
    }
}
