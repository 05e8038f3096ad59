//! Checks reads from individual nodes, whether or not they lead.
//!
//! During the faults, two connections to each node read the registers. The first uses `READONLY`
//! and may get stale values. It must see only values that were written, in a possible write order,
//! and no value may reappear. The second does not use `READONLY`, and sends reads without waiting
//! for replies. A leader that resumes from a pause, or is isolated without knowing it, therefore
//! receives reads that began long after it was replaced. Those replies are recorded in the
//! histories that must be linearizable. Once the cluster is idle at the end, all replicas must be
//! equal.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use bytes::Bytes;
use coracle_testkit::history::{Call, End, Operation, OperationId, Recorder};
use coracle_testkit::resp::encode;

use super::Seen;
use crate::Reply;
use crate::cluster::{Cluster, NODES};
use crate::history::PROBE;
use crate::random::Random;
use crate::wait::SOON;
use coracle_testkit::connection::Connection;

/// Timeout for a replica's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for the reply to a pipelined read. Longer than any pause of a node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum interval between pipelined reads.
const PROBE_PAUSE_MS_MAX: u64 = 60;

/// Pause between two reads of one replica.
const PAUSE: Duration = Duration::from_millis(4);

/// Delay before reconnecting to an unreachable node.
const AWAY_PAUSE: Duration = Duration::from_millis(50);

/// Keys per pipeline when replicas are compared.
const KEYS_PER_REQUEST: usize = 500;

/// The successive values that one connection saw for one key, each with the history position at
/// which it was first seen.
type Sequence = Vec<(Option<Bytes>, u64)>;

/// The observations of all connections to replicas.
#[derive(Debug, Default)]
pub struct Sightings {
    count: AtomicU64,
    sequences: Mutex<Vec<(SocketAddr, String, Sequence)>>,
}

impl Sightings {
    /// Returns the number of answered reads.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Checks all observations against the writes in `history`, and returns the violations.
    pub fn check(&self, history: &Recorder) -> Vec<String> {
        let written: HashMap<&[u8], HashMap<&[u8], &Operation>> =
            history.keys().map(|key| (&key[..], writes(history.history(key)))).collect();
        let nothing = HashMap::new();
        let sequences = self.sequences.lock().unwrap();
        let wrong = |(address, key, sequence): &(SocketAddr, String, Sequence)| {
            let writes = written.get(key.as_bytes()).unwrap_or(&nothing);
            let reason = check_sequence(sequence, writes).err()?;
            Some(format!("a replica, {address}, showed {key} wrongly: {reason}: {sequence:?}"))
        };
        sequences.iter().filter_map(wrong).collect()
    }
}

fn writes(history: &[Operation]) -> HashMap<&[u8], &Operation> {
    let may_have_happened = history.iter().filter(|operation| operation.end != End::Refused);
    may_have_happened
        .filter_map(|operation| match &operation.call {
            Call::Set(value, _) => Some((&value[..], operation)),
            _ => None,
        })
        .collect()
}

/// Checks that one connection to one replica could have seen this sequence of values for a key.
///
/// # Errors
/// Describes the violation.
pub fn check_sequence(
    sequence: &[(Option<Bytes>, u64)],
    writes: &HashMap<&[u8], &Operation>,
) -> Result<(), String> {
    let mut before: Option<&Operation> = None;
    let mut seen = BTreeSet::new();
    for (nth, (value, moment)) in sequence.iter().enumerate() {
        let Some(value) = value else {
            if nth > 0 {
                return Err("it went back to nothing".to_owned());
            }
            continue;
        };
        let write = *writes.get(&value[..]).ok_or(format!("no client wrote {value:?}"))?;
        if write.start > *moment {
            return Err(format!("{value:?} was seen before it was written"));
        }
        if !seen.insert(value) {
            return Err(format!("{value:?} came back"));
        }
        if let (Some(before), End::Replied(end, _)) = (before, &write.end)
            && *end < before.start
        {
            return Err(format!("{value:?} was seen after the value that replaced it"));
        }
        before = Some(write);
    }
    Ok(())
}

/// Reads registers of the replica at `address` until the clients stop.
pub(super) fn watch(
    seen: &Seen,
    address: SocketAddr,
    mut random: Random,
    keys: u64,
    key_of: impl Fn(u64) -> String,
) {
    while !seen.stop.load(Ordering::Relaxed) {
        let mut sequences: BTreeMap<String, Sequence> = BTreeMap::new();
        if let Ok(mut connection) = open(address) {
            while !seen.stop.load(Ordering::Relaxed) {
                seen.pause(PAUSE);
                let key = key_of(random.below(keys));
                let value = match connection.call(&[b"GET", key.as_bytes()]) {
                    Ok(Reply::Nil) => None,
                    Ok(Reply::Bulk(bytes)) => Some(bytes.into_owned().into()),
                    // For example `MOVED` from a node whose replica of the slot is not running yet.
                    Ok(_) => continue,
                    Err(_) => break,
                };
                seen.sightings.count.fetch_add(1, Ordering::Relaxed);
                let moment = seen.history.lock().now();
                let sequence = sequences.entry(key).or_default();
                if sequence.last().is_none_or(|(last, _)| *last != value) {
                    sequence.push((value, moment));
                }
            }
        }
        let mut all = seen.sightings.sequences.lock().unwrap();
        all.extend(sequences.into_iter().map(|(key, sequence)| (address, key, sequence)));
        drop(all);
        std::thread::sleep(AWAY_PAUSE);
    }
}

/// Sends reads to the node at `address` without waiting for replies, until the clients stop.
pub(super) fn probe(
    seen: &Seen,
    address: SocketAddr,
    mut random: Random,
    keys: u64,
    key_of: impl Fn(u64) -> String + Sync,
) {
    while !seen.stop.load(Ordering::Relaxed) {
        let opened = Connection::open(address, PROBE_TIMEOUT)
            .and_then(|connection| Ok((connection.sender()?, connection)));
        if let Ok((sender, connection)) = opened {
            let (sent, answers) = channel();
            std::thread::scope(|scope| {
                scope.spawn(|| send_probes(seen, sender, &mut random, keys, &key_of, sent));
                take_answers(seen, connection, answers);
            });
        }
        std::thread::sleep(AWAY_PAUSE);
    }
}

fn send_probes(
    seen: &Seen,
    mut stream: TcpStream,
    random: &mut Random,
    keys: u64,
    key_of: &impl Fn(u64) -> String,
    sent: Sender<OperationId>,
) {
    while !seen.stop.load(Ordering::Relaxed) {
        let key = key_of(random.below(keys));
        let id = seen.history.begin(PROBE, &key, Call::Get);
        let request = encode(&[b"GET", key.as_bytes()]);
        if stream.write_all(&request).is_err() || sent.send(id).is_err() {
            return;
        }
        std::thread::sleep(Duration::from_millis(random.below(PROBE_PAUSE_MS_MAX + 1)));
    }
}

fn take_answers(seen: &Seen, mut connection: Connection, sent: Receiver<OperationId>) {
    for id in sent {
        match connection.reply() {
            Ok(reply @ (Reply::Nil | Reply::Bulk(_))) => seen.history.replied(&id, &reply),
            // The node is not the leader.
            Ok(_) => seen.history.lock().refused(&id),
            Err(_) => return,
        }
    }
}

fn open(address: SocketAddr) -> std::io::Result<Connection> {
    let mut connection = Connection::open(address, REPLY_TIMEOUT)?;
    connection.command("READONLY")?;
    Ok(connection)
}

/// Waits until all replicas of an idle cluster are equal. Returns the differences on timeout.
pub fn compare(cluster: &Cluster) -> Vec<String> {
    let deadline = std::time::Instant::now() + SOON;
    loop {
        let contents: Vec<_> = (1..=NODES).map(|id| contents(cluster.address(id))).collect();
        let differences = differences(&contents);
        if differences.is_empty() || std::time::Instant::now() > deadline {
            return differences;
        }
        std::thread::sleep(AWAY_PAUSE);
    }
}

type Contents = std::io::Result<BTreeMap<Vec<u8>, Reply>>;

fn differences(contents: &[Contents]) -> Vec<String> {
    let mut differences = Vec::new();
    let mut all = Vec::new();
    for (nth, contents) in contents.iter().enumerate() {
        match contents {
            Ok(contents) => all.push((nth + 1, contents)),
            Err(error) => differences.push(format!("node {} can't be read: {error}", nth + 1)),
        }
    }
    let Some(((first, reference), others)) = all.split_first() else { return differences };
    for (node, contents) in others {
        let keys: BTreeSet<_> = reference.keys().chain(contents.keys()).collect();
        for key in keys {
            let (a, b) = (reference.get(key), contents.get(key));
            if a != b {
                let key = String::from_utf8_lossy(key);
                let [a, b] = [a, b].map(|value| value.map(|it| format!("{:.200}", it.to_string())));
                differences.push(format!(
                    "{key} is {a:?} at node {first} and {b:?} at node {node}, and stays so"
                ));
            }
        }
    }
    differences
}

/// Returns all keys and values in the replicas of one node.
fn contents(address: SocketAddr) -> Contents {
    let mut connection = Connection::open(address, SOON)?;
    connection.command("READONLY")?;
    let Reply::Array(keys) = connection.command("KEYS *")? else {
        return Err(std::io::Error::other("KEYS gave no array"));
    };
    let keys: Vec<Vec<u8>> = keys
        .into_iter()
        .filter_map(|key| if let Reply::Bulk(key) = key { Some(key.into_owned()) } else { None })
        .collect();
    let mut contents = BTreeMap::new();
    for keys in keys.chunks(KEYS_PER_REQUEST) {
        for key in keys {
            connection.send(&[b"GET", key])?;
        }
        for key in keys {
            contents.insert(key.clone(), connection.reply()?);
        }
    }
    Ok(contents)
}
