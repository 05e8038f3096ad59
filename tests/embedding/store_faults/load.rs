//! Clients that run during the faults, and the checks of what they saw and wrote.
//!
//! Every request must succeed: the clients retry for longer than any outage lasts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use coracle::{Client, Error, ShardId};
use coracle_testkit::history::{Call, Reply};

use super::cluster::{Cluster, NODES};
use super::logic::{self, ANY, Contents, DONE};
use super::node::{SEGMENT_MIB, SHARDS};
use crate::embedding::cluster::open;
use crate::support::history::{History, LAST};
use crate::support::random::Random;
use crate::support::wait;

const REGISTER_CLIENTS: usize = 3;
const REGISTERS: u64 = 3;
/// Registers are replaced after this many operations, which keeps their histories decidable.
const OPERATIONS_PER_GENERATION: u64 = 1000;
const BULK: &str = "bulk";
const BULK_WINDOW: u64 = 4;
const BULK_VALUE_BYTES: usize = 4000;

/// Sends numbered commands, each exactly once.
struct Writer {
    client: Client,
    name: String,
    /// The number of commands that were sent to each shard.
    sent: BTreeMap<ShardId, u64>,
}

impl Writer {
    fn new(cluster: &Cluster, name: impl Into<String>) -> Self {
        Self { client: cluster.connect(), name: name.into(), sent: BTreeMap::new() }
    }

    fn send(
        &mut self,
        shard: ShardId,
        [key, expected, value]: [&str; 3],
    ) -> coracle::Call<Bytes, Error> {
        let number = self.sent.entry(shard).or_default();
        *number += 1;
        open::<Bytes>(&self.client, shard)
            .write(format!("{} {number} {key} {expected} {value}", self.name))
    }
}

#[derive(Default)]
struct Shared {
    history: History,
    /// The bulk keys with lower numbers are acknowledged.
    bulk_keys: AtomicU64,
    is_stopped: AtomicBool,
}

impl Shared {
    /// Reads a register, and records the operation.
    fn read(&self, client: &Client, id: usize, key: &str) -> Bytes {
        let operation = self.history.begin(id, key, Call::Get);
        let value = get(client, client.shard_of(key.as_bytes()), key);
        let reply = if value.is_empty() { Reply::Nil } else { Reply::Value(value.clone()) };
        self.history.lock().replied(&operation, reply);
        value
    }

    /// Gets, puts and compares-and-sets a few keys that all clients share.
    fn use_registers(&self, writer: &mut Writer, id: usize, mut random: Random) {
        while !self.is_stopped.load(SeqCst) {
            let generation = self.history.replies() / OPERATIONS_PER_GENERATION;
            let key = format!("register/{generation}/{}", random.below(REGISTERS));
            let value = format!("v{:x}", random.bits());
            let old = self.read(&writer.client, id, &key);
            let (expected, call) = match old.is_empty() || random.below(2) == 0 {
                true => (ANY, Call::Set(value.clone().into(), None)),
                false => {
                    let call = Call::CompareAndSet(old.clone(), value.clone().into());
                    (str::from_utf8(&old).unwrap(), call)
                }
            };
            let operation = self.history.begin(id, &key, call);
            let shard = writer.client.shard_of(key.as_bytes());
            let answer = writer.send(shard, [&key, expected, &value]).wait().unwrap();
            let reply = if answer == DONE { Reply::Ok } else { Reply::Nil };
            self.history.lock().replied(&operation, reply);
            thread::sleep(Duration::from_millis(random.below(200)));
        }
    }

    /// Puts unique keys, and reads earlier ones back.
    fn put_in_bulk(&self, writer: &mut Writer, mut random: Random) {
        while !self.is_stopped.load(SeqCst) {
            let first = self.bulk_keys.load(SeqCst);
            let put =
                |(shard, key, value): (_, String, String)| writer.send(shard, [&key, ANY, &value]);
            let puts: Vec<_> = (first..first + BULK_WINDOW).map(bulk).map(put).collect();
            puts.into_iter().for_each(|put| assert_eq!(put.wait().unwrap(), DONE));
            self.bulk_keys.store(first + BULK_WINDOW, SeqCst);
            let (shard, key, value) = bulk(random.below(first + BULK_WINDOW));
            assert_eq!(get(&writer.client, shard, &key), value);
            // Slow down, so that the state of a long run stays small enough to transfer quickly.
            thread::sleep(Duration::from_millis(first / 4));
        }
    }
}

fn get(client: &Client, shard: ShardId, key: &str) -> Bytes {
    open::<Bytes>(client, shard).read(key).wait().unwrap()
}

/// Returns the shard, key and value of a bulk put. The keys are scattered, so that tables overlap.
fn bulk(number: u64) -> (ShardId, String, String) {
    let key = format!("{BULK}/{:016x}", Random::new(number).bits());
    let value = key.repeat(BULK_VALUE_BYTES / key.len());
    (SHARDS[number as usize % SHARDS.len()], key, value)
}

/// The running clients.
pub struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Writer>>,
    padder: Writer,
}

impl Load {
    pub fn start(cluster: &Cluster) -> Self {
        let (shared, mut seeds) = (Arc::<Shared>::default(), Random::new(seed()));
        let spawn = |id| {
            let name = if id < REGISTER_CLIENTS { format!("client-{id}") } else { BULK.into() };
            let (shared, random) = (Arc::clone(&shared), Random::new(seeds.bits()));
            let mut writer = Writer::new(cluster, name);
            thread::spawn(move || {
                match id {
                    ..REGISTER_CLIENTS => shared.use_registers(&mut writer, id, random),
                    _ => shared.put_in_bulk(&mut writer, random),
                }
                writer
            })
        };
        let threads = (0..=REGISTER_CLIENTS).map(spawn).collect();
        Self { shared, threads, padder: Writer::new(cluster, "padder") }
    }

    /// Waits until both kinds of client have had further requests acknowledged.
    pub fn wait_for_progress(&self, cluster: &mut Cluster) {
        let counts = || (self.shared.history.replies(), self.shared.bulk_keys.load(SeqCst));
        let before = counts();
        cluster.wait("the clients to make progress", |_| {
            assert!(!self.threads.iter().any(JoinHandle::is_finished), "a client has failed");
            let now = counts();
            let has_advanced = now.0 > before.0 + 10 && now.1 > before.1 + BULK_WINDOW;
            has_advanced.then_some(()).ok_or(format!("from {before:?} to {now:?}"))
        });
    }

    /// Fills a segment of the log with commands that put nothing, so that the nodes can free the
    /// log before it.
    pub fn fill_segment(&mut self) {
        let padding = "x".repeat(1 << 20);
        for shard in SHARDS.into_iter().cycle().take(SEGMENT_MIB as usize) {
            self.padder.send(shard, ["absent", "present", &padding]).wait().unwrap();
        }
    }

    /// Reads all keys of node `id`. Panics if a bulk key is wrong, or is missing although the node
    /// has applied its put. Fails if the node lags behind the first `acknowledged` puts.
    pub fn read_replicas(
        cluster: &Cluster,
        id: u64,
        acknowledged: u64,
    ) -> Result<Vec<Contents>, String> {
        let read = |shard: ShardId| {
            let contents = logic::decode_contents(&cluster.query(id, shard, Vec::new())?);
            let applied = contents.get(&logic::counter(BULK)).map_or(0, |it| it.parse().unwrap());
            let mut numbers = (u64::from(shard.0)..).step_by(SHARDS.len());
            for (_, key, value) in numbers.by_ref().take(applied).map(bulk) {
                let expected = logic::digest(value.as_bytes());
                assert_eq!(contents.get(&key), Some(&expected), "{key} on node {id}");
            }
            match numbers.next().unwrap() {
                next if next < acknowledged => Err(format!("it lacks put {next}")),
                _ => Ok(contents),
            }
        };
        // Read the other shards even if one fails.
        SHARDS.map(read).into_iter().collect()
    }

    /// Waits until node `id` has every bulk key that is acknowledged now.
    pub fn check_node(&self, cluster: &mut Cluster, id: u64) {
        let acknowledged = self.shared.bulk_keys.load(SeqCst);
        let what = format!("{acknowledged} bulk keys on node {id}");
        cluster.wait(&what, |cluster| Self::read_replicas(cluster, id, acknowledged));
    }

    /// Stops the clients. Checks that their history is linearizable, and that all replicas are
    /// equal and have applied each command once.
    pub fn finish(mut self, cluster: &mut Cluster) {
        self.wait_for_progress(cluster);
        self.shared.is_stopped.store(true, SeqCst);
        let writers: Vec<_> = self.threads.drain(..).map(|it| it.join().unwrap()).collect();
        let (shared, client) = (&self.shared, &self.padder.client);

        let registers: Vec<_> = shared.history.lock().keys().cloned().collect();
        for key in registers {
            shared.read(client, LAST, str::from_utf8(&key).unwrap());
        }
        if let Some(error) = shared.history.errors().first() {
            panic!("{error}");
        }

        let expected = SHARDS.map(|shard| logic::decode_contents(&get(client, shard, "")));
        for writer in writers.iter().chain([&self.padder]) {
            for (shard, sent) in &writer.sent {
                let count = &expected[shard.0 as usize][&logic::counter(&writer.name)];
                assert_eq!(*count, sent.to_string(), "{} in shard {shard}", writer.name);
            }
        }
        let acknowledged = shared.bulk_keys.load(SeqCst);
        for id in NODES {
            cluster.wait(&format!("node {id} to equal the leaders"), |cluster| {
                let found = Self::read_replicas(cluster, id, acknowledged)?;
                (found == expected).then_some(()).ok_or("it differs".into())
            });
        }
        assert_eq!(cluster.ever_logged("panicked"), 0);
        println!("{} register operations, {acknowledged} bulk keys", shared.history.replies());
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, SeqCst);
    }
}

pub fn seed() -> u64 {
    wait::from_env("CORACLE_FAULT_SEED", 1)
}
