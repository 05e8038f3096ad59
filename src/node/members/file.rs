//! The two files in the data directory that record the node's cluster and its members.
//!
//! `members.toml` holds the member table:
//!
//! ```text
//! # comment
//! format = 4
//! voters = [1, 2, 3]          voters of every shard before its first entry, as of the first start
//!
//! [[member]]                  once for each record, in the order of the ids
//! id = 1
//! client = "10.0.0.1:7001"
//! peer = "10.0.0.1:8001"
//! admin = "10.0.0.1:9001"     if known
//! version = 3
//! removed = true              if it is
//! incarnation = "0f..."       in hexadecimal, if known
//! ```
//!
//! `cluster.toml` holds the cluster identity:
//!
//! ```text
//! format = 4
//! uuid = "0f3a...-..."        as soon as the node has found a cluster, or founded one
//! founding = true             until no replica of the node is blank
//! provisional = true          until all members are known to have the same
//! join = "10.0.0.1:8001"      where the node asks for the members, until it knows some
//! protocol = 9                the version that all members have committed
//! ```
//!
//! Both files carry the directory's format (`data_dir.rs`), which is raised when the node commits
//! to an upgrade.
//!
//! Each file is replaced atomically and durably, and stored in two copies (`sealed.rs`). The first
//! start writes `cluster.toml` first. A directory with only `members.toml` was therefore written by
//! a version without cluster identities, and is given a provisional identity.
//!
//! If both copies of one file are lost, the seal of the other file supplies the essential facts:
//! the initial voters and the cluster UUID. The other nodes supply the rest. Without those facts
//! the node refuses to start, because it could create its cluster a second time or vote in a shard
//! where it is not a voter.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use coracle_base::NodeId;
use coracle_engine::identity::{ClusterIdentity, ClusterUuid, Phase};
use coracle_engine::limits::{HOST_BYTES_MAX, MEMBER_RECORDS_MAX};
use coracle_engine::transport::members::{Floor, Knowledge, MemberRecord, MemberTable};
use coracle_engine::transport::wire::{VERSION, VERSION_MIN};
use coracle_io::runtime::host_port;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::node::data_dir::sealed::{self, Found, Identity, Seal, Text};
use crate::node::data_dir::{
    CLUSTER_FILE, DataDirError, FENCE_FILE, FORMAT, IDENTITY_FILE, MEMBERS_FILE as FILE,
    format_for, io_error, random_u128, write_identity,
};

/// Maximum file size, far more than a full member table needs.
const BYTES_MAX: u64 = (MEMBER_RECORDS_MAX * (256 + 3 * HOST_BYTES_MAX)) as u64;

const COMMENT: &str = "\
# Where the members of the cluster are reached, as this node heard last. It is written by the node: change addresses
# with its flags, add and remove members with coraclectl.
";

const CLUSTER_COMMENT: &str = "\
# Which cluster this node belongs to. It is written by the node; do not edit or copy it.
";

/// The contents of `cluster.toml`.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cluster {
    format: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    uuid: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    founding: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    provisional: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    join: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    protocol: Option<u8>,
}

impl Cluster {
    fn of(format: u32, knowledge: &Knowledge) -> Self {
        let identity = knowledge.identity;
        let complete = knowledge.member_table().floor().complete();
        Self {
            format,
            uuid: identity.map(|own| own.uuid.to_string()),
            founding: identity.is_some_and(|own| own.phase == Phase::Founding),
            provisional: identity.is_some_and(|own| !own.settled),
            join: knowledge.join.clone(),
            protocol: Some(complete),
        }
    }

    fn identity(&self) -> Result<Option<ClusterIdentity>, String> {
        let Some(uuid) = &self.uuid else { return Ok(None) };
        let uuid = uuid.parse().map_err(|flaw| format!("uuid: {flaw}"))?;
        let phase = if self.founding { Phase::Founding } else { Phase::Formed };
        Ok(Some(ClusterIdentity { uuid, phase, settled: !self.provisional }))
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    format: u32,
    voters: Vec<u64>,
    #[serde(default)]
    member: Vec<Line>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    id: u64,
    client: String,
    peer: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    admin: Option<String>,
    version: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    removed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    incarnation: Option<String>,
}

impl Line {
    fn of(record: &MemberRecord) -> Self {
        Self {
            id: record.id.0,
            client: format!("{}:{}", record.client_host, record.client_port),
            peer: format!("{}:{}", record.peer_host, record.peer_port),
            admin: record.admin.clone(),
            version: record.version,
            removed: record.removed,
            incarnation: record.incarnation.map(|number| format!("{number:032x}")),
        }
    }

    fn record(&self) -> Result<MemberRecord, String> {
        let wrong = |what: &str| format!("member {}: {what}", self.id);
        let (client_host, client_port) =
            host_port(&self.client).ok_or_else(|| wrong("client is not HOST:PORT"))?;
        let (peer_host, peer_port) =
            host_port(&self.peer).ok_or_else(|| wrong("peer is not HOST:PORT"))?;
        let incarnation = self.incarnation.as_ref().map(|text| u128::from_str_radix(text, 16));
        let record = MemberRecord {
            id: NodeId(self.id),
            version: self.version,
            removed: self.removed,
            client_host,
            client_port,
            peer_host,
            peer_port,
            admin: self.admin.clone(),
            incarnation: incarnation.transpose().map_err(|e| wrong(&e.to_string()))?,
        };
        match record.flaw() {
            Some(flaw) => Err(wrong(flaw)),
            None => Ok(record),
        }
    }
}

/// The contents of both files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) knowledge: Knowledge,
    /// Whether both copies of both files are intact. If not, they need to be rewritten.
    pub(super) whole: bool,
    /// Whether the cluster identity was just generated and is not yet stored.
    pub(super) is_drawn: bool,
}

/// Reads both files in `dir`, which must belong to `owner`. Returns `None` if the node has never
/// run. Blocking.
///
/// # Errors
/// [`DataDirError::Io`] and [`DataDirError::Members`].
pub(super) fn read(dir: &Path, owner: &Identity) -> Result<Option<Stored>, DataDirError> {
    let cluster = read_as(dir, CLUSTER_FILE, owner, parse_cluster);
    let found = read_as(dir, FILE, owner, |text| {
        let found = parse(text)?;
        match found.member_table().get(NodeId(owner.node)).and_then(|own| own.incarnation) {
            Some(other) if format!("{other:032x}") != owner.incarnation => {
                Err("it belongs to another data directory".to_owned())
            }
            _ => Ok(found),
        }
    });
    let seals = || sealed::seals(dir, &[CLUSTER_FILE, FILE], BYTES_MAX).into_iter();
    let mut seals = seals().filter(|seal| is_same_directory(&seal.owner, owner));
    let mut is_drawn = false;
    let (found, cluster) = match (found, cluster) {
        // The first start was interrupted.
        (Ok(None), Ok(None | Some(Found { value: (None, ..), .. }))) => return Ok(None),
        (Ok(Some(found)), Ok(Some(cluster))) => (found, cluster),
        (Ok(Some(found)), cluster) => {
            let uuid = match &found.seal {
                Some(seal) => seal.cluster.as_ref().and_then(|uuid| uuid.parse().ok()),
                None => {
                    cluster?;
                    let fail = io_error(dir.join(CLUSTER_FILE), "generate its identity");
                    Some(ClusterUuid::from_random(random_u128().map_err(fail)?))
                }
            };
            // Assume that the cluster is still being created: if the node stopped before that
            // finished, its replicas may be empty.
            let phase = Phase::Founding;
            let identity = uuid.map(|uuid| ClusterIdentity { uuid, phase, settled: false });
            is_drawn = found.seal.is_none();
            let value = (identity, found.value.join.clone(), VERSION_MIN);
            (found, Found { value, seal: None, whole: false })
        }
        (found, Ok(Some(cluster))) => {
            let Some(voters) = seals.find_map(|seal| seal.voters) else {
                let missing = "the file and its copy are missing".to_owned();
                let missing = DataDirError::Members { path: dir.join(FILE), reason: missing };
                return Err(found.err().unwrap_or(missing));
            };
            coracle_wal::log_warn!(
                "{} and its copy are lost: the member table will be fetched from the other nodes",
                dir.join(FILE).display()
            );
            let voters = voters.into_iter().map(NodeId).collect();
            let value = Knowledge { voters, ..Knowledge::default() };
            (Found { value, seal: None, whole: false }, cluster)
        }
        (Err(error), _) | (_, Err(error)) => return Err(error),
    };
    let (identity, join, complete) = cluster.value;
    let mut knowledge = Knowledge { identity, join, ..found.value };
    // An older directory gets the lowest floor. It is not whole, because its files do not say so yet.
    let committed = (VERSION_MIN..=VERSION).rfind(|version| format_for(*version) <= owner.format);
    let floor = Floor::new(committed.unwrap_or(VERSION_MIN), complete);
    knowledge.member_table_mut().set_floor(floor);
    // A seal can stand in for a lost identity file, so it must have the current number of cores.
    let is_current = |seal: &Seal| seal.owner.cores == owner.cores;
    let are_current = found.seal.iter().chain(&cluster.seal).all(is_current);
    let whole = found.whole && cluster.whole && are_current && committed == Some(floor.committed());
    Ok(Some(Stored { knowledge, is_drawn, whole }))
}

/// Compares two identities, ignoring their format versions and numbers of cores. While those
/// change, the files of one directory can disagree about them.
fn is_same_directory(one: &Identity, other: &Identity) -> bool {
    Identity { format: other.format, cores: other.cores, ..one.clone() } == *other
}

/// Reads the member table from another node's data directory. Returns `None` if it is missing or
/// unreadable.
pub(super) fn read_member_table(dir: &Path) -> Option<MemberTable> {
    let found = sealed::peek(dir, FILE, BYTES_MAX, |text| parse(&text.body).ok())?;
    Some(found.member_table().clone())
}

fn read_as<T>(
    dir: &Path,
    name: &str,
    owner: &Identity,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<Found<T>>, DataDirError> {
    let parse = |text: &Text| match &text.seal {
        Some(seal) if !is_same_directory(&seal.owner, owner) => {
            Err(format!("it belongs to {}", seal.owner.name()))
        }
        _ => parse(&text.body),
    };
    sealed::read(dir, name, BYTES_MAX, parse).map_err(|error| match error {
        DataDirError::Damaged { path, reason } => DataDirError::Members { path, reason },
        error => error,
    })
}

fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    sealed::parse_toml(text, FORMAT)?.map_err(|format| {
        format!("it has format {format}, but this version supports up to {FORMAT}")
    })
}

/// Returns the identity, the join address, and the complete version of the floor.
fn parse_cluster(text: &str) -> Result<(Option<ClusterIdentity>, Option<String>, u8), String> {
    let cluster: Cluster = parse_toml(text)?;
    Ok((cluster.identity()?, cluster.join, cluster.protocol.unwrap_or(VERSION_MIN)))
}

fn parse(text: &str) -> Result<Knowledge, String> {
    let content: Content = parse_toml(text)?;
    if content.member.len() > MEMBER_RECORDS_MAX {
        return Err(format!("it has more than {MEMBER_RECORDS_MAX} members"));
    }
    let mut table = MemberTable::default();
    for line in &content.member {
        let record = line.record()?;
        if table.get(record.id).is_some() {
            return Err(format!("member {} is listed twice", record.id));
        }
        table.merge([record]);
    }
    let voters = content.voters.into_iter().map(NodeId).collect();
    Ok(Knowledge { voters, ..Knowledge::default() }.with_member_table(table))
}

/// Durably rewrites the files in which `now` differs from `before`, the state on disk. Blocking.
///
/// The member table is written before the identity, so that a node that knows its cluster also
/// knows other members. The first start uses the opposite order. If the format version increases,
/// the directory's identity file is written before both.
///
/// # Errors
/// [`DataDirError::Io`]. Files that were not yet replaced keep their previous contents.
pub(crate) fn write(
    (dir, owner): (&Path, &Identity),
    before: Option<&Knowledge>,
    now: &Knowledge,
) -> Result<(), DataDirError> {
    let fail = |name| io_error(dir.join(name), "write it");
    if let Some(fence) = now.member_table().fence() {
        write_fence(dir, &fence.to_string()).map_err(fail(FENCE_FILE))?;
    }
    let floor = now.member_table().floor();
    let old_floor = before.map(|before| before.member_table().floor());
    let mut owner = owner.clone();
    if owner.format < format_for(floor.committed()) {
        owner.format = format_for(floor.committed());
        if old_floor.is_none_or(|old| old.committed() < floor.committed()) {
            write_identity(dir, &owner).map_err(fail(IDENTITY_FILE))?;
        }
    }
    let seal = Seal {
        owner,
        voters: Some(now.voters.iter().map(|id| id.0).collect()),
        cluster: now.identity.map(|own| own.uuid.to_string()),
    };
    let Some(before) = before else {
        write_cluster(dir, &seal, now)?;
        return write_member_table(dir, &seal, now);
    };
    // The member table's seal also includes the cluster UUID.
    let uuid = |knowledge: &Knowledge| knowledge.identity.map(|own| own.uuid);
    if (&before.voters, old_floor, uuid(before)) != (&now.voters, Some(floor), uuid(now))
        || before.member_table().records().ne(now.member_table().records())
    {
        write_member_table(dir, &seal, now)?;
    }
    if (before.identity, &before.join) != (now.identity, &now.join) || old_floor != Some(floor) {
        write_cluster(dir, &seal, now)?;
    }
    Ok(())
}

fn write_fence(dir: &Path, reason: &str) -> io::Result<()> {
    let mut file = File::create(dir.join(FENCE_FILE))?;
    writeln!(file, "{reason}")?;
    file.sync_all()?;
    File::open(dir)?.sync_all()
}

fn write_cluster(dir: &Path, seal: &Seal, knowledge: &Knowledge) -> Result<(), DataDirError> {
    write_as(dir, CLUSTER_FILE, seal, CLUSTER_COMMENT, &Cluster::of(seal.owner.format, knowledge))
}

fn write_member_table(dir: &Path, seal: &Seal, knowledge: &Knowledge) -> Result<(), DataDirError> {
    let content = Content {
        format: seal.owner.format,
        voters: knowledge.voters.iter().map(|id| id.0).collect(),
        member: knowledge.member_table().records().map(Line::of).collect(),
    };
    write_as(dir, FILE, seal, COMMENT, &content)
}

fn write_as(
    dir: &Path,
    name: &str,
    seal: &Seal,
    comment: &str,
    content: &impl Serialize,
) -> Result<(), DataDirError> {
    let written = sealed::write(dir, name, seal, comment, content);
    written.map_err(io_error(dir.join(name), "write it"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    const OWN: u128 = 7;

    fn owner(node: u64, number: u128) -> Identity {
        let text = format!(
            "format = 4\ncluster_id = 'c'\nnode = {node}\ncores = 1\nshards = 4\nincarnation = '{number:032x}'"
        );
        toml::from_str(&text).unwrap()
    }

    fn stored() -> Knowledge {
        let mut table = MemberTable::default();
        let mut first = MemberRecord::new(NodeId(1), ("a.example", 7001), ("[::1]", 8001));
        first.admin = Some("127.0.0.1:9001".to_owned());
        first.incarnation = Some(OWN);
        table.put(first).unwrap();
        let mut second = MemberRecord::new(NodeId(2), ("b", 1), ("b", 2));
        second.removed = true;
        table.put(second).unwrap();
        let uuid = ClusterUuid::from_random(7);
        let identity = Some(ClusterIdentity { uuid, phase: Phase::Formed, settled: true });
        let join = Some("a.example:8001".to_owned());
        Knowledge::new(identity, vec![NodeId(1)], join, table)
    }

    fn put(dir: &Path, before: Option<&Knowledge>, now: &Knowledge) {
        write((dir, &owner(1, OWN)), before, now).unwrap();
    }

    fn get(dir: &Path) -> Result<Option<Stored>, DataDirError> {
        read(dir, &owner(1, OWN))
    }

    #[track_caller]
    fn knows(dir: &Path, knowledge: &Knowledge, whole: bool) {
        let stored = Stored { knowledge: knowledge.clone(), whole, is_drawn: false };
        assert_eq!(get(dir).unwrap(), Some(stored));
    }

    #[test]
    fn a_member_table_round_trips_through_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(get(dir.path()).unwrap(), None);
        put(dir.path(), None, &stored());
        knows(dir.path(), &stored(), true);
        let joined = Knowledge { voters: Vec::new(), join: None, ..stored() };
        put(dir.path(), Some(&stored()), &joined);
        knows(dir.path(), &joined, true);
        let blank = Knowledge { identity: None, ..joined.clone() };
        put(dir.path(), Some(&joined), &blank);
        knows(dir.path(), &blank, true);
    }

    #[test]
    fn committing_to_an_upgrade_raises_the_format_of_all_files() {
        let dir = tempfile::tempdir().unwrap();
        write_identity(dir.path(), &owner(1, OWN)).unwrap();
        let mut before = None;
        for (floor, format) in
            [(Floor::new(9, 9), 4), (Floor::new(10, 9), 5), (Floor::new(10, 10), 5)]
        {
            let mut now = stored();
            now.member_table_mut().set_floor(floor);
            put(dir.path(), before.as_ref(), &now);
            for file in fs::read_dir(dir.path()).unwrap() {
                let text = fs::read_to_string(file.unwrap().path()).unwrap();
                assert!(text.contains(&format!("\nformat = {format}\n")), "{floor:?}: {text}");
            }
            let (owner, _) = crate::node::data_dir::read_identity(dir.path()).unwrap().unwrap();
            let found = read(dir.path(), &owner).unwrap().unwrap();
            assert!(found.whole && found.knowledge == now, "{floor:?}: {found:?}");
            before = Some(now);
        }
    }

    #[test]
    fn a_crash_after_raising_the_format_leaves_the_node_committed() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), None, &stored());
        let found = read(dir.path(), &Identity { format: 5, ..owner(1, OWN) }).unwrap().unwrap();
        assert_eq!(found.knowledge.identity, stored().identity);
        assert_eq!(found.knowledge.member_table().floor(), Floor::new(10, 9));
    }

    #[test]
    fn an_old_format_is_read_with_the_lowest_floor_and_raised_by_the_next_write() {
        for format in 1..=3 {
            let dir = tempfile::tempdir().unwrap();
            let old = Identity { format, ..owner(1, OWN) };
            put(dir.path(), None, &stored());
            write_identity(dir.path(), &old).unwrap();
            let found = read(dir.path(), &old).unwrap().unwrap();
            assert!(!found.whole && found.knowledge == stored(), "{found:?}");
            write((dir.path(), &old), None, &found.knowledge).unwrap();
            let (raised, _) = crate::node::data_dir::read_identity(dir.path()).unwrap().unwrap();
            assert_eq!(raised, owner(1, OWN));
        }
    }

    #[test]
    fn a_directory_of_a_version_without_identities_gets_a_provisional_one() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), None, &stored());
        for name in [CLUSTER_FILE, "cluster.copy", "members.copy"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }
        let file = dir.path().join(FILE);
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.split_once('\n').unwrap().1).unwrap();
        let found = get(dir.path()).unwrap().unwrap();
        assert!(found.is_drawn && !found.whole);
        let identity = found.knowledge.identity.unwrap();
        assert!(!identity.settled && identity.phase == Phase::Founding);
        assert_eq!(found.knowledge.member_table(), stored().member_table());
        // Simulate a start that was interrupted before it wrote both files.
        fs::remove_file(file).unwrap();
        assert_eq!(get(dir.path()).unwrap(), None);
        put(dir.path(), None, &Knowledge::default());
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::remove_file(dir.path().join("members.copy")).unwrap();
        assert_eq!(get(dir.path()).unwrap(), None);
    }

    #[test]
    fn a_file_that_is_damaged_in_any_place_is_replaced_by_its_copy() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), None, &stored());
        for name in [FILE, CLUSTER_FILE, "members.copy", "cluster.copy"] {
            let path = dir.path().join(name);
            let whole = fs::read(&path).unwrap();
            for at in (0..whole.len()).step_by(5) {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&path, flipped).unwrap();
                assert_eq!(get(dir.path()).unwrap().unwrap().knowledge, stored(), "{name}, {at}");
                fs::write(&path, &whole[..at]).unwrap();
                assert_eq!(get(dir.path()).unwrap().unwrap().knowledge, stored(), "{name}, {at}");
            }
            fs::write(path, whole).unwrap();
        }
        knows(dir.path(), &stored(), true);
        let other = tempfile::tempdir().unwrap();
        write((other.path(), &owner(2, 8)), None, &Knowledge::default()).unwrap();
        for name in [FILE, CLUSTER_FILE] {
            fs::copy(other.path().join(name), dir.path().join(name)).unwrap();
            knows(dir.path(), &stored(), false);
        }
    }

    #[test]
    fn what_is_lost_for_good_is_known_from_the_seal_of_the_other_file() {
        let lose = |dir: &Path, name: &str| {
            for name in [format!("{name}.toml"), format!("{name}.copy")] {
                fs::write(dir.join(name), [0; 100]).unwrap();
            }
        };
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), None, &stored());
        lose(dir.path(), "members");
        knows(dir.path(), &stored().with_member_table(MemberTable::default()), false);
        lose(dir.path(), "cluster");
        let message = get(dir.path()).unwrap_err().to_string();
        assert!(message.contains("cluster.toml") || message.contains("members.toml"), "{message}");

        put(dir.path(), None, &stored());
        lose(dir.path(), "cluster");
        let found = get(dir.path()).unwrap().unwrap();
        let uuid = |knowledge: Knowledge| knowledge.identity.map(|own| own.uuid);
        assert_eq!(uuid(found.knowledge), uuid(stored()));
        assert!(!found.is_drawn && !found.whole);
    }

    #[test]
    fn what_makes_no_sense_is_refused_with_the_file_and_what_to_do() {
        let dir = tempfile::tempdir().unwrap();
        put(dir.path(), None, &stored());
        for name in ["cluster.copy", "members.copy"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }
        let by_hand = |name: &str| {
            let text = fs::read_to_string(dir.path().join(name)).unwrap();
            let text = text.split_once('\n').unwrap().1.to_owned();
            fs::write(dir.path().join(name), &text).unwrap();
            text
        };
        by_hand(CLUSTER_FILE);
        let (path, text) = (dir.path().join(FILE), by_hand(FILE));
        let refused = |content: Vec<u8>| {
            fs::write(&path, content).unwrap();
            let error = get(dir.path()).unwrap_err();
            assert!(matches!(error, DataDirError::Members { .. }), "{error}");
            let message = error.to_string();
            assert!(message.contains("members.toml") && message.contains("restore"), "{message}");
            message
        };
        assert!(
            refused(text.replace("format = 4", "format = 99\nmore = 1").into())
                .contains("format 99")
        );
        refused(text.replace("id = 2", "id = 1").into());
        refused(text.replace("id = 2", "id = 0").into());
        refused(text.replace("\"b:1\"", "\"b\"").into());
        refused(text.replace("\"b:1\"", "\"b c:1\"").into());
        refused(text.replace("voters", "electors").into());
        refused(text[..text.len() - 20].into());
        refused(vec![0xFF; 100]);
        refused(vec![b'#'; BYTES_MAX as usize + 1]);
        refused(Vec::new());
        fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
        assert_eq!(get(dir.path()).unwrap().unwrap().knowledge, stored(), "as an editor left it");
        for bad in ["", "format = 1\nuuid = '7'", "format = 1\nmore = 1", "format = 99"] {
            fs::write(dir.path().join(CLUSTER_FILE), bad).unwrap();
            let message = get(dir.path()).unwrap_err().to_string();
            assert!(message.contains("cluster.toml") && message.contains("restore"), "{message}");
        }
    }
}
