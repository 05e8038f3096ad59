//! Client threads that write and read while nodes fail and restart, and a check that nothing was
//! lost.
//!
//! There are two kinds of keys. *Registers* are a few keys that are written and read repeatedly,
//! and their histories must be linearizable. *Inserts* are written once each, and every
//! acknowledged one must exist at the end. Inserts also catch losses that a later write to a
//! register would hide.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use coracle_testkit::history::Call;
use coracle_testkit::seeds::is_long_run;

use super::client::{Client, Outcome};
use super::cluster::Cluster;
use super::history::{History, LAST};
use super::random::Random;
use super::wait::{self, SOON};

/// Number of registers: few enough for clients to contend, and enough to cover every shard.
const REGISTERS: u64 = 32;

/// How long a client retries one operation.
const OPERATION_BOUND: Duration = Duration::from_secs(5);

/// Pause between two operations of one client, unless the test is waiting for operations or this
/// is a long run.
const PAUSE: Duration = Duration::from_millis(80);

/// Operations that still run at full speed after a wait, so that the next fault hits some of them.
const FURTHER_OPERATIONS: u64 = 100;

/// State shared by all clients of one test.
#[derive(Debug, Default)]
struct Seen {
    history: History,
    inserts: Mutex<Vec<String>>,
    longest_gap: Mutex<Duration>,
    /// The number of replies up to which clients do not pause.
    full_speed_until: AtomicU64,
    stop: AtomicBool,
}

/// Running client threads.
#[derive(Debug)]
pub struct Load {
    seen: Arc<Seen>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts `clients` threads; the same seed gives the same operations.
    pub fn start(cluster: &Cluster, clients: usize, seed: u64) -> Self {
        Self::start_with(&|| cluster.client(), clients, seed)
    }

    /// As [`Load::start`], with clients created by `client`.
    pub fn start_with(client: &dyn Fn() -> Client, clients: usize, seed: u64) -> Self {
        let seen = Arc::new(Seen::default());
        let threads = (0..clients)
            .map(|number| {
                let seen = Arc::clone(&seen);
                let client = client();
                let random = Random::new(seed.wrapping_add(number as u64));
                std::thread::spawn(move || Worker { number, client, random, seen }.run())
            })
            .collect();
        Self { seen, threads }
    }

    /// Runs the clients at full speed until `count` more operations are acknowledged.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        let history = &self.seen.history;
        let target = history.replies() + count;
        self.seen.full_speed_until.store(u64::MAX, Ordering::Relaxed);
        wait::until(&format!("{count} more acknowledgements"), SOON, || {
            let now = history.replies();
            if now >= target { Ok(()) } else { Err(format!("{now} of {target}")) }
        });
        if !is_long_run() {
            let last = history.replies() + FURTHER_OPERATIONS;
            self.seen.full_speed_until.store(last, Ordering::Relaxed);
        }
    }

    /// Stops the clients, then checks against the healed cluster that every acknowledged write
    /// exists and every history is linearizable.
    #[track_caller]
    pub fn verify(self, cluster: &mut Cluster) {
        let client = cluster.client();
        self.verify_with(client, || cluster.assert_running());
    }

    /// As [`Load::verify`], reading through `client`. `healed` must panic if the cluster is
    /// unhealthy. Returns the longest time that any client waited for an acknowledgement.
    #[track_caller]
    pub fn verify_with(mut self, mut client: Client, healed: impl FnOnce()) -> Duration {
        self.seen.stop.store(true, Ordering::Relaxed);
        for thread in std::mem::take(&mut self.threads) {
            thread.join().unwrap();
        }
        healed();
        let seen = &self.seen;
        for register in 0..REGISTERS {
            let key = register_key(register);
            let id = seen.history.begin(LAST, &key, Call::Get);
            seen.history.replied(&id, &client.get(&key, SOON).unwrap());
        }
        if let Some(error) = seen.history.errors().first() {
            panic!("{error}");
        }
        let inserts = seen.inserts.lock().unwrap();
        for key in inserts.iter() {
            let found = client.get(key, SOON).unwrap();
            assert_eq!(found.text().as_ref(), Some(key), "the acknowledged write of {key} is lost");
        }
        let longest_gap = *seen.longest_gap.lock().unwrap();
        println!(
            "{} operations acknowledged, {} inserts found again, longest gap {longest_gap:?}",
            seen.history.replies(),
            inserts.len(),
        );
        longest_gap
    }
}

impl Drop for Load {
    /// Stops the clients if the test failed before verification. Another test may get the ports next.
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
}

impl Worker {
    fn run(mut self) {
        let mut last_acknowledged = Instant::now();
        let mut count = 0_u64;
        while !self.seen.stop.load(Ordering::Relaxed) {
            count += 1;
            let acknowledged = match self.random.below(4) {
                0 => self.insert(count),
                1 => self.read(),
                _ => self.write(count),
            };
            if acknowledged {
                let mut longest = self.seen.longest_gap.lock().unwrap();
                *longest = longest.max(last_acknowledged.elapsed());
                last_acknowledged = Instant::now();
            }
            if !acknowledged
                || self.seen.history.replies() >= self.seen.full_speed_until.load(Ordering::Relaxed)
            {
                std::thread::sleep(PAUSE);
            }
        }
    }

    fn insert(&mut self, count: u64) -> bool {
        let key = format!("insert-{}-{count}", self.number);
        let outcome = self.client.set(&key, &key, OPERATION_BOUND);
        let acknowledged = matches!(outcome, Outcome::Done(_));
        if acknowledged {
            self.seen.inserts.lock().unwrap().push(key);
        }
        acknowledged
    }

    fn write(&mut self, count: u64) -> bool {
        let key = register_key(self.random.below(REGISTERS));
        let value = format!("{}-{count}", self.number);
        let call = Call::Set(value.clone().into(), None);
        let id = self.seen.history.begin(self.number, &key, call);
        let outcome = self.client.set(&key, &value, OPERATION_BOUND);
        self.seen.history.end(&id, &outcome);
        matches!(outcome, Outcome::Done(_))
    }

    fn read(&mut self) -> bool {
        let key = register_key(self.random.below(REGISTERS));
        let id = self.seen.history.begin(self.number, &key, Call::Get);
        let outcome = self.client.get(&key, OPERATION_BOUND);
        self.seen.history.end(&id, &outcome);
        matches!(outcome, Outcome::Done(_))
    }
}

fn register_key(number: u64) -> String {
    format!("register-{number}")
}
