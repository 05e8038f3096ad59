//! Takes a backup: copies the catalog, then the shards that it lists, and writes the manifest.
//!
//! | event | result |
//! |---|---|
//! | a leader fails, or its replica moves | the next leader sends the chunks that are missing or differ |
//! | a shard is created after the catalog was copied, or deleted before its turn | it is left out |
//! | a shard cannot be copied | the manifest lists it as missing, and keeps its last good copy |
//! | the catalog cannot be copied | likewise, and the shards are those of the previous backup |
//! | no shard can be copied, or the backup fails or is killed | the next one has the same number, and reuses the finished packs |
//! | a read finds old data damaged | the shards that refer to its pack are copied again |
//!
//! Once a shard has sent a message, all their states come from one [`Cut`]. A single shard then cannot be copied
//! again, so the whole backup starts again instead, and reuses what it has written. So does a backup without a cut,
//! if any node has seen the first message by its end, or can no longer tell.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime};

use coracle_base::ShardId;
use coracle_shard::directory::FIRST_CREATED;

use super::base::{self, Base, Stored, unless_damaged};
use super::connection::{Connection, Nodes, Setback};
use super::cut::{Cut, Held};
use super::delta::Delta;
use super::fetch::{Event, Failures, Fetcher, Senders, Sink};
use super::format::{Chunk, Cluster, Created, Manifest, Missing, PackId, PackUse, State};
use super::limits::{BATCH_SHARDS_MAX, CUT_ATTEMPTS, CUT_LOSSES_MAX, KNOWN_CHUNKS_MAX, WORKERS};
use super::pack::{Packer, Part};
use super::progress::Meter;
use super::protocol::malformed;
use super::repository::{Backup, Place, Repository};
use super::{BackupError, BackupInfo, Backups};
use crate::catalog::Listing;
use crate::catalog::messages::{Plan, Record};

/// The shards of a cluster, each with its entry in the catalog.
type Listed = BTreeMap<u32, Option<Created>>;

/// Shards to copy, each with its entry in the catalog and its data in the directory.
type Shards = BTreeMap<u32, (Option<Created>, Stored)>;

type States = Vec<(State, Place)>;

/// Adds a backup of the cluster of `nodes` to `backups`.
pub fn take(nodes: Nodes, backups: &Backups, meter: &Meter) -> Result<BackupInfo, BackupError> {
    let mut history = History::default();
    for _ in 0..CUT_ATTEMPTS {
        if let Some(info) = attempt(nodes.clone(), backups, meter, &mut history)? {
            return Ok(info);
        }
    }
    Err(BackupError::Unavailable(format!(
        "in {CUT_ATTEMPTS} attempts, the shards could not be copied without a message between them being lost \
         or repeated, because nodes or leaders kept failing: check the cluster's health"
    )))
}

/// The findings of the earlier attempts of a backup.
#[derive(Default)]
struct History {
    senders: Senders,
    /// The errors with which the held states of each shard were lost.
    losses: BTreeMap<u32, Vec<String>>,
}

/// Returns `None` if the backup must start again.
fn attempt(
    nodes: Nodes,
    backups: &Backups,
    meter: &Meter,
    history: &mut History,
) -> Result<Option<BackupInfo>, BackupError> {
    let began_unix_ms = unix_ms();
    let mut fetcher = Fetcher::new(nodes, meter);
    let (_, description) = fetcher.describe()?;
    if description.is_redis_server {
        let advice = "the Redis server has a backup format of its own: use coraclectl backup";
        return Err(BackupError::Refused(advice.to_owned()));
    }
    let (mut cluster, repository) = (description.cluster, Repository::write(&backups.dir)?);
    let (number, last) = prepare(&repository, backups, &cluster)?;
    let load = || last.as_ref().map_or(Ok(None), |it| unless_damaged(repository.load(it.number)));

    if description.has_senders && !history.senders.have_sent {
        fetcher.ask_all_about_senders();
    }
    // The pause comes first, so that a shard that the catalog's copy lacks has had no messages.
    history.senders.add(std::mem::take(&mut fetcher.senders));
    let cut =
        history.senders.have_sent.then(|| Cut::begin(&mut fetcher.nodes, meter)).transpose()?;
    let mut listed: Listed = (0..cluster.fixed_shards).map(|id| (id, None)).collect();
    let (mut catalog, mut failures) = (Listing::default(), Failures::new());
    if description.has_catalog || last.as_ref().is_some_and(|it| it.next_shard != 0) {
        failures = fetcher.fetch_all([ShardId::CATALOG.0].into(), &mut catalog)?;
    }
    let (next_shard, listed_unix_ms) = match failures.is_empty() {
        true => (list_current(catalog, &mut listed), None),
        false if number == 1 => (FIRST_CREATED.0, None),
        // With a shorter list, a prune would remove the last copies of the other shards.
        false => list_previous(repository.load(number - 1)?, &mut listed),
    };

    let (nodes, is_cut) = ({ fetcher }.nodes, cut.is_some());
    let target = Target { repository: &repository, number, cluster_uuid: &cluster.uuid, meter };
    let previous = || if backups.is_full { Ok(None) } else { load() };
    let cut = cut.map(|cut| (cut, next_shard));
    let Some((copied, mut missing)) =
        target.copy((listed, failures), (&nodes, cut), previous, history)?
    else {
        return Ok(None);
    };
    missing.entry(ShardId::CATALOG.0).and_modify(|it| it.copied_unix_ms = listed_unix_ms);

    // An upgrade may have finished meanwhile.
    if cluster.protocol < Some(Cluster::PROTOCOL_RULES) || !is_cut {
        let mut fetcher = Fetcher::new(nodes, meter);
        cluster.protocol = cluster.protocol.max(fetcher.describe()?.1.cluster.protocol);
        if !history.senders.have_sent {
            fetcher.ask_all_about_senders();
            history.senders.have_sent = fetcher.senders.may_have_sent_since(&history.senders);
        }
    }
    if history.senders.have_sent && !is_cut {
        return Ok(None);
    }
    let pieces = copied.iter().flat_map(|(state, _)| state.pieces());
    let manifest = Manifest {
        number,
        began_unix_ms,
        cluster,
        next_shard,
        shards: copied.len(),
        bytes: pieces.map(|piece| u64::from(piece.len)).sum(),
        packs: packs_of(&repository, copied)?,
        missing,
    };
    repository.commit(&manifest)?;
    match manifest.missing.is_empty() {
        true => Ok(Some(manifest.info())),
        false => Err(BackupError::Incomplete(manifest.info().into())),
    }
}

/// Returns the number of the new backup, and the newest manifest that is intact.
fn prepare(
    repository: &Repository,
    backups: &Backups,
    cluster: &Cluster,
) -> Result<(u32, Option<Manifest>), BackupError> {
    let refused = |why: &str| {
        BackupError::Refused(format!("{} {why}: use a new directory", backups.dir.display()))
    };
    let numbers = repository.numbers()?;
    let number = numbers.last().unwrap_or(&0).checked_add(1).ok_or_else(|| refused("is full"))?;
    let mut manifests = numbers.iter().rev().map(|it| unless_damaged(repository.manifest(*it)));
    match manifests.find_map(Result::transpose).transpose()? {
        // A prune would otherwise replace the backups of a lost cluster with those of an empty one.
        Some(Manifest { cluster: Cluster { uuid, .. }, .. }) if uuid != cluster.uuid => {
            Err(refused(&format!("has the backups of another cluster, {uuid}")))
        }
        last => Ok((number, last)),
    }
}

/// Adds the finished shards of `catalog` to `listed`, and returns the catalog's next id.
fn list_current(catalog: Listing, listed: &mut Listed) -> u32 {
    listed.extend(catalog.records.into_iter().filter(|it| it.is_ready).map(|record| {
        let Record { id, name, plan: Plan { kind, parameters, replicas, .. }, .. } = record;
        (id, Some(Created { name, kind, parameters, replicas }))
    }));
    catalog.next
}

/// Adds the created shards of `backup` to `listed`, and returns the next id and the time of its list.
fn list_previous(
    Backup { manifest, shards, .. }: Backup,
    listed: &mut Listed,
) -> (u32, Option<u64>) {
    let catalog = manifest.missing.get(&ShardId::CATALOG.0);
    let time = catalog.map_or(Some(manifest.began_unix_ms), |it| it.copied_unix_ms);
    let copied = shards.into_iter().map(|it| (it.head.shard, it.created));
    let missing = manifest.missing.into_iter().map(|(id, it)| (id, it.created));
    listed.extend(copied.chain(missing).filter(|(_, created)| created.is_some()));
    (manifest.next_shard.max(FIRST_CREATED.0), time)
}

/// The backup that is being written.
#[derive(Clone, Copy)]
struct Target<'a> {
    repository: &'a Repository,
    number: u32,
    cluster_uuid: &'a str,
    meter: &'a Meter,
}

impl Target<'_> {
    /// Copies the `listed` shards, and returns the states of the backup and its missing shards. `previous`
    /// loads the backup to build on. A `cut` comes with the catalog's next id. Returns `None` if it is void.
    fn copy(
        self,
        (listed, mut failures): (Listed, Failures),
        (nodes, mut cut): (&Nodes, Option<(Cut<'_>, u32)>),
        previous: impl Fn() -> Result<Option<Backup>, BackupError>,
        history: &mut History,
    ) -> Result<Option<Copied>, BackupError> {
        let is_cut = cut.is_some();
        let (mut left, mut copied, mut older, mut missing) =
            (listed.clone(), Vec::new(), Vec::new(), BTreeMap::new());
        loop {
            let Base { shards: mut stored, usable } =
                base::find(self.repository, previous()?, (self.number, self.cluster_uuid))?;
            let shards = left.into_iter();
            let shards = shards.map(|(id, it)| (id, (it, stored.remove(&id).unwrap_or_default())));
            let (shards, source) = (shards.collect(), (nodes, &usable));
            let outcomes = match cut.take() {
                Some(cut) => self.copy_at_cut(cut, shards, source, history)?,
                None => Some(self.copy_in_turn(shards, source)?),
            };
            let Some(outcomes) = outcomes else { return Ok(None) };
            for outcome in outcomes {
                copied.extend(outcome.done);
                failures.extend(outcome.failures);
                history.senders.add(outcome.senders);
            }
            if let Some((_, error)) = copied.is_empty().then(|| failures.pop_first()).flatten() {
                return Err(error);
            }
            let failed = std::mem::take(&mut failures).into_iter().map(|(id, error)| {
                let reason = match error {
                    BackupError::Unavailable(reason) => reason,
                    other => other.to_string(),
                };
                (
                    id,
                    Missing {
                        created: listed.get(&id).cloned().flatten(),
                        reason,
                        copied_unix_ms: None,
                    },
                )
            });
            let mut failed = failed.collect();
            older.extend(base::last_good_copies(
                self.repository,
                &mut failed,
                self.cluster_uuid,
                self.meter,
            )?);
            missing.extend(failed);

            let damaged = self.repository.damaged_packs()?;
            let spoilt = copied.extract_if(.., |(state, (pack, _))| {
                damaged.contains(pack) || state.pieces().any(|it| damaged.contains(&it.pack))
            });
            left = spoilt.map(|(state, _)| (state.head.shard, state.created)).collect();
            if left.is_empty() {
                copied.extend(older);
                return Ok(Some((copied, missing)));
            } else if is_cut {
                return Ok(None);
            }
        }
    }

    /// Copies each shard from whichever node leads it when its turn comes.
    fn copy_in_turn(self, shards: Shards, source: Source<'_>) -> Result<Vec<Outcome>, BackupError> {
        self.meter.expect(shards.len());
        let queue = &Mutex::new(shards);
        self.run_workers(source, (0..WORKERS).map(|_| Work::Queue(queue)).collect())
    }

    /// Copies the states of one cut. Returns `None` if that is void.
    fn copy_at_cut(
        self,
        (cut, next_shard): (Cut<'_>, u32),
        mut shards: Shards,
        source: Source<'_>,
        history: &mut History,
    ) -> Result<Option<Vec<Outcome>>, BackupError> {
        let hopeless = history.losses.iter().filter(|(_, errors)| errors.len() >= CUT_LOSSES_MAX);
        let hopeless = hopeless.filter_map(|(id, errors)| {
            shards.remove(id).and(Some((*id, BackupError::Unavailable(errors.last()?.clone()))))
        });
        let mut left_out: Failures = hopeless.collect();
        self.meter.expect(shards.len());
        let known = shards.iter().map(|(id, shard)| (*id, newest_of(shard))).collect();
        let Some(Held { nodes, failures }) = cut.hold(&known, next_shard)? else { return Ok(None) };
        let work = nodes.into_iter().map(|held| {
            Work::Held(held.2.iter().filter_map(|id| shards.remove_entry(id)).collect(), held)
        });
        let mut outcomes = self.run_workers(source, work.collect())?;
        let mut is_void = false;
        for (shard, error) in outcomes.iter().flat_map(|it| &it.failures) {
            if let BackupError::Unavailable(reason) = error {
                history.losses.entry(*shard).or_default().push(reason.clone());
                is_void = true;
            }
        }
        left_out.extend(failures);
        outcomes.push(Outcome { failures: left_out, ..Outcome::default() });
        Ok((!is_void).then_some(outcomes))
    }

    /// Does each piece of `work` on a thread. An error that is not that of one shard stops them all.
    fn run_workers(
        self,
        (nodes, usable): Source<'_>,
        work: Vec<Work<'_>>,
    ) -> Result<Vec<Outcome>, BackupError> {
        let run = move |work| {
            let first = PackId(self.number, fastrand::u64(..));
            let packer = Packer::new(self.repository, self.cluster_uuid, first);
            let (shards, current, done) = Default::default();
            let mut worker = Worker { target: self, usable, packer, shards, current, done };
            let mut fetcher = Fetcher::new(nodes.clone(), self.meter);
            let failures = match work {
                Work::Queue(queue) => worker.run(queue, &mut fetcher),
                Work::Held(shards, held) => {
                    worker.shards = shards;
                    fetcher.fetch_held(held, &mut worker)
                }
            };
            // The pack is worth keeping even after an error, for the next attempt.
            let finished = worker.packer.finish();
            match failures.and_then(|failures| finished.map(|()| failures)) {
                Err(error) if self.meter.stop() => Err(error),
                failures => Ok(Outcome {
                    done: worker.done,
                    failures: failures.unwrap_or_default(),
                    senders: fetcher.senders,
                }),
            }
        };
        let outcomes = thread::scope(|scope| {
            let start = |work| thread::Builder::new().spawn_scoped(scope, move || run(work));
            let workers = Vec::from_iter(work.into_iter().map(start));
            let join = |worker: std::io::Result<thread::ScopedJoinHandle<'_, _>>| {
                let worker = worker.map_err(|error| BackupError::no_thread(&error))?;
                worker.join().unwrap_or_else(|it| std::panic::resume_unwind(it))
            };
            workers.into_iter().map(join).collect::<Result<_, BackupError>>()
        })?;
        // The workers report no error if the caller has stopped them.
        self.meter.pause(Duration::ZERO).map(|()| outcomes)
    }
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

/// The states of a backup, and its missing shards.
type Copied = (States, BTreeMap<u32, Missing>);

/// The nodes to copy from, and the packs that the new states may refer to.
type Source<'a> = (&'a Nodes, &'a BTreeSet<PackId>);

/// The shards of one worker.
enum Work<'a> {
    Queue(&'a Mutex<Shards>),
    /// The shards whose states a node holds on a connection.
    Held(Shards, (u64, Connection, BTreeSet<u32>)),
}

/// The shards that a worker has copied, and those that it could not.
#[derive(Default)]
struct Outcome {
    done: States,
    failures: Failures,
    senders: Senders,
}

/// Returns the index and the term of the newest state that the directory has of a shard.
fn newest_of((created, stored): &(Option<Created>, Stored)) -> Option<(u64, u64)> {
    let newest = stored.newest.as_ref().filter(|(state, _)| state.created == *created);
    newest.map(|(state, _)| (state.head.index, state.head.term))
}

struct Worker<'a> {
    target: Target<'a>,
    usable: &'a BTreeSet<PackId>,
    packer: Packer<'a>,
    /// The shards that it has taken and not copied yet.
    shards: Shards,
    /// The state that is being received, and the search in its previous copy.
    current: Option<(State, Delta)>,
    done: Vec<(State, Place)>,
}

impl Worker<'_> {
    /// Waits for shards only once the queue is empty, so that many failures take one timeout.
    fn run(
        &mut self,
        queue: &Mutex<Shards>,
        fetcher: &mut Fetcher<'_>,
    ) -> Result<Failures, BackupError> {
        let mut late = BTreeSet::new();
        loop {
            let batch = next_batch(queue);
            if batch.is_empty() {
                return fetcher.fetch_all(late, self);
            }
            let mut left = batch.keys().copied().collect();
            self.shards.extend(batch);
            fetcher.fetch_ready(&mut left, self)?;
            late.extend(left);
        }
    }

    /// Adds a chunk to the current state. The directory has its listed pieces, and `data` is the rest.
    fn add_chunk(&mut self, shard: u32, mut chunk: Chunk, data: &[u8]) -> Result<(), Setback> {
        let (state, delta) = self.current.as_mut().ok_or_else(malformed)?;
        let Target { repository, meter, .. } = self.target;
        if data.is_empty() {
            delta.pass(chunk.0);
        } else {
            let read =
                |old: &Chunk, buffer: &mut [u8]| base::is_intact(repository, old, buffer, meter);
            let parts = match chunk.1.is_empty() {
                true => delta.split(data, self.usable, read)?,
                false => vec![Part::new(data)],
            };
            self.packer.add_parts(shard, &mut chunk, &parts)?;
            self.shards.entry(shard).and_modify(|it| it.1.chunks.push(chunk.clone()));
        }
        if !chunk.is_valid() {
            return Err(
                BackupError::Refused(format!("shard {shard} sent a malformed chunk")).into()
            );
        }
        state.chunks.push(chunk);
        Ok(())
    }
}

impl Sink for Worker<'_> {
    fn known(&self, shard: u32) -> (Option<(u64, u64)>, &[Chunk]) {
        let shard = &self.shards[&shard];
        (newest_of(shard), &shard.1.chunks)
    }

    fn accept(&mut self, shard: u32, event: Event<'_>) -> Result<(), Setback> {
        let (created, stored) = self.shards.get_mut(&shard).expect("the fetcher got this shard");
        match event {
            Event::Begin(head) => {
                let state = State { head, created: created.clone(), chunks: Vec::new() };
                self.current = Some((state, Delta::new(stored.previous.clone())));
                return Ok(());
            }
            Event::Chunk(chunk, data) => return self.add_chunk(shard, chunk, data),
            Event::End => {
                let state = self.current.take().map(|it| it.0);
                let state = state.filter(State::is_valid).ok_or_else(malformed)?;
                self.done.push((state.clone(), self.packer.add_state(state)?));
            }
            Event::Unchanged => self.done.extend(stored.newest.take()),
            Event::Deleted => {}
        }
        self.shards.remove(&shard);
        self.target.meter.add_shard();
        Ok(())
    }
}

impl Sink for Listing {
    fn accept(&mut self, _: u32, event: Event<'_>) -> Result<(), Setback> {
        match event {
            Event::Begin(_) => *self = Self::default(),
            Event::Chunk(_, data) => self.read_chunk(data).ok_or_else(|| {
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

pub(crate) fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}
