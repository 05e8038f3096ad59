//! `starts` in a data directory: the node's recent starts, and the latest start of each peer. They reveal a
//! node that runs on an old copy of its directory.
//!
//! It is a [record file](super::record_file) with one record, whose numbers have 8 bytes:
//!
//! ```text
//! record = cluster UUID or 0 (16) | origin | count | number of ids | id ... | seen ...
//! seen   = node | origin | number | id
//! ```
//!
//! | case | handling |
//! |---|---|
//! | the directory comes from an older release | its history has the incarnation as its origin, so that a copy from before the upgrade is detected too |
//! | the file is lost or damaged | a history with a random origin begins, which all peers accept |
//! | the file cannot be written | the node greets with its stored history. Peers must never learn of a start that it could forget |
//! | the node has another cluster or a new address | it forgets the starts of its peers, because it may be part of a clone |
//!
//! All functions block.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut};
use coracle_base::NodeId;
use coracle_engine::identity::ClusterIdentity;
use coracle_engine::limits::STARTS_KEPT;
use coracle_engine::transport::members::{KnownStart, StartHistory, Starts};

use super::record_file::{self, End};
use super::{format_for, random_u128};

const FILE: &str = "starts";
const MAGIC: &[u8] = b"CRCLSTRT";

/// The first format whose directories have always had this file.
const SINCE_FORMAT: u32 = format_for(10);

/// The state of a data directory when its node starts.
#[derive(Clone, Copy)]
pub(in crate::node) struct Directory<'a> {
    pub(in crate::node) path: &'a Path,
    pub(in crate::node) format: u32,
    pub(in crate::node) incarnation: u128,
    pub(in crate::node) cluster: Option<ClusterIdentity>,
    /// Whether the node has a new address, which not all members have accepted yet.
    pub(in crate::node) has_moved: bool,
}

/// Stores a new start, and returns what the file then holds.
pub(in crate::node) fn add_start(dir: Directory<'_>) -> io::Result<Starts> {
    let random = random_u128()?;
    let (id, random_origin) = (random as u64, (random >> 64) as u64);
    let mut found = None;
    let end = record_file::read(&dir.path.join(FILE), MAGIC, |body| {
        found = Some(decode(body)?);
        Some(())
    });
    let stored = match found {
        Some((uuid, starts)) if uuid == uuid_of(dir.cluster) && !dir.has_moved => starts,
        Some((_, starts)) => Starts { own: starts.own, ..Starts::default() },
        None => {
            let is_first = matches!(end, Ok(End::Whole)) && dir.format < SINCE_FORMAT;
            let origin = if is_first { dir.incarnation as u64 } else { random_origin };
            Starts { own: StartHistory { origin, ..StartHistory::default() }, ..Starts::default() }
        }
    };
    let mut starts = stored.clone();
    starts.own.push(id);
    if let Err(error) = write(dir.path, dir.cluster, &starts) {
        coracle_wal::log_warn!(
            "this start is not recorded in {}: {error}",
            dir.path.join(FILE).display()
        );
        return Ok(stored);
    }
    Ok(starts)
}

/// Replaces the file, durably.
pub(in crate::node) fn write(
    dir: &Path,
    cluster: Option<ClusterIdentity>,
    starts: &Starts,
) -> io::Result<()> {
    record_file::replace(&dir.join(FILE), MAGIC, &encode(uuid_of(cluster), starts)).map(drop)
}

fn uuid_of(cluster: Option<ClusterIdentity>) -> u128 {
    cluster.map_or(0, |identity| identity.uuid.to_bits())
}

fn encode(uuid: u128, Starts { own, seen }: &Starts) -> Vec<u8> {
    let mut numbers = vec![own.origin, own.count, own.recent.len() as u64];
    numbers.extend(&own.recent);
    for (node, start) in seen {
        numbers.extend([node.0, start.origin, start.number, start.id]);
    }
    let mut body = uuid.to_le_bytes().to_vec();
    for number in numbers {
        body.put_u64_le(number);
    }
    body
}

fn decode(mut body: &[u8]) -> Option<(u128, Starts)> {
    let uuid = body.try_get_u128_le().ok()?;
    let [origin, count, ids] = take_numbers(&mut body)?;
    if ids > STARTS_KEPT as u64 {
        return None;
    }
    let recent = (0..ids).map(|_| body.try_get_u64_le().ok()).collect::<Option<_>>()?;
    let mut starts = Starts { own: StartHistory { origin, count, recent }, ..Starts::default() };
    while !body.is_empty() {
        let [node, origin, number, id] = take_numbers(&mut body)?;
        starts.seen.insert(NodeId(node), KnownStart { origin, number, id });
    }
    Some((uuid, starts))
}

fn take_numbers<const N: usize>(body: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = body.try_get_u64_le().ok()?;
    }
    Some(numbers)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use coracle_engine::identity::ClusterUuid;

    use super::*;

    const SEEN: (NodeId, KnownStart) = (NodeId(2), KnownStart { origin: 3, number: 4, id: 5 });

    fn cluster(uuid: u128) -> Option<ClusterIdentity> {
        Some(ClusterIdentity::founded(ClusterUuid::from_bits(uuid)))
    }

    fn directory(path: &Path) -> Directory<'_> {
        let format = SINCE_FORMAT - 1;
        Directory { path, format, incarnation: 77, cluster: cluster(9), has_moved: false }
    }

    #[test]
    fn the_record_matches_its_golden_bytes() {
        let own = StartHistory { origin: 6, count: 7, recent: vec![8] };
        let starts = Starts { own, seen: [SEEN].into() };
        let golden = [9, 0, 6, 7, 1, 8, 2, 3, 4, 5].map(u64::to_le_bytes).concat();
        assert_eq!(encode(9, &starts), golden);
        assert_eq!(decode(&golden), Some((9, starts)));
        assert_eq!(decode(&golden[..golden.len() - 1]), None);
    }

    #[test]
    fn the_starts_of_peers_are_kept_unless_the_node_may_be_a_clone() -> io::Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = directory(temporary.path());
        let clones =
            [Directory { has_moved: true, ..dir }, Directory { cluster: cluster(1), ..dir }];
        for (next, is_kept) in [(dir, true), (clones[0], false), (clones[1], false)] {
            let before = Starts { seen: [SEEN].into(), ..add_start(dir)? };
            write(dir.path, dir.cluster, &before)?;
            let after = add_start(next)?;
            assert_eq!(after.own.recent[1..], before.own.recent);
            assert_eq!(after.seen == before.seen, is_kept);
        }
        Ok(())
    }

    #[test]
    fn a_lost_file_begins_another_history() -> io::Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = directory(temporary.path());
        assert_eq!(add_start(dir)?.own.origin, 77);
        fs::write(dir.path.join(FILE), "damaged")?;
        assert_ne!(add_start(dir)?.own.origin, 77);
        fs::remove_file(dir.path.join(FILE))?;
        assert_ne!(add_start(Directory { format: SINCE_FORMAT, ..dir })?.own.origin, 77);
        Ok(())
    }

    #[test]
    fn a_start_that_cannot_be_stored_is_not_announced() -> io::Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = directory(temporary.path());
        let stored = add_start(dir)?;
        fs::create_dir(dir.path.join(FILE).with_extension("new"))?;
        assert_eq!(add_start(dir)?, stored);
        Ok(())
    }
}
