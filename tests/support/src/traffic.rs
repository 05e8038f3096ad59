//! Client threads that run all kinds of commands on a few keys during faults. Their observations
//! are checked at the end.
//!
//! | keys | commands | checked for |
//! |---|---|---|
//! | registers, few and permanent | SET, GET; stale GET from replicas | linearizability; order |
//! | pairs, few and permanent | MSET and MGET of two keys of one slot | linearizability as one key, never torn |
//! | mixed | SET, GET, SET GET, SET NX, DEL | linearizability |
//! | counters | INCR, GET | linearizability: nothing lost, nothing twice |
//! | texts | APPEND, GET | the same, and the order |
//! | inserts, new each time | SET | presence at the end |
//!
//! Every value is written once. A command without a reply counts as *unknown*: it may take effect
//! at any later time, or never. Unknown commands weaken the check as they accumulate on a key, so
//! mixed, counter and text keys are retired after a number of operations, and sooner if many were
//! unknown.

pub mod replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_testkit::history::{Call, KeyError};

use self::replicas::Sightings;
use super::Reply;
use super::client::{Client, Effect, Outcome};
use super::cluster::Cluster;
use super::history::{History, LAST};
use super::random::Random;
use super::wait::{self, SOON};

/// Number of keys of each kind, small enough for clients to contend.
const KEYS: u64 = 6;

/// Usage count at which a key is replaced by a new one. Each operation adds one, and an unknown
/// outcome adds more.
const WEAR_MAX: u64 = 150;
const WEAR_OF_UNKNOWN: u64 = 25;

/// How long a client retries one operation, and how long it waits for one reply.
const OPERATION_BOUND: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum pause between two operations of one client. The log is never trimmed, so load without
/// pauses would fill disk and memory in a long run.
const PAUSE_MS_MAX: u64 = 8;

/// Factor by which all pauses are longer unless the clients [hurry](Traffic::hurry).
const SLOWDOWN: u32 = 10;

/// State shared by all clients of one test.
#[derive(Debug)]
pub(super) struct Seen {
    pub(super) history: History,
    pub(super) sightings: Sightings,
    inserts: Mutex<Vec<String>>,
    errors: Mutex<BTreeSet<String>>,
    wear: BTreeMap<&'static str, Vec<AtomicU64>>,
    unknown: AtomicU64,
    refused: AtomicU64,
    started: Instant,
    /// The time of the last acknowledgement since the start, and the longest gap between
    /// acknowledgements, in ms.
    last_ms: AtomicU64,
    longest_gap_ms: AtomicU64,
    hurries: AtomicBool,
    pub(super) stop: AtomicBool,
}

impl Seen {
    /// Sleeps between two operations: for `hurried` if the clients hurry, and longer otherwise.
    pub(super) fn pause(&self, hurried: Duration) {
        let factor = if self.hurries.load(Ordering::Relaxed) { 1 } else { SLOWDOWN };
        std::thread::sleep(hurried * factor);
    }

    fn count(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Done(_) => {
                let now = u64::try_from(self.started.elapsed().as_millis()).unwrap();
                let last = self.last_ms.swap(now, Ordering::Relaxed);
                self.longest_gap_ms.fetch_max(now.saturating_sub(last), Ordering::Relaxed);
            }
            Outcome::Unknown(_) => _ = self.unknown.fetch_add(1, Ordering::Relaxed),
            Outcome::Refused(_) => _ = self.refused.fetch_add(1, Ordering::Relaxed),
        }
    }
}

/// A violation found by a check.
#[derive(Clone, Debug)]
pub struct Finding {
    /// A summary for the terminal.
    pub text: String,
    /// The full details.
    pub detail: String,
}

impl From<String> for Finding {
    fn from(text: String) -> Self {
        Self { detail: text.clone(), text }
    }
}

/// Operation counts by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub acknowledged: u64,
    pub unknown: u64,
    pub refused: u64,
    pub stale_reads: u64,
    /// Longest time without any acknowledgement.
    pub longest_gap: Duration,
}

/// Running client threads.
#[derive(Debug)]
pub struct Traffic {
    seen: Arc<Seen>,
    threads: Vec<JoinHandle<()>>,
}

impl Traffic {
    /// Starts `clients` client threads, and two reader threads for each node.
    pub fn start(cluster: &Cluster, clients: usize, seed: u64) -> Self {
        Self::start_with(cluster.addresses(), clients, seed)
    }

    /// As [`Traffic::start`], for the nodes at `addresses`, which need not all be running.
    pub fn start_with(addresses: Vec<SocketAddr>, clients: usize, seed: u64) -> Self {
        let worn = |kind| (kind, (0..KEYS).map(|_| AtomicU64::new(0)).collect());
        let seen = Arc::new(Seen {
            history: History::default(),
            sightings: Sightings::default(),
            inserts: Mutex::default(),
            errors: Mutex::default(),
            wear: ["mixed", "counter", "text"].map(worn).into(),
            unknown: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            started: Instant::now(),
            last_ms: AtomicU64::new(0),
            longest_gap_ms: AtomicU64::new(0),
            hurries: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        });
        let mut threads = Vec::new();
        for number in 0..clients {
            let client = Client::new(addresses.clone(), REPLY_TIMEOUT);
            let random = Random::new(seed.wrapping_mul(1000).wrapping_add(number as u64));
            let worker = Worker { number, client, random, seen: seen.clone(), count: 0 };
            threads.push(std::thread::spawn(move || worker.run()));
        }
        for (nth, address) in addresses.into_iter().enumerate() {
            let random = |of: u64| Random::new(seed.wrapping_mul(of).wrapping_add(nth as u64));
            let (watcher, random_of_watcher) = (seen.clone(), random(2000));
            threads.push(std::thread::spawn(move || {
                replicas::watch(&watcher, address, random_of_watcher, KEYS, register_key);
            }));
            let (prober, random_of_prober) = (seen.clone(), random(3000));
            threads.push(std::thread::spawn(move || {
                replicas::probe(&prober, address, random_of_prober, KEYS, register_key);
            }));
        }
        Self { seen, threads }
    }

    /// Returns the operation counts so far.
    pub fn tally(&self) -> Tally {
        Tally {
            acknowledged: self.seen.history.replies(),
            unknown: self.seen.unknown.load(Ordering::Relaxed),
            refused: self.seen.refused.load(Ordering::Relaxed),
            stale_reads: self.seen.sightings.count(),
            longest_gap: Duration::from_millis(self.seen.longest_gap_ms.load(Ordering::Relaxed)),
        }
    }

    /// Returns the current position in the histories, for correlating faults with operations.
    pub fn moment(&self) -> u64 {
        self.seen.history.lock().now()
    }

    /// Returns the distinct error replies of the clients that have finished, excluding redirects.
    pub fn errors(&self) -> BTreeSet<String> {
        self.seen.errors.lock().unwrap().clone()
    }

    /// Runs the clients at full speed from now on.
    pub fn hurry(&self) {
        self.seen.hurries.store(true, Ordering::Relaxed);
    }

    /// Runs the clients at full speed until `count` more operations are acknowledged.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        let target = self.tally().acknowledged + count;
        let hurried = self.seen.hurries.swap(true, Ordering::Relaxed);
        wait::until(&format!("{count} more acknowledgements"), SOON, || {
            let now = self.tally().acknowledged;
            if now >= target { Ok(()) } else { Err(format!("{now} of {target}")) }
        });
        self.seen.hurries.store(hurried, Ordering::Relaxed);
    }

    /// Stops the clients, checks the healed cluster, and returns all violations.
    pub fn finish(&mut self, cluster: &mut Cluster) -> Vec<Finding> {
        let mut found = self.finish_with(cluster.client());
        found.extend(replicas::compare(cluster).into_iter().map(Finding::from));
        found
    }

    /// As [`Traffic::finish`], reading through `client` and without comparing the replicas.
    pub fn finish_with(&mut self, mut client: Client) -> Vec<Finding> {
        self.stop();
        let mut found = self.read_all(&mut client);
        found.extend(self.check_histories());
        let history = self.seen.history.lock();
        found.extend(self.seen.sightings.check(&history).into_iter().map(Finding::from));
        let inserts = self.seen.inserts.lock().unwrap();
        for key in inserts.iter() {
            match client.get(key, SOON) {
                Outcome::Done(Reply::Bulk(value)) if value == key.as_bytes() => {}
                other => {
                    found.push(format!("the acknowledged write of {key} is lost: {other:?}").into())
                }
            }
        }
        println!("checked: {} histories, {} inserts", history.keys().count(), inserts.len());
        found
    }

    /// Stops the clients and checks their histories, without contacting the cluster.
    pub fn check_histories(&mut self) -> Vec<Finding> {
        self.stop();
        let errors = self.seen.history.errors();
        let history = self.seen.history.lock();
        let finding = |error: &KeyError| {
            let all = history.history(&error.key).iter().map(|operation| format!("\n{operation}"));
            Finding {
                text: error.to_string(),
                detail: format!("{error}\n\n{}", all.collect::<String>()),
            }
        };
        errors.iter().map(finding).collect()
    }

    fn stop(&mut self) {
        self.seen.stop.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads) {
            thread.join().unwrap();
        }
    }

    /// Reads every key once more, which ends its history.
    fn read_all(&self, client: &mut Client) -> Vec<Finding> {
        let mut wrong = Vec::new();
        let keys: Vec<_> = self.seen.history.lock().keys().cloned().collect();
        for key in keys {
            let key = String::from_utf8(key.to_vec()).unwrap();
            let id = self.seen.history.begin(LAST, &key, Call::Get);
            let outcome = read(client, &key, SOON);
            self.seen.history.end(&id, &outcome);
            if !matches!(outcome, Outcome::Done(_)) {
                wrong.push(format!("{key} can't be read any more: {outcome:?}").into());
            }
        }
        wrong
    }
}

impl Drop for Traffic {
    /// Stops the clients if the test failed before the checks. Another test may get the ports next.
    fn drop(&mut self) {
        self.seen.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

struct Worker {
    number: usize,
    client: Client,
    random: Random,
    seen: Arc<Seen>,
    count: u64,
}

impl Worker {
    fn run(mut self) {
        while !self.seen.stop.load(Ordering::Relaxed) {
            self.count += 1;
            match self.random.below(12) {
                0 | 1 => self.insert(),
                2..5 => self.register(),
                5 => self.pair(),
                6..8 => self.counter(),
                8 => self.text(),
                _ => self.mixed(),
            }
            self.seen.pause(Duration::from_millis(self.random.below(PAUSE_MS_MAX + 1)));
        }
        self.seen.errors.lock().unwrap().extend(self.client.errors().iter().cloned());
    }

    /// Returns a value that no other operation writes.
    fn value(&self) -> String {
        format!("{}-{}", self.number, self.count)
    }

    fn insert(&mut self) {
        let key = format!("insert-{}-{}", self.number, self.count);
        let outcome = self.client.set(&key, &key, OPERATION_BOUND);
        if matches!(outcome, Outcome::Done(_)) {
            self.seen.inserts.lock().unwrap().push(key);
        }
        self.seen.count(&outcome);
    }

    fn register(&mut self) {
        let key = register_key(self.random.below(KEYS));
        if self.random.below(2) == 0 {
            return self.read(&key);
        }
        let value = self.value();
        self.write(&key, &["SET", &key, &value], set(&value));
    }

    fn pair(&mut self) {
        let key = format!("{{pair-{}}}", self.random.below(KEYS));
        if self.random.below(2) == 0 {
            return self.read(&key);
        }
        let [a, b] = halves(&key);
        let value = self.value();
        self.write(&key, &["MSET", &a, &value, &b, &value], set(&value));
    }

    fn counter(&mut self) {
        let key = self.worn_key("counter");
        if self.random.below(4) == 0 {
            return self.read(&key);
        }
        self.write(&key, &["INCR", &key], Call::Incr(1));
    }

    fn text(&mut self) {
        let key = self.worn_key("text");
        if self.random.below(3) == 0 {
            return self.read(&key);
        }
        let text = format!("{},", self.value());
        self.write(&key, &["APPEND", &key, &text], Call::Append(text.clone().into()));
    }

    fn mixed(&mut self) {
        let key = self.worn_key("mixed");
        let new = self.value();
        match self.random.below(6) {
            0 => self.write(&key, &["DEL", &key], Call::Del),
            1 => {
                let call = Call::SetGet(new.clone().into());
                self.write(&key, &["SET", &key, &new, "GET"], call);
            }
            2 => self.write(&key, &["SET", &key, &new, "NX"], Call::SetNx(new.clone().into())),
            3 => self.write(&key, &["SET", &key, &new], set(&new)),
            _ => self.read(&key),
        }
    }

    /// Returns a key of the given kind. A key is replaced once its usage count reaches the limit.
    fn worn_key(&mut self, kind: &'static str) -> String {
        let number = self.random.below(KEYS);
        let wear = &self.seen.wear[kind][usize::try_from(number).unwrap()];
        let generation = wear.fetch_add(1, Ordering::Relaxed) / WEAR_MAX;
        format!("{kind}-{number}-{generation}")
    }

    fn wear(&self, key: &str) {
        let mut parts = key.split('-');
        let (kind, number) = (parts.next().unwrap(), parts.next());
        if let Some(keys) = self.seen.wear.get(kind) {
            let number: usize = number.unwrap().parse().unwrap();
            keys[number].fetch_add(WEAR_OF_UNKNOWN, Ordering::Relaxed);
        }
    }

    fn write(&mut self, key: &str, words: &[&str], call: Call) {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let id = self.seen.history.begin(self.number, key, call);
        let outcome = self.client.run(key, &words, Effect::Write, OPERATION_BOUND);
        self.seen.history.end(&id, &outcome);
        self.seen.count(&outcome);
        if matches!(outcome, Outcome::Unknown(_)) {
            self.wear(key);
        }
    }

    fn read(&mut self, key: &str) {
        let id = self.seen.history.begin(self.number, key, Call::Get);
        let outcome = read(&mut self.client, key, OPERATION_BOUND);
        self.seen.history.end(&id, &outcome);
        self.seen.count(&outcome);
    }
}

fn set(value: &str) -> Call {
    Call::Set(Bytes::copy_from_slice(value.as_bytes()), None)
}

fn register_key(number: u64) -> String {
    format!("register-{number}")
}

/// Returns the two keys of a pair, which are always written together.
fn halves(pair: &str) -> [String; 2] {
    [format!("{pair}a"), format!("{pair}b")]
}

/// Reads a key, or both keys of a pair as one. A torn pair is returned as a value that was never
/// written.
fn read(client: &mut Client, key: &str, bound: Duration) -> Outcome {
    if !key.starts_with('{') {
        return client.get(key, bound);
    }
    let [a, b] = halves(key);
    match client.run(key, &[b"MGET", a.as_bytes(), b.as_bytes()], Effect::Read, bound) {
        Outcome::Done(Reply::Array(both)) if both.len() == 2 && both[0] == both[1] => {
            Outcome::Done(both[0].clone())
        }
        Outcome::Done(torn) => {
            Outcome::Done(Reply::Bulk(format!("torn: {torn}").into_bytes().into()))
        }
        other => other,
    }
}
