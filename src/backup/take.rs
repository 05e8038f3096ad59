//! Takes a backup: copies the catalog, then the shards that it lists, and writes the manifest.
//!
//! | event | result |
//! |---|---|
//! | a leader fails, or its replica moves | the next leader sends the chunks that are missing or differ |
//! | a shard is created after the catalog was copied, or deleted before its turn | it is left out |
//! | the backup fails or is killed | the next one has the same number, and reuses the finished packs |

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime};

use coracle_engine::ShardId;

use super::base::{self, Stored, unless_damaged};
use super::connection::{Nodes, Setback};
use super::fetch::{Event, Fetcher, Sink};
use super::format::{Chunk, Cluster, Created, Manifest, PackId, PackUse, State};
use super::limits::{BATCH_SHARDS_MAX, KNOWN_CHUNKS_MAX, WORKERS};
use super::pack::Packer;
use super::progress::Meter;
use super::protocol::malformed;
use super::repository::{Place, Repository};
use super::{BackupError, BackupInfo, Backups};
use crate::catalog::Listing;
use crate::catalog::messages::{Plan, Record};

/// Shards to copy, each with its entry in the catalog and its data in the directory.
type Shards = BTreeMap<u32, (Option<Created>, Stored)>;

/// Adds a backup of the cluster of `nodes` to `backups`.
pub fn take(nodes: Nodes, backups: &Backups, meter: &Meter) -> Result<BackupInfo, BackupError> {
    let began_unix_ms = unix_ms();
    let mut fetcher = Fetcher::new(nodes, meter);
    let (_, description) = fetcher.require_service()?;
    if description.is_redis_server {
        let advice = "the Redis server has a backup format of its own: use coraclectl backup";
        return Err(BackupError::Refused(advice.to_owned()));
    }
    let (mut cluster, repository) = (description.cluster, Repository::write(&backups.dir)?);
    let (number, had_catalog, mut stored) = prepare(&repository, backups, &cluster)?;
    let mut catalog = Listing::default();
    if description.has_catalog || had_catalog {
        fetcher.fetch(&[ShardId::CATALOG.0], &mut catalog)?;
    }
    let created = catalog.records.into_iter().filter(|it| it.is_ready).map(|record| {
        let Record { id, name, plan: Plan { kind, parameters, replicas, .. }, .. } = record;
        (id, Some(Created { name, kind, parameters, replicas }))
    });
    let shards = (0..cluster.fixed_shards).map(|id| (id, None)).chain(created);
    let shards = shards.map(|(id, it)| (id, (it, stored.remove(&id).unwrap_or_default())));
    let packer = || Packer::new(&repository, &cluster.uuid, PackId(number, fastrand::u64(..)));
    let nodes = { fetcher }.nodes;
    let copied = copy_all(shards.collect(), &nodes, meter, packer)?;
    if cluster.protocol.is_none() {
        // An upgrade may have finished meanwhile.
        cluster.protocol = Fetcher::new(nodes, meter).require_service()?.1.cluster.protocol;
    }
    let pieces = copied.iter().flat_map(|(state, _)| state.pieces());
    let manifest = Manifest {
        number,
        began_unix_ms,
        cluster,
        next_shard: catalog.next,
        shards: copied.len(),
        bytes: pieces.map(|piece| u64::from(piece.len)).sum(),
        packs: packs_of(&repository, copied)?,
    };
    repository.commit(&manifest)?;
    Ok(manifest.info())
}

/// Returns the number of the new backup, whether the last had a catalog, and the reusable data.
fn prepare(
    repository: &Repository,
    backups: &Backups,
    cluster: &Cluster,
) -> Result<(u32, bool, BTreeMap<u32, Stored>), BackupError> {
    let refused = |why: &str| {
        BackupError::Refused(format!("{} {why}: use a new directory", backups.dir.display()))
    };
    let numbers = repository.numbers()?;
    let number = numbers.last().unwrap_or(&0).checked_add(1).ok_or_else(|| refused("is full"))?;
    let mut manifests = numbers.iter().rev().map(|it| unless_damaged(repository.manifest(*it)));
    let last = manifests.find_map(Result::transpose).transpose()?;
    let had_catalog = last.as_ref().is_some_and(|last| last.next_shard != 0);
    let previous = match last {
        // A prune would otherwise replace the backups of a lost cluster with those of an empty one.
        Some(Manifest { cluster: Cluster { uuid, .. }, .. }) if uuid != cluster.uuid => {
            return Err(refused(&format!("has the backups of another cluster, {uuid}")));
        }
        Some(newest) if !backups.is_full => unless_damaged(repository.load(newest.number))?,
        _ => None,
    };
    Ok((number, had_catalog, base::find(repository, previous, (number, &cluster.uuid))?))
}

/// Copies `shards` on several threads. The first error stops them all.
fn copy_all<'a>(
    shards: Shards,
    nodes: &Nodes,
    meter: &'a Meter,
    packer: impl Fn() -> Packer<'a>,
) -> Result<Vec<(State, Place)>, BackupError> {
    meter.expect(shards.len());
    let queue = &Mutex::new(shards);
    let work = |mut worker: Worker<'_>| {
        let result = worker.run(queue, Fetcher::new(nodes.clone(), meter));
        // The pack is worth keeping even after an error, for the next attempt.
        match result.and(worker.packer.finish()) {
            Err(error) if meter.stop() => Err(error),
            _ => Ok(worker.done),
        }
    };
    let copied = thread::scope(|scope| {
        let workers = [(); WORKERS].map(|()| {
            let (batch, current, done) = Default::default();
            let worker = Worker { packer: packer(), meter, batch, current, done };
            thread::Builder::new().spawn_scoped(scope, move || work(worker))
        });
        let mut copied = Vec::new();
        for worker in workers {
            let worker = worker.map_err(|error| BackupError::no_thread(&error))?;
            copied.extend(worker.join().unwrap_or_else(|it| std::panic::resume_unwind(it))?);
        }
        Ok(copied)
    })?;
    // The workers report no error if the caller has stopped them.
    meter.pause(Duration::ZERO).map(|()| copied)
}

/// Takes the shards for one request. Batches shrink towards the end, so that all workers stay busy.
fn next_batch(queue: &Mutex<Shards>) -> Shards {
    let mut queue = queue.lock().unwrap_or_else(PoisonError::into_inner);
    let count = (queue.len() / (4 * WORKERS)).clamp(1, BATCH_SHARDS_MAX);
    let (mut batch, mut chunks) = (Shards::new(), 0);
    while batch.len() < count
        && chunks < KNOWN_CHUNKS_MAX / BATCH_SHARDS_MAX
        && let Some((id, shard)) = queue.pop_first()
    {
        chunks += shard.1.chunks.len();
        batch.insert(id, shard);
    }
    batch
}

struct Worker<'a> {
    packer: Packer<'a>,
    meter: &'a Meter,
    batch: Shards,
    /// The state that is being received.
    current: Option<State>,
    done: Vec<(State, Place)>,
}

impl Worker<'_> {
    fn run(&mut self, queue: &Mutex<Shards>, mut fetcher: Fetcher<'_>) -> Result<(), BackupError> {
        loop {
            self.batch = next_batch(queue);
            if self.batch.is_empty() {
                return Ok(());
            }
            fetcher.fetch(&Vec::from_iter(self.batch.keys().copied()), self)?;
        }
    }
}

impl Sink for Worker<'_> {
    fn known(&self, shard: u32) -> (Option<(u64, u64)>, &[Chunk]) {
        let (created, Stored { newest, chunks }) = &self.batch[&shard];
        let newest = newest.as_ref().filter(|(state, _)| state.created == *created);
        (newest.map(|(state, _)| (state.head.index, state.head.term)), chunks)
    }

    fn accept(&mut self, shard: u32, event: Event<'_>) -> Result<(), Setback> {
        let (created, stored) = self.batch.get_mut(&shard).expect("the fetcher got this batch");
        match event {
            Event::Begin(head) => {
                self.current = Some(State { head, created: created.clone(), chunks: Vec::new() });
                return Ok(());
            }
            Event::Chunk(mut chunk, data, crc) => {
                if !data.is_empty() {
                    self.packer.add_piece(shard, &mut chunk, (data, crc))?;
                    stored.chunks.push(chunk.clone());
                }
                if !chunk.is_valid() {
                    return Err(BackupError::Refused(format!(
                        "shard {shard} sent a malformed chunk"
                    ))
                    .into());
                }
                self.current.as_mut().ok_or_else(malformed)?.chunks.push(chunk);
                return Ok(());
            }
            Event::End => {
                let state = self.current.take().filter(State::is_valid).ok_or_else(malformed)?;
                self.done.push((state.clone(), self.packer.add_state(state)?));
            }
            Event::Unchanged => self.done.extend(stored.newest.take()),
            Event::Deleted => {}
        }
        self.meter.add_shard();
        Ok(())
    }
}

impl Sink for Listing {
    fn accept(&mut self, _: u32, event: Event<'_>) -> Result<(), Setback> {
        match event {
            Event::Begin(_) => *self = Self::default(),
            Event::Chunk(_, data, _) => self.read_chunk(data).ok_or_else(|| {
                let advice =
                    "the catalog has an unknown format: use the release that the nodes run";
                BackupError::Refused(advice.to_owned())
            })?,
            _ => {}
        }
        Ok(())
    }
}

/// Lists the packs that hold `states` and their chunks.
pub(super) fn packs_of(
    repository: &Repository,
    mut states: Vec<(State, Place)>,
) -> Result<BTreeMap<PackId, PackUse>, BackupError> {
    let mut packs = BTreeMap::<PackId, PackUse>::new();
    states.sort_by_key(|(_, place)| *place);
    for (state, (pack, at)) in states {
        for piece in state.pieces() {
            packs.entry(piece.pack).or_default();
        }
        let ranges = &mut packs.entry(pack).or_default().states;
        match ranges.last_mut() {
            Some((_, end)) if *end == at => *end += 1,
            _ => ranges.push((at, at + 1)),
        }
    }
    for (id, pack) in &mut packs {
        pack.bytes = repository.pack_bytes(*id)?;
    }
    Ok(packs)
}

pub(super) fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
