//! [`Fetcher`]: gets the states of shards from their leaders.
//!
//! It asks each node in turn for all shards that are left, and a node sends those that it leads. This
//! needs no knowledge of the placement, so it follows elections and moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::BackupError;
use super::connection::{Connection, Nodes, Setback};
use super::format::{Chunk, Head};
use super::limits::{BATCH_SHARDS_MAX, KNOWN_CHUNKS_MAX, RETRY_PAUSE};
use super::progress::Meter;
use super::protocol::{Description, Known, Reply, Request, Wanted, malformed};

/// A step in the copy of a shard.
pub enum Event<'a> {
    /// A copy begins, and replaces any unfinished one.
    Begin(Head),
    /// The next chunk, of which the sink has the listed pieces. The rest follows.
    Chunk(Chunk, &'a [u8]),
    /// The copy is complete.
    End,
    /// The sink already has the state.
    Unchanged,
    /// The shard no longer exists.
    Deleted,
}

/// The receiver of a [`Fetcher`].
pub trait Sink {
    /// Returns the index and term of the state that the sink has of `shard`, and all its chunks. The
    /// list may only grow.
    fn known(&self, _shard: u32) -> (Option<(u64, u64)>, &[Chunk]) {
        (None, &[])
    }

    /// Handles a step.
    fn accept(&mut self, shard: u32, event: Event<'_>) -> Result<(), Setback>;
}

/// One thread's connections to the nodes.
pub struct Fetcher<'a> {
    pub(super) nodes: Nodes,
    meter: &'a Meter,
    connections: BTreeMap<u64, Connection>,
    /// The nodes that have failed. They are asked last, because each may take long to fail again.
    failed: BTreeSet<u64>,
    buffer: Vec<u8>,
    /// When the current call gives up. The time in which chunks arrive does not count.
    deadline: Option<Instant>,
    /// The failures of the current round.
    reasons: BTreeMap<u64, String>,
    /// The reasons that leaders have given in the current round, by shard.
    delays: BTreeMap<u32, String>,
    /// The shards that cannot be copied.
    failures: Failures,
    /// The nodes' reports on messages.
    pub(super) senders: Senders,
}

/// The reports of nodes on messages between shards.
#[derive(Default)]
pub(super) struct Senders {
    /// Whether a shard has sent a message, or a node cannot rule that out.
    pub(super) have_sent: bool,
    /// The nodes whose shards are able to send, but had not done so.
    pub(super) unused_on: BTreeSet<u64>,
}

impl Senders {
    fn note(&mut self, node: u64, description: &Description) {
        if description.is_mail_unused {
            self.unused_on.insert(node);
        } else {
            self.have_sent |= description.has_senders;
        }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.have_sent |= other.have_sent;
        self.unused_on.extend(other.unused_on);
    }

    /// Returns true if a message may have moved since `earlier`. These are the answers of all reachable nodes.
    pub(super) fn may_have_sent_since(&self, earlier: &Self) -> bool {
        // A node that has gone may have been the only one to apply the first message.
        self.have_sent || !earlier.unused_on.is_subset(&self.unused_on)
    }
}

/// The shards that could not be copied, with the causes.
pub(super) type Failures = BTreeMap<u32, BackupError>;

impl<'a> Fetcher<'a> {
    /// Creates a fetcher that connects on demand.
    #[must_use]
    pub fn new(nodes: Nodes, meter: &'a Meter) -> Self {
        let (connections, failed, buffer, deadline, reasons, delays, failures) = Default::default();
        Self {
            nodes,
            meter,
            connections,
            failed,
            buffer,
            deadline,
            reasons,
            delays,
            failures,
            senders: Senders::default(),
        }
    }

    /// Returns true if the cluster is a Redis server.
    pub fn is_redis_server(&mut self) -> Result<bool, BackupError> {
        Ok(self.describe()?.1.is_redis_server)
    }

    fn connect(&mut self, node: u64) -> Result<(Connection, Description), Setback> {
        self.nodes.connect(node).inspect(|(_, it)| self.senders.note(node, it))
    }

    /// Asks each node that can be reached about messages, until one reports any.
    pub(super) fn ask_all_about_senders(&mut self) {
        for node in self.order() {
            if !self.senders.have_sent && self.connect(node).is_err() {
                self.failed.insert(node);
            }
        }
    }

    /// Returns a node and its description.
    pub(super) fn describe(&mut self) -> Result<(u64, Description), BackupError> {
        self.deadline = None;
        loop {
            let (mut found, mut denial) = (None, None);
            for node in self.order() {
                match self.connect(node) {
                    Ok((_, it)) if it.has_catalog || it.is_redis_server => {
                        return Ok((node, it));
                    }
                    // Another node may have kinds that this one lacks.
                    Ok((_, description)) => found = Some((node, description)),
                    Err(Setback::Final(error @ BackupError::Denied(_))) => denial = Some(error),
                    Err(setback) => self.note(node, setback)?,
                }
            }
            if let Some(found) = found {
                return Ok(found);
            }
            denial.map_or(Ok(()), Err)?;
            if !self.pause()? {
                return Err(self.timed_out("no node responded", None));
            }
        }
    }

    /// Passes each of `shards` to `sink`, with every write that was acknowledged before the call.
    pub fn fetch(&mut self, shards: &[u32], sink: &mut impl Sink) -> Result<(), BackupError> {
        let failures = self.fetch_all(shards.iter().copied().collect(), sink)?;
        failures.into_values().next().map_or(Ok(()), Err)
    }

    /// Passes each of `left` to `sink`, and returns those that have failed. All share one timeout.
    pub(super) fn fetch_all(
        &mut self,
        mut left: BTreeSet<u32>,
        sink: &mut impl Sink,
    ) -> Result<Failures, BackupError> {
        self.deadline = None;
        loop {
            self.ask_each(self.order(), &mut left, sink)?;
            if left.is_empty() || !self.pause()? {
                break;
            }
            // The leader may be a new member, of which only a new connection reports.
            self.connections.clear();
        }
        for shard in left {
            let problem = format!("shard {shard} could not be copied from a leader");
            self.failures.insert(shard, self.timed_out(&problem, self.delays.get(&shard)));
        }
        Ok(std::mem::take(&mut self.failures))
    }

    /// Passes the states that `node` holds on this `connection` to `sink`. Returns those that it has lost.
    pub(super) fn fetch_held(
        &mut self,
        (node, connection, mut left): (u64, Connection, BTreeSet<u32>),
        sink: &mut impl Sink,
    ) -> Result<Failures, BackupError> {
        self.connections.insert(node, connection);
        self.ask_each(vec![node], &mut left, sink)?;
        for shard in left {
            let reason = self.delays.get(&shard).or(self.reasons.get(&node));
            let reason = reason.map_or("it has a new leader", String::as_str);
            let text = format!("the copy of shard {shard} was interrupted: {reason}");
            self.failures.insert(shard, BackupError::Unavailable(text));
        }
        Ok(std::mem::take(&mut self.failures))
    }

    /// Removes the shards from `left` that need no waiting. [`Self::fetch_all`] must follow.
    pub(super) fn fetch_ready(
        &mut self,
        left: &mut BTreeSet<u32>,
        sink: &mut impl Sink,
    ) -> Result<(), BackupError> {
        let mut nodes = self.order();
        nodes.retain(|node| !self.failed.contains(node));
        self.ask_each(nodes, left, sink)
    }

    fn ask_each(
        &mut self,
        nodes: Vec<u64>,
        left: &mut BTreeSet<u32>,
        sink: &mut impl Sink,
    ) -> Result<(), BackupError> {
        (self.reasons, self.delays) = Default::default();
        for node in nodes {
            if left.is_empty() {
                break;
            }
            match self.ask(node, left, sink) {
                Ok(()) => drop(self.failed.remove(&node)),
                Err(setback) => self.note(node, setback)?,
            }
        }
        Ok(())
    }

    fn order(&self) -> Vec<u64> {
        let mut nodes = Vec::from_iter(self.nodes.addresses.keys().copied());
        nodes.sort_by_key(|node| self.failed.contains(node));
        nodes
    }

    fn note(&mut self, node: u64, setback: Setback) -> Result<(), BackupError> {
        let setback = match setback {
            // Other nodes have accepted the credentials, and this one may lead nothing.
            Setback::Final(BackupError::Denied(reason)) => Setback::Passing(reason),
            other => other,
        };
        self.failed.insert(node);
        self.reasons.insert(node, setback.reason(node)?);
        Ok(())
    }

    /// Waits for the next round. Returns false if the time is up.
    fn pause(&mut self) -> Result<bool, BackupError> {
        let timeout = self.nodes.timeout;
        let has_time = Instant::now() < *self.deadline.get_or_insert(Instant::now() + timeout);
        self.meter.pause(if has_time { RETRY_PAUSE } else { Duration::ZERO }).map(|()| has_time)
    }

    fn timed_out(&self, problem: &str, own: Option<&String>) -> BackupError {
        let problem = format!("{problem} within {:?}", self.nodes.timeout);
        let reasons = own.into_iter().chain(self.reasons.values());
        BackupError::Unavailable(reasons.fold(problem, |text, reason| text + "; " + reason))
    }

    /// Removes the shards from `left` that `node` sends or refuses.
    fn ask(
        &mut self,
        node: u64,
        left: &mut BTreeSet<u32>,
        sink: &mut impl Sink,
    ) -> Result<(), Setback> {
        let mut connection = match self.connections.remove(&node) {
            Some(open) => open,
            None => self.connect(node)?.0,
        };
        let mut unasked = left.clone();
        while !unasked.is_empty() {
            let (wanted, known) = next_request(&mut unasked, sink);
            let shards = Vec::from_iter(wanted.iter().map(|it| it.shard));
            connection.send(&Request::Copy(wanted), &known)?;
            for shard in shards {
                if let Some(last) = self.receive((node, &mut connection), shard, sink)? {
                    sink.accept(shard, last)?;
                    self.deadline = None;
                } else if !self.failures.contains_key(&shard) {
                    continue;
                }
                left.remove(&shard);
            }
        }
        self.connections.insert(node, connection);
        Ok(())
    }

    /// Reads the replies for one shard. Returns the event that completes the shard, if there is one.
    fn receive(
        &mut self,
        (node, connection): (u64, &mut Connection),
        shard: u32,
        sink: &mut impl Sink,
    ) -> Result<Option<Event<'static>>, Setback> {
        let mut has_begun = false;
        loop {
            let since = Instant::now();
            let (reply, data) = connection.receive(&mut self.buffer)?;
            self.meter.pause(Duration::ZERO)?;
            match reply {
                Reply::Waiting => {}
                Reply::Skipped(bytes) => {
                    self.meter.pace(bytes as usize, 0)?;
                    connection.send(&Request::Continue, &[])?;
                }
                Reply::Begin(head) if head.shard == shard && head.is_valid() => {
                    has_begun = true;
                    sink.accept(shard, Event::Begin(head))?;
                }
                Reply::Chunk(print, start) if has_begun => {
                    let start = start.map(|at| sink.known(shard).1.get(at).ok_or_else(malformed));
                    let pieces = start.transpose()?.map_or(Vec::new(), |known| known.1.clone());
                    sink.accept(shard, Event::Chunk(Chunk(print, pieces), data))?;
                    if !data.is_empty() {
                        self.meter.add_bytes(data.len())?;
                        self.deadline.iter_mut().for_each(|it| *it += since.elapsed());
                    }
                }
                Reply::Done if has_begun => return Ok(Some(Event::End)),
                Reply::Unchanged if sink.known(shard).0.is_some() => {
                    return Ok(Some(Event::Unchanged));
                }
                Reply::Deleted if shard > coracle_base::ShardId::CATALOG.0 => {
                    return Ok(Some(Event::Deleted));
                }
                Reply::Elsewhere => return Ok(None),
                Reply::NotYet(reason) => {
                    self.delays.entry(shard).or_insert(format!("node {node}: {reason}"));
                    return Ok(None);
                }
                Reply::Refused(reason) => {
                    self.failures.insert(shard, BackupError::Refused(reason));
                    return Ok(None);
                }
                other => return Err(other.into_setback()),
            }
        }
    }
}

/// Takes the shards of one request from `shards`, and returns them with their known chunks.
fn next_request(shards: &mut BTreeSet<u32>, sink: &impl Sink) -> (Vec<Wanted>, Vec<u8>) {
    let (mut wanted, mut list, mut room) = (Vec::new(), Vec::new(), KNOWN_CHUNKS_MAX);
    while let Some(&shard) = shards.first().filter(|_| wanted.len() < BATCH_SHARDS_MAX) {
        let (unless, chunks) = sink.known(shard);
        if chunks.len() > room && !wanted.is_empty() {
            break;
        }
        let known = chunks.len().min(room);
        chunks[..known].iter().for_each(|chunk| Known::put(&mut list, chunk));
        room -= known;
        wanted.push(Wanted { shard, unless, known });
        shards.remove(&shard);
    }
    (wanted, list)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_message_or_a_lost_node_needs_a_cut() {
        let unused_on = |nodes: &[u64]| Senders {
            have_sent: false,
            unused_on: nodes.iter().copied().collect(),
        };
        let earlier = unused_on(&[1, 2]);
        assert!(!unused_on(&[1, 2, 3]).may_have_sent_since(&earlier));
        assert!(unused_on(&[1, 3]).may_have_sent_since(&earlier));
        assert!(Senders { have_sent: true, ..unused_on(&[1, 2]) }.may_have_sent_since(&earlier));
    }
}
