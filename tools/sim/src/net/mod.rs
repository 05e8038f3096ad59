//! The simulated network: byte streams between processes on hosts, with fault injection.
//!
//! # Without faults
//! The network behaves like TCP as a program sees it. Connecting takes a round trip and is refused
//! if there is no listener, and a listener has a bounded queue. Bytes arrive in order, in pieces of
//! any size. A window limits the bytes in flight or unread in each direction, so a writer waits for
//! a slow reader. The end of a stream arrives after its data. When a process dies, its streams are
//! closed cleanly or reset, and data sent to a closed stream is answered with a reset.
//! [`NetWeather`] sets the timing, and each directed pair of hosts draws its own values.
//!
//! # Faults between hosts
//! Each fault applies to one direction, except that [`Net::reset`] applies to both.
//!
//! | fault | effect |
//! |---|---|
//! | [block](Net::block) | Nothing arrives and nothing fails: packets are held, resets are lost, and connecting times out. Afterwards, held packets arrive late or the stream is reset. Acknowledgements are held too, so the other direction stops once its window is full |
//! | [clog](Net::clog) | All transfers take many times as long |
//! | [stall](Net::stall) | Receivers cannot read data that has arrived, like slow readers |
//! | [reset](Net::reset) | All streams between two hosts break at both ends, and bytes in flight are lost |
//! | [process death](Net::kill_process) | See above. After a power cut, peers are not notified: they time out, or their data gets a reset once the host is back |
//!
//! # Frame faults
//! Raft must survive faults that a single TCP connection never has, because a program may reconnect
//! and a future transport may differ. Streams of the peer protocol are therefore split into frames,
//! and each frame may be [dropped, duplicated, reordered, replayed or corrupted](Fate). Handshakes,
//! node heartbeats and the snapshots that follow a handshake are only ever corrupted. A *ghost* is
//! a frame from an earlier connection to the same address, possibly from an earlier incarnation of
//! either process. The receiver's checksums must detect a corrupted frame.
//!
//! The *tap* ([`Net::set_tap`]) sees every frame before the receiver does, at the moment it is
//! sent, regardless of later faults.
//!
//! # Counters
//! `net.block`, `net.clog`, `net.stall`, `net.reset`, `net.blackout`, `net.drop`, `net.duplicate`,
//! `net.delay`, `net.replay`, `net.ghost`, `net.corrupt`, `net.corrupt_bulk`, `net.reset_at_death`,
//! `net.reset_after_block`, `net.power_cut`.

mod connection;
mod frames;
mod numbers;
mod path;
mod pipe;
mod stream;
#[cfg(test)]
mod tests;
mod weather;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use self::connection::Connection;
pub use self::frames::{Fate, SentFrame};
pub use self::numbers::NumberedAppends;
use self::path::{By, Path};
use self::stream::Backlog;
pub use self::stream::{SimListener, SimReader, SimWriter};
pub use self::weather::{FrameRates, NetWeather};
use super::world::{ProcessId, World};

/// Initial delay before an unanswered connection attempt is retried. Doubles with each retry.
const CONNECT_REPEAT: Duration = Duration::from_millis(300);

/// A machine. Its number, name and network location stay the same across processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub u16);

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// A callback that observes frames.
pub type Tap = Rc<dyn Fn(&SentFrame)>;

struct Shared {
    world: World,
    weather: RefCell<NetWeather>,
    paths: RefCell<BTreeMap<(HostId, HostId), Rc<Path>>>,
    connections: RefCell<BTreeMap<u64, Rc<Connection>>>,
    connections_opened: Cell<u64>,
    listeners: RefCell<BTreeMap<Rc<str>, Rc<Backlog>>>,
    /// Maps host names to hosts.
    names: RefCell<BTreeMap<String, HostId>>,
    /// Hosts without power.
    down: RefCell<BTreeSet<HostId>>,
    tap: RefCell<Option<Tap>>,
    arrivals: RefCell<Option<Tap>>,
    tells_arrivals: Cell<bool>,
}

/// The network. Clones refer to the same network.
#[derive(Clone)]
pub struct Net(Rc<Shared>);

/// The outcome of one attempt to reach a listener.
enum Answer {
    Accepted(ProcessId),
    Refused,
    Silence,
}

impl Net {
    /// Creates a network without hosts.
    #[must_use]
    pub fn new(world: World, weather: NetWeather) -> Self {
        Self(Rc::new(Shared {
            world,
            weather: RefCell::new(weather),
            paths: RefCell::default(),
            connections: RefCell::default(),
            connections_opened: Cell::new(0),
            listeners: RefCell::default(),
            names: RefCell::default(),
            down: RefCell::default(),
            tap: RefCell::default(),
            arrivals: RefCell::default(),
            tells_arrivals: Cell::new(false),
        }))
    }

    pub(super) fn world(&self) -> &World {
        &self.0.world
    }

    /// Sets a callback for every complete frame at the time it is sent, before any fault applies.
    pub fn set_tap(&self, tap: Tap) {
        *self.0.tap.borrow_mut() = Some(tap);
    }

    /// Sets a callback for every complete frame at the time it arrives.
    pub fn set_arrival_tap(&self, tap: Tap) {
        *self.0.arrivals.borrow_mut() = Some(tap);
        self.0.tells_arrivals.set(true);
    }

    /// Records arriving frames in the event log, if that is enabled.
    pub fn tell_arrivals(&self) {
        self.0.tells_arrivals.set(true);
    }

    /// Maps `name` (as in `name:port`) to `host`. Listening also does this.
    pub fn name_host(&self, name: &str, host: HostId) {
        self.0.names.borrow_mut().insert(name.to_owned(), host);
    }

    /// Listens at `address` (`name:port`) on `host` for the process `owner`.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another listener has the address.
    pub fn listen(&self, owner: ProcessId, host: HostId, address: &str) -> io::Result<SimListener> {
        if self.0.listeners.borrow().contains_key(address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        self.name_host(name_of(address), host);
        self.power_on(host);
        let address: Rc<str> = address.into();
        let backlog = Rc::new(Backlog {
            owner,
            address: address.clone(),
            queue: RefCell::default(),
            waker: RefCell::default(),
        });
        self.0.listeners.borrow_mut().insert(address, backlog.clone());
        Ok(SimListener { net: self.clone(), backlog })
    }

    /// Opens a stream from the process `owner` on `from` to `address`.
    ///
    /// # Errors
    /// Returns `ConnectionRefused` if there is no listener, and `TimedOut` if no answer arrives.
    pub async fn connect(
        &self,
        owner: ProcessId,
        from: HostId,
        address: &str,
        timeout: Duration,
    ) -> io::Result<(SimReader, SimWriter)> {
        let world = self.world();
        let deadline = world.now() + timeout;
        let Some(to) = self.0.names.borrow().get(name_of(address)).copied() else {
            world.sleep(CONNECT_REPEAT.min(timeout)).await;
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        self.power_on(from);
        let (there, back) = (self.path(from, to), self.path(to, from));
        let mut pause = CONNECT_REPEAT;
        loop {
            let next = world.now() + pause;
            pause *= 2;
            world.sleep_until((world.now() + there.latency()).min(deadline)).await;
            let answer = if there.is_blocked() { Answer::Silence } else { self.knock(to, address) };
            if !matches!(answer, Answer::Silence) {
                world.sleep_until((world.now() + back.latency()).min(deadline)).await;
            }
            if world.now() >= deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            match answer {
                Answer::Refused if !back.is_blocked() => {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                Answer::Accepted(peer) if !back.is_blocked() => {
                    return Ok(self.open(owner, peer, address, [there, back]));
                }
                _ => world.sleep_until(next.min(deadline)).await,
            }
            if world.now() >= deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    fn knock(&self, host: HostId, address: &str) -> Answer {
        if self.is_down(host) {
            return Answer::Silence;
        }
        match self.0.listeners.borrow().get(address) {
            None => Answer::Refused,
            Some(backlog) if self.has_room(backlog) => Answer::Accepted(backlog.owner),
            Some(_) => Answer::Silence,
        }
    }

    fn has_room(&self, backlog: &Backlog) -> bool {
        backlog.queue.borrow().len() < self.0.weather.borrow().backlog
    }

    fn open(
        &self,
        owner: ProcessId,
        peer: ProcessId,
        address: &str,
        paths: [Rc<Path>; 2],
    ) -> (SimReader, SimWriter) {
        let id = self.0.connections_opened.get() + 1;
        self.0.connections_opened.set(id);
        let (from, to) = (paths[0].from, paths[0].to);
        self.world().story(|| format!("net: {from} -> {to} #{id}: connected to {address}"));
        let connection = Connection::open(self, id, address.into(), [owner, peer], paths);
        self.0.connections.borrow_mut().insert(id, connection.clone());
        stream::halves(self, &connection, 0)
    }

    /// Handles the arrival of a stream's first packet.
    fn admit(&self, connection: &Rc<Connection>) {
        let backlog = self.0.listeners.borrow().get(&connection.address).cloned();
        match backlog {
            Some(backlog) if self.has_room(&backlog) => {
                let from = connection.accept();
                backlog.queue.borrow_mut().push_back((connection.clone(), from));
                let waker = backlog.waker.borrow_mut().take();
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            _ => connection.turn_away(self),
        }
    }

    fn stop_listening(&self, backlog: &Rc<Backlog>) {
        {
            let mut listeners = self.0.listeners.borrow_mut();
            let known = listeners.get(&backlog.address);
            if known.is_some_and(|known| Rc::ptr_eq(known, backlog)) {
                listeners.remove(&backlog.address);
            }
        }
        self.turn_away_all(backlog);
    }

    fn turn_away_all(&self, backlog: &Backlog) {
        let waiting: VecDeque<_> = std::mem::take(&mut *backlog.queue.borrow_mut());
        for (connection, _) in waiting {
            drop(stream::halves(self, &connection, 1));
        }
    }

    fn forget(&self, connection: u64) {
        let forgotten = self.0.connections.borrow_mut().remove(&connection);
        drop(forgotten);
    }

    fn is_down(&self, host: HostId) -> bool {
        self.0.down.borrow().contains(&host)
    }

    fn reset_after_block(&self) -> f64 {
        self.0.weather.borrow().reset_after_block
    }

    fn reset_at_death(&self) -> f64 {
        self.0.weather.borrow().reset_at_death
    }

    fn tells_arrivals(&self) -> bool {
        self.0.tells_arrivals.get()
    }

    fn tell_arrival(&self, frame: &SentFrame) {
        self.world().story(|| {
            let text = frames::describe(&frame.bytes);
            format!("net: {} -> {} #{}: {text}", frame.from, frame.to, frame.connection)
        });
        let tap = self.0.arrivals.borrow().clone();
        if let Some(tap) = tap {
            tap(frame);
        }
    }

    fn tell_sent(&self, connection: &Connection, side: usize, bytes: &Bytes) {
        let tap = self.0.tap.borrow().clone();
        if let Some(tap) = tap {
            tap(&connection.frame_of(side, bytes.clone()));
        }
    }

    fn path(&self, from: HostId, to: HostId) -> Rc<Path> {
        let mut paths = self.0.paths.borrow_mut();
        let path = paths.entry((from, to)).or_insert_with(|| {
            let rng = self.world().rng_for(&format!("net/{}/{}", from.0, to.0));
            Rc::new(Path::new(from, to, &self.0.weather.borrow(), rng))
        });
        path.clone()
    }

    /// Returns a copy of the connection list, so that no borrow is held while an operation removes
    /// a connection.
    fn connections(&self) -> Vec<Rc<Connection>> {
        self.0.connections.borrow().values().cloned().collect()
    }

    // Faults.

    /// Handles the death of a process. Removes its listeners, and its peers see an end of stream or
    /// a reset, or nothing after a power cut. Call this before dropping the process's tasks.
    pub fn kill_process(&self, process: ProcessId, power_cut: bool) {
        if power_cut {
            self.world().count("net.power_cut");
        }
        let theirs: Vec<Rc<Backlog>> = {
            let mut listeners = self.0.listeners.borrow_mut();
            let of_process = listeners.values().filter(|backlog| backlog.owner == process);
            let found: Vec<Rc<Backlog>> = of_process.cloned().collect();
            found.iter().for_each(|backlog| drop(listeners.remove(&backlog.address)));
            found
        };
        if power_cut {
            let names = self.0.names.borrow();
            let hosts = theirs.iter().filter_map(|backlog| names.get(name_of(&backlog.address)));
            let mut down = self.0.down.borrow_mut();
            down.extend(hosts);
            down.extend(self.connections().iter().filter_map(|c| c.host_of(process)));
        }
        for connection in self.connections() {
            connection.process_died(self, process, power_cut);
        }
        theirs.iter().for_each(|backlog| self.turn_away_all(backlog));
    }

    /// Powers a host on, so that it accepts or refuses connections again. Listening on the host or
    /// connecting from it has the same effect.
    pub fn power_on(&self, host: HostId) {
        if self.0.down.borrow_mut().remove(&host) {
            for connection in self.connections() {
                connection.host_is_back(self, host);
            }
        }
    }

    /// Blocks all traffic from `from` to `to` until [`Net::unblock`].
    pub fn block(&self, from: HostId, to: HostId) {
        self.world().count("net.block");
        self.world().story(|| format!("net: {from} -> {to} blocked"));
        self.path(from, to).block(By::Plan);
    }

    /// Ends [`Net::block`].
    pub fn unblock(&self, from: HostId, to: HostId) {
        self.world().story(|| format!("net: {from} -> {to} open again"));
        self.unblock_path(&self.path(from, to), By::Plan);
    }

    fn unblock_path(&self, path: &Rc<Path>, by: By) {
        if path.unblock(by) {
            for connection in self.connections() {
                connection.path_opened(self, path, false);
            }
        }
    }

    /// Makes traffic from `from` to `to` take `factor` times as long. A factor of 1 restores normal
    /// speed.
    pub fn clog(&self, from: HostId, to: HostId, factor: f64) {
        self.world().story(|| format!("net: {from} -> {to} takes {factor} times as long"));
        let path = self.path(from, to);
        path.clog(factor, self.world().now());
        if factor > 1.0 {
            self.world().count("net.clog");
        } else {
            self.connections().iter().for_each(|c| c.path_unclogged(self, &path));
        }
    }

    /// Prevents processes on `to` from reading data that arrives from `from`, until
    /// [`Net::unstall`].
    pub fn stall(&self, from: HostId, to: HostId) {
        self.world().count("net.stall");
        self.world().story(|| format!("net: {to} reads nothing from {from}"));
        self.path(from, to).stall(By::Plan);
    }

    /// Ends [`Net::stall`].
    pub fn unstall(&self, from: HostId, to: HostId) {
        self.world().story(|| format!("net: {to} reads from {from} again"));
        self.unstall_path(&self.path(from, to), By::Plan);
    }

    fn unstall_path(&self, path: &Rc<Path>, by: By) {
        path.unstall(by);
        if !path.is_stalled() {
            self.connections().iter().for_each(|c| c.path_unstalled(path));
        }
    }

    /// Resets all streams between two hosts.
    pub fn reset(&self, a: HostId, b: HostId) {
        self.world().count("net.reset");
        self.world().story(|| format!("net: all streams between {a} and {b} are reset"));
        for connection in self.connections() {
            if connection.is_between(a, b) {
                connection.reset(self);
            }
        }
    }

    /// Sets the fault rates for frames from `from` to `to`.
    pub fn set_frame_rates(&self, from: HostId, to: HostId, rates: FrameRates) {
        self.path(from, to).set_rates(rates);
    }

    /// Applies `fate` to the next Raft frame from `from` to `to`. Repeated calls apply to
    /// consecutive frames.
    pub fn next_frame(&self, from: HostId, to: HostId, fate: Fate) {
        self.path(from, to).force(fate);
    }

    /// Lifts all blocks, slowdowns and stalls, delivers held data, and permanently disables random
    /// faults. Later explicit blocks still take effect.
    pub fn heal(&self) {
        self.world().story(|| "net: healed".to_owned());
        {
            let mut weather = self.0.weather.borrow_mut();
            weather.frames = FrameRates::NONE;
            (weather.spike, weather.reset, weather.blackout, weather.stall) = (0.0, 0.0, 0.0, 0.0);
            weather.reset_after_block = 0.0;
        }
        let paths: Vec<Rc<Path>> = self.0.paths.borrow().values().cloned().collect();
        paths.iter().for_each(|path| self.heal_path(path));
    }

    /// Like [`Net::heal`], but only between these hosts. Faults on paths to other hosts remain.
    pub fn heal_among(&self, hosts: &[HostId]) {
        self.world().story(|| format!("net: healed among {hosts:?}"));
        for from in hosts {
            for to in hosts {
                self.heal_path(&self.path(*from, *to));
            }
        }
    }

    fn heal_path(&self, path: &Rc<Path>) {
        path.calm(self.world().now());
        path.unblock(By::Plan);
        path.unblock(By::Weather);
        path.unstall(By::Plan);
        path.unstall(By::Weather);
        for connection in self.connections() {
            connection.path_unclogged(self, path);
            connection.path_opened(self, path, true);
            connection.path_unstalled(path);
        }
    }
}

/// Returns the host part of `name:port`.
fn name_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(name, _)| name)
}
