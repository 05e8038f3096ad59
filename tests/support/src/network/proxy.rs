//! A frame-aware proxy for the peer ports.
//!
//! Every ordered pair of nodes has a listener, whose address the first node is given as the address
//! of the second. Each direction of each connection has a thread that reads frames, applies the
//! [`Rule`] of that direction, and forwards the remaining frames. A rule applies to all bytes from
//! one node to another, regardless of which node dialled.
//!
//! Frames are dropped, duplicated or delayed as a whole, and only `corrupted` changes bytes. While
//! a direction is `deaf`, closing a connection is not forwarded either: as with a cut cable, there
//! is no reset and no FIN. Only [`super::namespace`] exercises TCP retransmission.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use super::frame;
use super::rule::{Rule, happens};
use crate::random::Random;

/// Longest time that a thread waits before it rechecks its rule.
const LOOK: Duration = Duration::from_millis(20);

/// Bytes that one direction buffers before it stops reading.
const HELD_BYTES_MAX: usize = 1 << 20;

/// Number of frames that each direction keeps for replay.
const REMEMBERED: usize = 512;

/// Size of the largest frame that is kept for replay.
const REMEMBERED_BYTES_MAX: usize = 16 << 10;

/// Maximum extra delay of a reordered frame.
const OVERTAKEN_MS_MAX: u64 = 60;

/// Timeout for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a fault, so that it can be removed later.
pub type FaultId = u64;

/// Frame counts by outcome.
#[derive(Debug, Default)]
pub struct Counters {
    passed: AtomicU64,
    lost: AtomicU64,
    duplicated: AtomicU64,
    replayed: AtomicU64,
    reordered: AtomicU64,
    corrupted: AtomicU64,
}

impl Counters {
    /// Returns the number of frames accepted for forwarding.
    pub fn passed(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }

    /// Returns the number of dropped frames.
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { passed, lost, duplicated, replayed, reordered, corrupted } = self;
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        write!(
            f,
            "{} passed, {} lost, {} reordered, {} duplicated, {} replayed, {} corrupted",
            get(passed),
            get(lost),
            get(reordered),
            get(duplicated),
            get(replayed),
            get(corrupted)
        )
    }
}

/// One direction between two nodes.
#[derive(Debug, Default)]
struct Direction {
    faults: Mutex<BTreeMap<FaultId, Rule>>,
    rule: Mutex<Arc<Rule>>,
    remembered: Mutex<VecDeque<Vec<u8>>>,
}

impl Direction {
    fn rule(&self) -> Arc<Rule> {
        self.rule.lock().unwrap().clone()
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<FaultId, Rule>)) {
        let mut faults = self.faults.lock().unwrap();
        change(&mut faults);
        let all = faults.values().fold(Rule::default(), |all, rule| all.and(rule));
        *self.rule.lock().unwrap() = Arc::new(all);
    }

    fn remember(&self, frame: &[u8]) {
        if frame.len() > REMEMBERED_BYTES_MAX || !frame::is_message(frame) {
            return;
        }
        let mut remembered = self.remembered.lock().unwrap();
        if remembered.len() == REMEMBERED {
            remembered.pop_front();
        }
        remembered.push_back(frame.to_vec());
    }

    fn recall(&self, random: &mut Random) -> Option<Vec<u8>> {
        let remembered = self.remembered.lock().unwrap();
        let count = remembered.len() as u64;
        let nth = usize::try_from(random.below(count.max(1))).unwrap();
        remembered.get(nth).cloned()
    }
}

/// A connection that goes through the proxy.
#[derive(Debug)]
struct Connection {
    pair: (u64, u64),
    dialled: TcpStream,
    accepted: TcpStream,
}

impl Connection {
    fn close(&self) {
        // An error means that the socket is already closed.
        let _ = self.dialled.shutdown(Shutdown::Both);
        let _ = self.accepted.shutdown(Shutdown::Both);
    }
}

/// The shards whose snapshots may be transferred.
#[derive(Debug, Default)]
struct Transfers {
    shards: BTreeSet<u32>,
    shards_max: Option<usize>,
}

impl Transfers {
    fn admit(&mut self, shard: u32) -> bool {
        let Some(shards_max) = self.shards_max else { return true };
        if self.shards.len() < shards_max {
            self.shards.insert(shard);
        }
        self.shards.contains(&shard)
    }
}

#[derive(Debug)]
struct Shared {
    directions: BTreeMap<(u64, u64), Direction>,
    connections: Mutex<Vec<Weak<Connection>>>,
    transfers: Mutex<Transfers>,
    counters: Counters,
    defects: Mutex<Vec<String>>,
    stop: AtomicBool,
    seed: u64,
    threads: AtomicU64,
}

impl Shared {
    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn random(&self) -> Random {
        Random::new(self.seed.wrapping_add(self.threads.fetch_add(1, Ordering::Relaxed)))
    }
}

/// The proxies between all pairs of nodes.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    listeners: BTreeMap<(u64, u64), SocketAddr>,
}

impl Proxy {
    /// Starts proxies between the nodes with these peer addresses.
    pub fn start(nodes: &BTreeMap<u64, SocketAddr>, seed: u64) -> Self {
        let each = |from: u64| nodes.keys().map(move |to| (from, *to));
        let pairs: Vec<_> =
            nodes.keys().flat_map(|from| each(*from)).filter(|(from, to)| from != to).collect();
        let shared = Arc::new(Shared {
            directions: pairs.iter().map(|pair| (*pair, Direction::default())).collect(),
            connections: Mutex::default(),
            transfers: Mutex::default(),
            counters: Counters::default(),
            defects: Mutex::default(),
            stop: AtomicBool::new(false),
            seed,
            threads: AtomicU64::new(0),
        });
        let mut listeners = BTreeMap::new();
        for pair in pairs {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            listeners.insert(pair, listener.local_addr().unwrap());
            let (shared, target) = (shared.clone(), nodes[&pair.1]);
            std::thread::spawn(move || accept_all(&shared, &listener, pair, target));
        }
        Self { shared, listeners }
    }

    /// Returns the address at which `viewer` reaches `node`.
    pub fn address(&self, viewer: u64, node: u64) -> SocketAddr {
        self.listeners[&(viewer, node)]
    }

    /// Adds a fault to the direction from one node to another.
    pub fn impair(&self, fault: FaultId, from: u64, to: u64, rule: Rule) {
        self.shared.directions[&(from, to)].change(|faults| {
            faults.insert(fault, rule);
        });
    }

    /// Removes a fault from all directions.
    pub fn heal(&self, fault: FaultId) {
        for direction in self.shared.directions.values() {
            direction.change(|faults| {
                faults.remove(&fault);
            });
        }
    }

    /// Lets only the first `shards_max` shards transfer snapshots, including those that passed an
    /// earlier limit, and drops the chunk requests of the others. `None` lifts the limit.
    pub fn limit_transfers(&self, shards_max: Option<usize>) {
        self.shared.transfers.lock().unwrap().shards_max = shards_max;
    }

    /// Closes the connections between two nodes.
    pub fn cut(&self, a: u64, b: u64) {
        let mut connections = self.shared.connections.lock().unwrap();
        connections.retain(|connection| connection.strong_count() > 0);
        for connection in connections.iter().filter_map(Weak::upgrade) {
            if connection.pair == (a, b) || connection.pair == (b, a) {
                connection.close();
            }
        }
    }

    /// Returns the frame counters.
    pub fn counters(&self) -> &Counters {
        &self.shared.counters
    }

    /// Returns descriptions of the invalid frames that nodes have sent.
    pub fn defects(&self) -> Vec<String> {
        self.shared.defects.lock().unwrap().clone()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for connection in self.shared.connections.lock().unwrap().iter().filter_map(Weak::upgrade) {
            connection.close();
        }
        for listener in self.listeners.values() {
            // Wake the accepting thread.
            let _ = TcpStream::connect(listener);
        }
    }
}

fn accept_all(shared: &Arc<Shared>, listener: &TcpListener, pair: (u64, u64), target: SocketAddr) {
    for dialled in listener.incoming().map_while(Result::ok) {
        if shared.is_stopped() {
            return;
        }
        let shared = shared.clone();
        std::thread::spawn(move || {
            // An error closes the connection, and the node sees that its peer can't be reached.
            let _ = serve(&shared, dialled, pair, target);
        });
    }
}

fn serve(
    shared: &Arc<Shared>,
    dialled: TcpStream,
    pair: (u64, u64),
    target: SocketAddr,
) -> io::Result<()> {
    let (from, to) = pair;
    // A SYN is also lost while the direction drops everything.
    while shared.directions[&(from, to)].rule().deaf {
        if shared.is_stopped() || has_ended(&dialled)? {
            return Ok(());
        }
        std::thread::sleep(LOOK);
    }
    let accepted = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT)?;
    dialled.set_nodelay(true)?;
    accepted.set_nodelay(true)?;
    let connection = Arc::new(Connection { pair, dialled, accepted });
    {
        let mut connections = shared.connections.lock().unwrap();
        connections.retain(|connection| connection.strong_count() > 0);
        connections.push(Arc::downgrade(&connection));
    }
    let back = (shared.clone(), connection.clone());
    std::thread::spawn(move || {
        let (shared, connection) = back;
        Pump::new(&shared, (to, from)).run(&connection.accepted, &connection.dialled);
        connection.close();
    });
    Pump::new(shared, pair).run(&connection.dialled, &connection.accepted);
    connection.close();
    Ok(())
}

/// Returns whether the other end of an idle connection has closed it.
fn has_ended(stream: &TcpStream) -> io::Result<bool> {
    stream.set_nonblocking(true)?;
    let peeked = stream.peek(&mut [0]);
    stream.set_nonblocking(false)?;
    Ok(matches!(peeked, Ok(0)))
}

/// One direction of one connection.
struct Pump<'a> {
    shared: &'a Shared,
    direction: &'a Direction,
    pair: (u64, u64),
    random: Random,
    /// Received bytes that do not form a complete frame yet.
    read: Vec<u8>,
    /// Delayed frames, ordered by due time and then by arrival.
    held: BTreeMap<(Instant, u64), Vec<u8>>,
    held_bytes: usize,
    count: u64,
    last_due: Instant,
    /// When the bandwidth limit allows the next frame.
    free_at: Instant,
}

impl<'a> Pump<'a> {
    fn new(shared: &'a Shared, pair: (u64, u64)) -> Self {
        let now = Instant::now();
        Self {
            shared,
            direction: &shared.directions[&pair],
            pair,
            random: shared.random(),
            read: Vec::new(),
            held: BTreeMap::new(),
            held_bytes: 0,
            count: 0,
            last_due: now,
            free_at: now,
        }
    }

    /// Forwards frames until either side closes.
    fn run(mut self, mut from: &TcpStream, to: &TcpStream) {
        let mut chunk = vec![0; 64 << 10];
        let mut timeout = Duration::ZERO;
        while !self.shared.is_stopped() {
            let rule = self.direction.rule();
            if self.send_due(&rule, to).is_err() {
                return;
            }
            let wait = self.next_due().map_or(LOOK, |due| {
                due.saturating_duration_since(Instant::now()).clamp(Duration::from_millis(1), LOOK)
            });
            if rule.clogged || self.held_bytes > HELD_BYTES_MAX {
                std::thread::sleep(wait);
                continue;
            }
            if timeout != wait {
                timeout = wait;
                if from.set_read_timeout(Some(timeout)).is_err() {
                    return;
                }
            }
            match from.read(&mut chunk) {
                Ok(0) => break,
                Ok(count) => self.read.extend_from_slice(&chunk[..count]),
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock
                    | io::ErrorKind::TimedOut
                    | io::ErrorKind::Interrupted => {}
                    _ => break,
                },
            }
            // The rule may have changed during the read.
            let rule = self.direction.rule();
            if let Err(reason) = self.take_frames(&rule) {
                let (from, to) = self.pair;
                let defect = format!("node {from} sent node {to} an invalid frame: {reason}");
                self.shared.defects.lock().unwrap().push(defect);
                return;
            }
        }
        self.finish(to);
    }

    /// Forwards the buffered frames after the sender has closed, subject to the rule.
    fn finish(mut self, to: &TcpStream) {
        while !self.shared.is_stopped() {
            let rule = self.direction.rule();
            if self.send_due(&rule, to).is_err() || (self.held.is_empty() && !rule.deaf) {
                return;
            }
            if !matches!(has_ended(to), Ok(false)) {
                return;
            }
            std::thread::sleep(LOOK / 4);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.held.keys().next().map(|(due, _)| (*due).max(self.free_at))
    }

    fn take_frames(&mut self, rule: &Rule) -> Result<(), String> {
        let counters = &self.shared.counters;
        let add = |counter: &AtomicU64| counter.fetch_add(1, Ordering::Relaxed);
        while let Some(mut frame) = frame::take_any(&mut self.read)? {
            let is_over_limit = frame::requested_shard(&frame)
                .is_some_and(|shard| !self.shared.transfers.lock().unwrap().admit(shard));
            if is_over_limit || rule.deaf || happens(rule.dropped, &mut self.random) {
                add(&counters.lost);
                continue;
            }
            add(&counters.passed);
            let now = Instant::now();
            let delay_us = u64::try_from(rule.delay_max.as_micros()).unwrap();
            let delay = rule.delay_min + Duration::from_micros(self.random.below(delay_us + 1));
            let mut due = (now + delay).max(self.last_due);
            if frame::is_message(&frame) && happens(rule.reordered, &mut self.random) {
                // A reordered frame does not delay later frames.
                due += Duration::from_millis(1 + self.random.below(OVERTAKEN_MS_MAX));
                add(&counters.reordered);
            } else {
                self.last_due = due;
            }
            self.direction.remember(&frame);
            if happens(rule.corrupted, &mut self.random) {
                let bit = usize::try_from(self.random.below(frame.len() as u64 * 8)).unwrap();
                frame[bit / 8] ^= 1 << (bit % 8);
                add(&counters.corrupted);
            } else if happens(rule.duplicated, &mut self.random) && frame::is_message(&frame) {
                self.hold(due, frame.clone());
                add(&counters.duplicated);
            }
            self.hold(due, frame);
            if happens(rule.replayed, &mut self.random)
                && let Some(old) = self.direction.recall(&mut self.random)
            {
                self.hold(due, old);
                add(&counters.replayed);
            }
        }
        Ok(())
    }

    fn hold(&mut self, due: Instant, frame: Vec<u8>) {
        self.held_bytes += frame.len();
        self.count += 1;
        self.held.insert((due, self.count), frame);
    }

    fn send_due(&mut self, rule: &Rule, mut to: &TcpStream) -> io::Result<()> {
        let now = Instant::now();
        while let Some(due) = self.next_due()
            && due <= now
            && let Some((_, frame)) = self.held.pop_first()
        {
            self.held_bytes -= frame.len();
            if rule.deaf {
                self.shared.counters.lost.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            if let Some(bytes_per_second) = std::num::NonZeroU64::new(rule.bytes_per_second) {
                let us = frame.len() as u64 * 1_000_000 / bytes_per_second;
                self.free_at = now.max(self.free_at) + Duration::from_micros(us);
            }
            to.write_all(&frame)?;
        }
        Ok(())
    }
}
