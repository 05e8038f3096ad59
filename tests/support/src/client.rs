//! A small cluster client. It finds the core that leads a key's shard, follows `MOVED`, and
//! distinguishes operations that definitely failed from those with an unknown outcome.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use coracle_testkit::connection::Connection;
use coracle_testkit::slots::{SlotRange, parse_cluster_slots, parse_moved};

use super::Reply;
use super::wait::{self, SOON};

/// Error replies that guarantee that the command had no effect.
const HAD_NO_EFFECT: [&str; 4] = ["MOVED ", "TRYAGAIN ", "CLUSTERDOWN ", "NOSPACE "];

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command succeeded with this reply.
    Done(Reply),
    /// The command had no effect. Contains the last error.
    Refused(String),
    /// The command may or may not have taken effect, or may take effect later.
    Unknown(String),
}

impl Outcome {
    /// Returns an error unless the request was answered, for use with `wait::until`.
    pub fn done(self) -> Result<(), String> {
        match self {
            Self::Done(_) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    /// Returns the reply. Panics on any other outcome.
    #[track_caller]
    pub fn unwrap(self) -> Reply {
        match self {
            Self::Done(reply) => reply,
            other => panic!("{other:?}"),
        }
    }
}

/// Whether a command is safe to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The command is read-only, and is retried after any failure.
    Read,
    /// The command is a write, and is retried only if it had no effect.
    Write,
}

/// A client of one cluster, for one thread.
#[derive(Debug)]
pub struct Client {
    seeds: Vec<SocketAddr>,
    slots: Vec<SlotRange>,
    connections: HashMap<SocketAddr, Connection>,
    errors: BTreeSet<String>,
    /// Timeout for one reply.
    reply_timeout: Duration,
}

impl Client {
    /// Creates a client that discovers the cluster through `seeds`.
    pub fn new(seeds: Vec<SocketAddr>, reply_timeout: Duration) -> Self {
        let (slots, connections, errors) = (Vec::new(), HashMap::new(), BTreeSet::new());
        Self { seeds, slots, connections, errors, reply_timeout }
    }

    /// Returns the distinct error replies so far, including retried ones but not redirects.
    pub fn errors(&self) -> &BTreeSet<String> {
        &self.errors
    }

    /// Sets `key`.
    pub fn set(&mut self, key: &str, value: &str, bound: Duration) -> Outcome {
        self.run(key, &[b"SET", key.as_bytes(), value.as_bytes()], Effect::Write, bound)
    }

    /// Sets `key`, and sends the same value again if the outcome is unknown, as after an election.
    #[track_caller]
    pub fn store(&mut self, key: &str, value: &str) {
        wait::until(&format!("a write of {key}"), SOON, || match self.set(key, value, SOON) {
            Outcome::Unknown(why) if self.errors.contains(&why) && !why.starts_with("UNKNOWN") => {
                panic!("the write of {key} was refused: {why}")
            }
            outcome => outcome.done(),
        });
    }

    /// Gets `key`.
    pub fn get(&mut self, key: &str, bound: Duration) -> Outcome {
        self.run(key, &[b"GET", key.as_bytes()], Effect::Read, bound)
    }

    /// Runs a command on `key`, retrying when that is safe, until `bound` has elapsed.
    pub fn run(&mut self, key: &str, words: &[&[u8]], effect: Effect, bound: Duration) -> Outcome {
        let slot = slot_of(key.as_bytes());
        let start = Instant::now();
        let mut moved_to = None;
        loop {
            let was_redirected = moved_to.is_some();
            let target = moved_to.take().or_else(|| self.address_of(slot));
            let attempt = match target {
                Some(address) => self.attempt(address, words),
                None => Attempt::NotSent("no leader is known".to_owned()),
            };
            // Any failure may be caused by a stale slot map.
            let forget = !matches!(&attempt, Attempt::Replied(reply) if reply.error().is_none());
            if forget {
                self.slots.clear();
                // Ask a different seed next time.
                self.seeds.rotate_left(1);
            }
            let reason = match attempt {
                Attempt::Replied(Reply::Error(text)) => {
                    let text = text.into_owned();
                    let moved = target.and_then(|asked| parse_moved(&text, asked));
                    moved_to = moved.map(|(_, leader)| leader);
                    if moved_to.is_none() && !self.errors.contains(&text) {
                        self.errors.insert(text.clone());
                    }
                    let had_none = HAD_NO_EFFECT.iter().any(|prefix| text.starts_with(prefix));
                    if effect == Effect::Write && !had_none {
                        return Outcome::Unknown(text);
                    }
                    text
                }
                Attempt::Replied(reply) => return Outcome::Done(reply),
                Attempt::NotSent(reason) => reason,
                Attempt::Broken(reason) if effect == Effect::Write => {
                    return Outcome::Unknown(reason);
                }
                Attempt::Broken(reason) => reason,
            };
            if start.elapsed() >= bound {
                return Outcome::Refused(reason);
            }
            // During an election, two nodes may redirect to each other.
            if moved_to.is_none() || was_redirected {
                wait::back_off(start);
            }
        }
    }

    fn attempt(&mut self, address: SocketAddr, words: &[&[u8]]) -> Attempt {
        let mut connection = match self.connections.remove(&address) {
            Some(connection) => connection,
            None => match Connection::open(address, self.reply_timeout) {
                Ok(connection) => connection,
                Err(error) => return Attempt::NotSent(format!("{address}: {error}")),
            },
        };
        match connection.call(words) {
            Ok(reply) => {
                self.connections.insert(address, connection);
                Attempt::Replied(reply)
            }
            Err(error) => Attempt::Broken(format!("{address}: {error}")),
        }
    }

    fn address_of(&mut self, slot: u16) -> Option<SocketAddr> {
        if self.slots.is_empty() {
            self.slots = self.refresh().unwrap_or_default();
        }
        let range = self.slots.iter().find(|range| (range.first..=range.last).contains(&slot));
        range.map(|range| range.owner)
    }

    /// Asks the seeds in turn for the slot map. The seed that answers stays first in the list.
    fn refresh(&mut self) -> io::Result<Vec<SlotRange>> {
        let mut last = io::Error::new(io::ErrorKind::NotConnected, "no seed");
        for _ in 0..self.seeds.len() {
            let seed = self.seeds[0];
            match self.attempt(seed, &[b"CLUSTER", b"SLOTS"]) {
                Attempt::Replied(reply) => match parse_cluster_slots(&reply, seed) {
                    Ok(slots) => return Ok(slots),
                    Err(error) => last = io::Error::other(format!("{seed}: {error}")),
                },
                Attempt::NotSent(reason) | Attempt::Broken(reason) => {
                    last = io::Error::other(reason)
                }
            }
            self.seeds.rotate_left(1);
        }
        Err(last)
    }
}

enum Attempt {
    Replied(Reply),
    /// The command was not sent.
    NotSent(String),
    /// The command was at least partly sent, but no reply arrived.
    Broken(String),
}

/// Returns the hash slot of `key`, as the Redis Cluster specification defines it.
pub fn slot_of(key: &[u8]) -> u16 {
    const CRC: crc::Crc<u16> = crc::Crc::<u16>::new(&crc::CRC_16_XMODEM);
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        Some(&rest[..rest.iter().position(|byte| *byte == b'}')?])
    });
    CRC.checksum(tag.filter(|tag| !tag.is_empty()).unwrap_or(key)) % 16_384
}
