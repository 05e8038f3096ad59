//! The contents of manifests and packs, as `docs/backup-format.md` specifies them. The names and the
//! order of the fields are part of the format.

use std::collections::BTreeMap;

use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::limits::{SNAPSHOT_CHUNKS_MAX, TERM_MAX};
use coracle_engine::snapshot::SnapshotId;
use coracle_shard::directory::FIRST_CREATED;
use coracle_shard::limits::{SNAPSHOT_CHUNK_BYTES_MAX, SNAPSHOT_INDEX_MAX};
use coracle_shard::machine::layers::Layer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::limits::{INDEX_BYTES_MAX, PIECES_MAX};
use super::{BackupInfo, MissingShard};
use crate::app::Commitments;
use crate::catalog::messages::{decode, encode};
use crate::limits::SHARDS_MAX;
use crate::shards::{ShardSpec, check_name};

/// The format version of packs, and of manifests that Coracle 0.3 can restore.
pub(super) const VERSION: u32 = 1;
/// The format version of manifests with a [`Cluster::protocol`] or [missing](Manifest::missing) shards.
const VERSION_EXTENDED: u32 = 2;
/// The format version of manifests whose states Coracle 0.4 cannot read.
const VERSION_RULES: u32 = 3;
const MAGIC: &[u8; 8] = b"CRCLBKUP";

/// The size of the version, the length, the checksum and the magic at the end of each file.
pub(super) const TRAILER_BYTES: usize = 20;

/// The description of a backup.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) number: u32,
    pub(crate) began_unix_ms: u64,
    pub(crate) cluster: Cluster,
    /// The catalog's next id, or 0 without a catalog.
    pub(crate) next_shard: u32,
    pub(crate) shards: usize,
    pub(crate) bytes: u64,
    pub(crate) packs: BTreeMap<PackId, PackUse>,
    /// The shards that could not be copied.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) missing: BTreeMap<u32, Missing>,
}

/// A shard that a backup could not copy.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Missing {
    pub(crate) created: Option<Created>,
    pub(crate) reason: String,
    /// The start of the earlier backup whose copy this one has instead, if there is one.
    pub(crate) copied_unix_ms: Option<u64>,
}

/// The properties of a cluster that a backup keeps.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) uuid: String,
    pub(crate) fixed_shards: u32,
    pub(crate) kinds: Commitments,
    /// The peer protocol version whose formats its states may have, if Coracle 0.3 lacks that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) protocol: Option<u8>,
}

impl Cluster {
    /// The lowest value of [`Self::protocol`] with which states may have the rules of Coracle 0.5.
    pub(super) const PROTOCOL_RULES: u8 = 10;
}

/// A pack that a backup needs.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct PackUse {
    pub(crate) bytes: u64,
    /// The start and end of each range of the pack's states that belong to the backup.
    pub(crate) states: Vec<(usize, usize)>,
}

/// The number of the backup that wrote a pack, and a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId(pub(crate) u32, pub(crate) u64);

/// The index at the end of a pack.
#[derive(Serialize, Deserialize)]
pub(super) struct Index {
    pub(super) id: PackId,
    pub(super) cluster_uuid: String,
    pub(super) states: Vec<State>,
    /// The new chunks of the shards whose copies were unfinished, for resuming.
    pub(super) loose: BTreeMap<u32, Vec<Chunk>>,
}

/// The state of a shard after one entry.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) head: Head,
    /// `None` for a fixed shard.
    pub(crate) created: Option<Created>,
    pub(crate) chunks: Vec<Chunk>,
}

/// The position of a state, and the layers that wrote it.
#[derive(Clone, Serialize, Deserialize)]
pub struct Head {
    pub(crate) shard: u32,
    /// The last entry in the state.
    pub index: u64,
    pub(crate) term: u64,
    pub(crate) layers: Vec<String>,
}

/// A shard's entry in the catalog.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Created {
    pub(crate) name: String,
    pub(crate) kind: String,
    pub(crate) parameters: Vec<u8>,
    pub(crate) replicas: Option<usize>,
}

/// A chunk of a state. It has several pieces if it has changed from one backup to the next.
#[derive(Clone, Serialize, Deserialize)]
pub struct Chunk(pub(crate) Fingerprint, pub(crate) Vec<Piece>);

/// The length of a chunk, the CRC-32 of its start, and its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fingerprint(pub(crate) u32, pub(crate) u32, pub(crate) u128);

/// Consecutive bytes in a pack.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Piece {
    pub(crate) pack: PackId,
    pub(crate) at: u32,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

impl Manifest {
    pub(crate) fn info(&self) -> BackupInfo {
        let own = self.packs.iter().filter(|(id, _)| id.0 == self.number);
        let missing = self.missing.iter().map(|(id, it)| MissingShard {
            id: *id,
            name: it.created.as_ref().map(|it| it.name.clone()),
            reason: it.reason.clone(),
            copied_unix_ms: it.copied_unix_ms,
        });
        BackupInfo {
            number: self.number,
            cluster: self.cluster.name.clone(),
            cluster_uuid: self.cluster.uuid.clone(),
            began_unix_ms: self.began_unix_ms,
            shards: self.shards,
            bytes: self.bytes,
            added_bytes: own.fold(0, |sum, (_, pack)| pack.bytes.saturating_add(sum)),
            missing: missing.collect(),
        }
    }

    pub(super) fn format(&self) -> u32 {
        match self.cluster.protocol {
            Some(Cluster::PROTOCOL_RULES..) => VERSION_RULES,
            None if self.missing.is_empty() => VERSION,
            _ => VERSION_EXTENDED,
        }
    }

    /// Returns when the state of `shard` at this place was taken, if the backup has that state.
    pub(super) fn time_of(&self, shard: u32, (pack, at): (PackId, usize)) -> Option<u64> {
        self.packs.get(&pack)?.states.iter().find(|(start, end)| (*start..*end).contains(&at))?;
        self.missing.get(&shard).map_or(Some(self.began_unix_ms), |it| it.copied_unix_ms)
    }

    /// Returns the fixed shards of which it has no copy at all.
    pub(crate) fn lost_fixed_shards(&self) -> impl Iterator<Item = u32> {
        let fixed = self.missing.range(..self.cluster.fixed_shards);
        fixed.filter(|(_, it)| it.copied_unix_ms.is_none()).map(|(id, _)| *id)
    }

    /// Returns true if `states`, ordered by id, are all the shards of one cluster.
    pub(super) fn is_complete_with(&self, states: &[State]) -> bool {
        let fixed = self.cluster.fixed_shards;
        let mut names = std::collections::BTreeSet::new();
        let lost = std::collections::BTreeSet::from_iter(self.lost_fixed_shards());
        let copied = (0..fixed).filter(|id| !lost.contains(id));
        states.len() == self.shards
            && fixed <= SHARDS_MAX
            && (self.next_shard == 0 || self.next_shard >= FIRST_CREATED.0)
            && states.is_sorted_by(|a, b| a.head.shard < b.head.shard)
            && states.iter().filter(|it| it.created.is_none()).map(|it| it.head.shard).eq(copied)
            && states.iter().flat_map(State::pieces).all(|it| self.packs.contains_key(&it.pack))
            && states.iter().all(|State { head, created, .. }| {
                let is_assigned = (FIRST_CREATED.0..self.next_shard).contains(&head.shard);
                created.as_ref().is_none_or(|it| is_assigned && names.insert(&it.name))
            })
    }
}

impl PackId {
    pub(super) fn file_name(self) -> String {
        format!("{:08}-{:016x}.pack", self.0, self.1)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let (number, random) = name.strip_suffix(".pack")?.split_once('-')?;
        let id = Self(number.parse().ok()?, u64::from_str_radix(random, 16).ok()?);
        (id.file_name() == name).then_some(id)
    }
}

impl Index {
    pub(super) fn is_valid(&self) -> bool {
        self.states.iter().all(State::is_valid)
            && self.loose.values().flatten().all(Chunk::is_valid)
    }
}

impl State {
    pub(super) fn is_valid(&self) -> bool {
        self.head.is_valid()
            && self.created.as_ref().is_none_or(|it| it.check().is_ok())
            && self.chunks.len() <= SNAPSHOT_CHUNKS_MAX
            && self.chunks.iter().all(Chunk::is_valid)
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.chunks.iter().flat_map(|chunk| &chunk.1)
    }
}

impl Head {
    pub(crate) fn new(SnapshotId { shard, index, term }: SnapshotId, layers: &[Layer]) -> Self {
        let layers = layers.iter().map(Layer::to_string).collect();
        Self { shard: shard.0, index: index.0, term: term.0, layers }
    }

    pub(crate) fn is_valid(&self) -> bool {
        // The restored shard needs room to continue.
        (1..SNAPSHOT_INDEX_MAX / 2).contains(&self.index)
            && (1..TERM_MAX / 2).contains(&self.term)
            && self.layers().len() == self.layers.len()
    }

    pub(crate) fn id(&self) -> SnapshotId {
        SnapshotId {
            shard: ShardId(self.shard),
            index: LogIndex(self.index),
            term: Term(self.term),
        }
    }

    pub(crate) fn layers(&self) -> Vec<Layer> {
        self.layers.iter().filter_map(|name| name.parse().ok()).collect()
    }
}

impl Created {
    pub(crate) fn spec(&self) -> ShardSpec {
        let (kind, parameters) = (self.kind.clone(), self.parameters.clone().into());
        ShardSpec { kind, parameters, replicas: self.replicas }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        check_name("shard", &self.name).and_then(|()| self.spec().check())
    }
}

impl Chunk {
    pub(crate) fn len(&self) -> usize {
        self.0.0 as usize
    }

    pub(super) fn is_valid(&self) -> bool {
        (1..=SNAPSHOT_CHUNK_BYTES_MAX).contains(&self.len())
            && self.1.len() <= PIECES_MAX
            && self.1.iter().map(|piece| u64::from(piece.len)).sum::<u64>() == self.len() as u64
    }
}

impl Fingerprint {
    pub(crate) fn of(chunk: &[u8]) -> Self {
        let start = crc32fast::hash(&chunk[..chunk.len().min(64)]);
        Self(chunk.len() as u32, start, xxhash_rust::xxh3::xxh3_128(chunk))
    }
}

/// Why the end of a file cannot be decoded.
#[derive(Debug)]
pub(super) enum Flaw {
    Damaged(&'static str),
    Version(u32),
}

/// Encodes `value` with a trailer.
pub(super) fn seal(value: &impl Serialize, version: u32) -> Vec<u8> {
    let mut out = Vec::from(encode(value));
    out.extend([version, out.len() as u32].map(u32::to_le_bytes).as_flattened());
    out.extend(crc32fast::hash(&out).to_le_bytes());
    out.extend(MAGIC);
    out
}

fn field(trailer: &[u8; TRAILER_BYTES], nth: usize) -> u32 {
    u32::from_le_bytes(trailer.as_chunks().0[nth])
}

/// Returns the size of the value that ends with `trailer`, including the trailer.
pub(super) fn sealed_bytes(trailer: &[u8; TRAILER_BYTES]) -> Result<usize, Flaw> {
    match field(trailer, 1) as usize {
        bytes @ ..=INDEX_BYTES_MAX if trailer.ends_with(MAGIC) => Ok(bytes + TRAILER_BYTES),
        _ => Err(Flaw::Damaged("its end is damaged or cut off")),
    }
}

/// Decodes the result of [`seal`].
pub(super) fn unseal<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Flaw> {
    let (body, trailer) = bytes.split_last_chunk().ok_or(Flaw::Damaged("it is truncated"))?;
    if crc32fast::hash(&bytes[..body.len() + 8]) != field(trailer, 2) {
        return Err(Flaw::Damaged("its checksum is wrong"));
    }
    match field(trailer, 0) {
        VERSION..=VERSION_RULES => decode(body).ok_or(Flaw::Damaged("it is malformed")),
        other => Err(Flaw::Version(other)),
    }
}
