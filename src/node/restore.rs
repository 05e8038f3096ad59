//! Writes the data directories of a new cluster from a backup.
//!
//! Each replica gets its state as a snapshot, which the node loads at its first start. The directories
//! are written to `DIR.restoring`, which becomes `DIR` once all of them are durable. Chunks are checked
//! as they are copied, so a damaged backup leaves nothing behind.

use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use coracle_base::env::Env;
use coracle_base::limits::VOTERS_MAX;
use coracle_base::{CoreId, LogIndex, NodeId, ShardId, Term, unless};
use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase};
use coracle_engine::intake::backup::Seed;
use coracle_engine::limits::CREATED_SHARDS_MAX;
use coracle_engine::snapshot::SnapshotId;
use coracle_engine::stored::{Rebuild, Start};
use coracle_engine::transport::members::{Floor, Knowledge, MemberTable};
use coracle_io::any::AnyDisk;
use coracle_io::executor::unblock;
use coracle_io::runtime::{CoreSpec, GlommioEnv};
use coracle_io::{private, runtime};
use coracle_raft::EntryKind;
use coracle_raft::membership::Configuration;
use coracle_shard::directory::{Directory, Founder, SKIPPED_IDS, Update};
use coracle_shard::machine::layers::LayerMap;
use coracle_shard::machine::versions::Marker;
use coracle_wal::AlignedBuf;
use futures_util::{TryStreamExt, stream};

use super::config::Config;
use super::core_count::until_disk_is_full;
use super::cores::{open_disk, wal_options};
use super::data_dir::catalog_copy::CatalogCopy;
use super::data_dir::kind_record::created_layers::{self, Recorder, Stacks};
use super::data_dir::kind_record::{commitments, fixed_layers};
use super::data_dir::sealed::Identity;
use super::data_dir::{FORMAT, core_dir, log_id, random_u128, write_identity};
use super::members::stored as members;
use crate::backup::files::{create_dir, lock, names};
use crate::backup::format::{Chunk, Created, State};
use crate::backup::limits::{LARGE_SEEDS_MAX, SMALL_SEEDS_MAX};
use crate::backup::progress::Meter;
use crate::backup::repository::{Backup, Repository};
use crate::backup::{BackupError, Backups, NewCluster};
use crate::catalog::Listing;
use crate::catalog::messages::{Plan, Record};
use crate::catalog::page::Recent;
use crate::limits::DEFAULT_REPLICAS;
use crate::shards::{GroupName, ShardSpec};

type Failure = Box<dyn Error + Send + Sync>;

const NODE_PREFIX: &str = "node-";

impl Backups {
    /// Writes the data directories of a new cluster that has the data of a backup, and returns the
    /// cluster's UUID. Start the nodes on them, with all of them as members and with the old
    /// [`Config::cluster_id`]. Shards keep their names and ids.
    ///
    /// If the directory exists, it keeps its owner and mode, and all new files get that owner.
    ///
    /// # Errors
    /// [`BackupError`]. An error or a crash never leaves an incomplete data directory.
    pub fn restore(&self, cluster: &NewCluster) -> Result<ClusterUuid, BackupError> {
        let (repository, backup) = self.open()?;
        self.check_complete(&backup.manifest, |_| true)?;
        self.restore_opened(Arc::new(repository), backup, cluster)
    }

    /// Restores `backup`, which may be a [part](Backup::into_parts) of one.
    pub(crate) fn restore_opened(
        &self,
        repository: Arc<Repository>,
        backup: Backup,
        cluster: &NewCluster,
    ) -> Result<ClusterUuid, BackupError> {
        let uuid = cluster.identity(&backup.manifest)?;
        let (dir, draft) = places(&cluster.dir)?;
        if cluster.only == Some(NodeId(1)) {
            // The other hosts need shards that this node does not get.
            repository.verify(&backup.shards, &Meter::new(self))?;
        }
        create_dir(&draft).map_err(BackupError::io(&draft))?;
        let _lock = lock(&draft, File::try_lock)?;
        clear(&draft)?;
        let (catalog, meter) = (catalog_of(&backup, cluster, uuid), Meter::new(self));
        let cluster = cluster.clone();
        let restore = Arc::new(Restore { repository, backup, cluster, uuid, catalog, meter });
        let renamed = restore.write_nodes(&draft).and_then(|()| {
            if dir.exists() {
                private::inherit(&draft, &dir).map_err(BackupError::io(&dir))?;
            }
            sync_dir(&draft)?;
            fs::rename(&draft, &dir).map_err(BackupError::io(&dir))
        });
        renamed.inspect_err(|_| drop(fs::remove_dir_all(&draft)))?;
        sync_dir(&dir.join("..")).map(|()| uuid)
    }
}

/// Returns the final and the temporary path of the cluster's directory.
fn places(dir: &Path) -> Result<(PathBuf, PathBuf), BackupError> {
    use std::os::unix::fs::MetadataExt as _;
    let dir =
        dir.canonicalize().or_else(|_| std::path::absolute(dir)).map_err(BackupError::io(dir))?;
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    let user = rustix::process::geteuid();
    let is_foreign =
        !user.is_root() && fs::metadata(&dir).is_ok_and(|it| it.uid() != user.as_raw());
    let flaw = match dir.file_name() {
        _ if dir.exists() && !names(&dir)?.is_empty() => "is not empty",
        _ if is_foreign => "belongs to another user, whom only root can give the files",
        Some(name) if device(&dir) == device(&dir.join("..")) => {
            let draft = dir.with_file_name(format!("{}.restoring", name.display()));
            return Ok((dir, draft));
        }
        _ => "is a mount point",
    };
    Err(BackupError::Refused(format!("{} {flaw}: restore into a new directory", dir.display())))
}

fn sync_dir(dir: &Path) -> Result<(), BackupError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(BackupError::io(dir))
}

/// Removes the remains of an interrupted restore.
fn clear(draft: &Path) -> Result<(), BackupError> {
    let names = names(draft)?;
    if !names.iter().all(|name| name.starts_with(NODE_PREFIX)) {
        let text = format!("{} has files that no restore wrote: move it away", draft.display());
        return Err(BackupError::Refused(text));
    }
    let remove = |name| fs::remove_dir_all(draft.join(name)).map_err(BackupError::io(draft));
    names.iter().try_for_each(remove)
}

/// Returns the new catalog. Its founders name no process, so no replica ever begins empty.
fn catalog_of(backup: &Backup, cluster: &NewCluster, uuid: ClusterUuid) -> Listing {
    let record = |(nth, state): (usize, &State)| {
        let created = state.created.as_ref()?;
        let founders = cluster.voters(nth, state).iter().map(|node| (node.0, None)).collect();
        let plan = Plan::new(&created.spec(), founders);
        Some(Record { id: state.head.shard, name: created.name.clone(), is_ready: true, plan })
    };
    let records = backup.shards.iter().enumerate().filter_map(record).collect();
    let next = match backup.manifest.next_shard {
        next @ 1..=0x7fff_ffff => next + SKIPPED_IDS + NewCluster::id_offset(uuid),
        none_or_scarce => none_or_scarce,
    };
    let mut catalog = Listing { next, records, ..Listing::default() };
    for group in backup.manifest.cluster.kinds.groups().filter(|group| is_lost(backup, *group)) {
        reserve(&mut catalog, group);
    }
    catalog
}

/// Returns true if the backup has no shard of `group`, although the cluster may have had some.
fn is_lost(backup: &Backup, group: GroupName<'_>) -> bool {
    let is_member = |shard: &Option<Created>| {
        shard.as_ref().is_some_and(|it| GroupName::of_member(&it.name) == Some(group))
    };
    let missing = &backup.manifest.missing;
    let may_have_existed = missing.contains_key(&ShardId::CATALOG.0)
        || missing.values().any(|shard| is_member(&shard.created));
    may_have_existed && !backup.shards.iter().any(|state| is_member(&state.created))
}

/// Reserves the names of a group's shards, as an interrupted restore of each would. Otherwise a program that
/// creates its groups at the start would hide the loss.
fn reserve(catalog: &mut Listing, group: GroupName<'_>) {
    let founders = vec![(1, Some(Founder::ticket(0)))];
    let plan = Plan::new(&ShardSpec::new(group.name), founders);
    for name in (0..group.size).map(|position| group.member(position)) {
        if !(1..u32::MAX).contains(&catalog.next) || catalog.records.len() >= CREATED_SHARDS_MAX {
            return;
        }
        catalog.records.push(Record {
            id: catalog.next,
            name,
            is_ready: false,
            plan: plan.clone(),
        });
        catalog.next += 1;
    }
}

struct Restore {
    repository: Arc<Repository>,
    backup: Backup,
    cluster: NewCluster,
    uuid: ClusterUuid,
    catalog: Listing,
    meter: Meter,
}

impl Restore {
    /// Returns the shards that get a replica on `node`, each with its position in the backup.
    fn shards_on(&self, node: NodeId) -> impl Iterator<Item = (usize, &State)> {
        let shards = self.backup.shards.iter().enumerate();
        shards.filter(move |(nth, state)| self.cluster.voters(*nth, state).contains(&node))
    }

    fn write_nodes(self: &Arc<Self>, draft: &Path) -> Result<(), BackupError> {
        self.meter.expect(self.cluster.written().flat_map(|node| self.shards_on(node)).count());
        self.cluster.written().try_for_each(|node| {
            let dir = draft.join(format!("{NODE_PREFIX}{node}"));
            let written = self.write_node(&Config::new(node, &dir, Vec::new()));
            written.map_err(|error| match error.downcast() {
                Ok(error) => *error,
                Err(error) => BackupError::io(&dir)(io::Error::other(error)),
            })
        })
    }

    fn write_node(self: &Arc<Self>, config: &Config) -> Result<(), Failure> {
        let incarnation = random_u128()?;
        for core in (0..self.cluster.cores).map(CoreId) {
            fs::create_dir_all(core_dir(&config.data_dir, core))?;
            let (restore, config) = (self.clone(), config.clone());
            let write = move |env| Box::pin(restore.write_core(env, config, core, incarnation));
            runtime::spawn_core(CoreSpec::new("coracle-restore".to_owned()), write)?.join()??;
        }
        let (dir, old) = (&*config.data_dir, &self.backup.manifest.cluster);
        let identity = Identity {
            format: FORMAT,
            cluster_id: old.name.clone(),
            node: config.id.0,
            cores: self.cluster.cores,
            shards: old.fixed_shards,
            incarnation: format!("{incarnation:032x}"),
        };
        self.write_records(dir, &identity)?;
        let mut table = MemberTable::default();
        table.set_floor(Floor::NEWEST);
        let own = ClusterIdentity { uuid: self.uuid, phase: Phase::Formed, settled: true };
        let knowledge = Knowledge::new(Some(own), self.cluster.ring(0, VOTERS_MAX), None, table);
        members::write((dir, &identity), None, &knowledge)?;
        Ok(write_identity(dir, &identity)?)
    }

    /// Writes the copy of the catalog, and the records with which a node refuses the wrong program.
    fn write_records(&self, dir: &Path, identity: &Identity) -> Result<(), Failure> {
        let heads = self.shards_on(NodeId(identity.node)).map(|(_, state)| &state.head);
        let mut fixed: Stacks = heads.map(|head| (ShardId(head.shard), head.layers())).collect();
        let created = fixed.split_off(&ShardId::CATALOG);
        let (fixed, count) = (LayerMap::from_iter(fixed), created.len());
        commitments::write(dir, &self.backup.manifest.cluster.kinds)?;
        fixed_layers::write(dir, identity, &fixed)?;
        if self.catalog.next == 0 {
            return Ok(());
        }
        Recorder::default().store(dir, created, |_| false)?;
        // The recorder ignores a full disk, but a durable replica without files needs its record.
        if created_layers::read(dir)?.iter().count() < count {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        let (mut update, mut recent) = (Update::default(), Recent::default());
        let definition = |it: &Record| (ShardId(it.id), recent.share(it.plan.clone().into()));
        update.created = self.catalog.records.iter().map(definition).collect();
        update.next = ShardId(self.catalog.next);
        Ok(CatalogCopy::new(dir, Directory::default()).store(&update)?)
    }

    async fn write_core(
        self: Arc<Self>,
        env: GlommioEnv,
        config: Config,
        core: CoreId,
        incarnation: u128,
    ) -> Result<(), Failure> {
        let disk = AnyDisk::Real(
            open_disk(&core_dir(&config.data_dir, core), config.sync_method, &[]).await?,
        );
        let mut options = wal_options(&config);
        options.log_id = log_id(incarnation, core);
        let (new, driver) = Rebuild::begin(disk, options, self.uuid).await?;
        // The log records the failure of its driver, and reports it when it is closed.
        env.spawn(async move { drop(driver.run().await) });
        let is_full = pin!(until_disk_is_full(&env, vec![new.log()]));
        let written = pin!(async {
            let (fixed, cores) = (self.backup.manifest.cluster.fixed_shards, self.cluster.cores);
            let is_here = |shard| CoreId::hosting(ShardId(shard), fixed, cores) == core;
            if is_here(ShardId::CATALOG.0) && self.catalog.next != 0 {
                self.write_catalog(&new, config.id).await?;
            }
            for shard in self.backup.manifest.lost_fixed_shards().filter(|it| is_here(*it)) {
                self.write_empty(&new, ShardId(shard), config.id).await?;
            }
            let own = self.shards_on(config.id).filter(|(_, state)| is_here(state.head.shard));
            let (small, large): (Vec<_>, _) =
                own.partition(|(_, state)| Rebuild::<AnyDisk>::is_small(&sizes(state)));
            for (shards, limit) in [(small, SMALL_SEEDS_MAX), (large, LARGE_SEEDS_MAX)] {
                let shards = stream::iter(shards.into_iter().map(Ok));
                shards
                    .try_for_each_concurrent(limit, |(nth, _)| self.write_shard(&new, nth))
                    .await?;
            }
            Ok(new.close().await?)
        });
        unless(written, is_full).await.ok_or(io::Error::from(io::ErrorKind::StorageFull))?
    }

    async fn write_catalog(&self, new: &Rebuild<AnyDisk>, node: NodeId) -> Result<(), Failure> {
        let factors = self.catalog.records.iter().filter_map(|record| record.plan.replicas);
        let voters = self.cluster.ring(0, factors.fold(DEFAULT_REPLICAS, usize::max));
        if !voters.contains(&node) {
            return Ok(());
        }
        let id = SnapshotId { shard: ShardId::CATALOG, index: LogIndex(1), term: Term(1) };
        let start = (Seed { id, history: None }, Configuration::of_voters(voters)?);
        let chunks = self.catalog.chunks();
        let sizes = Vec::from_iter(chunks.iter().map(|chunk| chunk.len()));
        let read = async |at: usize, mut buf: AlignedBuf| {
            buf[..sizes[at]].copy_from_slice(&chunks[at]);
            Ok(buf)
        };
        new.seed(start, &sizes, read).await
    }

    /// Writes a fixed shard of which the backup has no copy.
    async fn write_empty(
        &self,
        new: &Rebuild<AnyDisk>,
        shard: ShardId,
        node: NodeId,
    ) -> Result<(), Failure> {
        let voters = self.cluster.ring(0, VOTERS_MAX);
        if !voters.contains(&node) {
            return Ok(());
        }
        let id = SnapshotId { shard, index: LogIndex(0), term: Term(0) };
        let configuration = Configuration::of_voters(voters)?;
        new.start_after(id, &Start { term: Term(1), commit: id.index, configuration }).await?;
        let history =
            (EntryKind::Noop, Marker::History(NewCluster::history(self.uuid), shard).encode());
        Ok(new.extend(shard, (LogIndex(1), Term(1)), vec![history]).await?)
    }

    async fn write_shard(
        self: &Arc<Self>,
        new: &Rebuild<AnyDisk>,
        nth: usize,
    ) -> Result<(), Failure> {
        let state = &self.backup.shards[nth];
        let seed = Seed {
            id: state.head.id(),
            history: Some((NewCluster::history(self.uuid), state.head.id().shard)),
        };
        let voters = Configuration::of_voters(self.cluster.voters(nth, state))?;
        let read = async |at: usize, mut buf: AlignedBuf| {
            let restore = self.clone();
            let read = move || {
                let chunk = &restore.backup.shards[nth].chunks[at];
                restore.repository.read_chunk(chunk, &mut buf)?;
                restore.meter.add_bytes(chunk.len()).map(|()| buf)
            };
            unblock(read).await.map_err(Failure::from)
        };
        new.seed((seed, voters), &sizes(state), read).await?;
        self.meter.add_shard();
        Ok(())
    }
}

fn sizes(state: &State) -> Vec<usize> {
    state.chunks.iter().map(Chunk::len).collect()
}
