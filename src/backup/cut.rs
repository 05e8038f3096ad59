//! [`Cut`]: makes the leaders hold states of their shards between which no message is lost or repeated.
//!
//! 1. All nodes pause their couriers. Clients keep writing.
//! 2. Each leader counts its shard's *traffic*, the entries that have delivered or settled messages, and then
//!    takes a view or a snapshot.
//! 3. Once all have done so, they count again, and the couriers go on.
//!
//! If no count has changed, all states are as good as those at the end of step 2, as far as messages go: one is
//! settled only after its target has applied it, and delivered only after its sender has bound it. The pause
//! only makes that likely, so it may expire, or miss a node that has just started.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use super::BackupError;
use super::connection::{Connection, Nodes, Setback};
use super::fetch::Failures;
use super::limits::{BATCH_SHARDS_MAX, CUT_LEADER_WAIT, CUT_QUIET_WAIT, CUT_RENEWAL, RETRY_PAUSE};
use super::progress::Meter;
use super::protocol::{Reply, Request, Wanted};

/// The connections to the nodes that have paused their messages. Dropping it ends the pause.
pub(super) struct Cut<'a> {
    connections: BTreeMap<u64, Connection>,
    timeout: Duration,
    meter: &'a Meter,
}

/// The states that the nodes hold.
pub(super) struct Held {
    /// Each node, the connection on which it holds states, and their shards.
    pub(super) nodes: Vec<(u64, Connection, BTreeSet<u32>)>,
    pub(super) failures: Failures,
}

/// The last reply about each shard, with the node that has given it.
type Replies = BTreeMap<u32, (u64, Reply)>;

impl<'a> Cut<'a> {
    /// Pauses the messages on all nodes that can be reached.
    pub(super) fn begin(nodes: &mut Nodes, meter: &'a Meter) -> Result<Self, BackupError> {
        let mut connections = BTreeMap::new();
        for node in Vec::from_iter(nodes.addresses.keys().copied()) {
            connections.extend(nodes.connect(node).ok().map(|(connection, _)| (node, connection)));
        }
        let deadline = Instant::now() + CUT_QUIET_WAIT;
        loop {
            let mut is_quiet = true;
            connections.retain(|_, connection: &mut Connection| {
                let reply = connection.call(&Request::Pause);
                is_quiet &= !matches!(reply, Ok(Reply::Waiting));
                matches!(reply, Ok(Reply::Waiting | Reply::Done))
            });
            if is_quiet || Instant::now() >= deadline {
                return Ok(Self {
                    connections,
                    timeout: nodes.timeout.min(CUT_LEADER_WAIT),
                    meter,
                });
            }
            meter.pause(RETRY_PAUSE / 10)?;
        }
    }

    /// Has the leaders hold the states of `shards`, unless those are at the given index and term. The catalog
    /// has given out the ids below `next`. Returns `None` if a message has moved meanwhile.
    pub(super) fn hold(
        mut self,
        shards: &BTreeMap<u32, Option<(u64, u64)>>,
        next: u32,
    ) -> Result<Option<Held>, BackupError> {
        let wanted = |shard: &u32| Wanted { shard: *shard, unless: shards[shard], known: 0 };
        let hold = |ids: &[u32]| Request::Hold(ids.iter().map(wanted).collect());
        let mut before = self.ask_leaders(shards.keys().copied().collect(), &hold)?;
        let is_held = |(shard, (_, reply)): (&u32, &(u64, Reply))| {
            matches!(reply, Reply::Traffic(_)).then_some(*shard)
        };
        let after = self.ask_leaders(before.iter().filter_map(is_held).collect(), &count)?;
        let is_still = |(shard, (_, reply)): (&u32, &(u64, Reply))| match (reply, after.get(shard))
        {
            (Reply::Traffic(first), Some((_, Reply::Traffic(second)))) => first == second,
            (Reply::Traffic(_), second) => matches!(second, Some((_, Reply::Deleted))),
            _ => true,
        };
        if !before.iter().all(is_still) || self.have_new_shards_moved(next) {
            return Ok(None);
        }
        self.connections.retain(|_, it| matches!(it.call(&Request::Resume), Ok(Reply::Done)));

        let (mut by_node, mut failures) = (BTreeMap::<u64, BTreeSet<u32>>::new(), Failures::new());
        for &shard in shards.keys() {
            let late = format!("shard {shard} had no leader within {:?}", self.timeout);
            match before.remove(&shard) {
                Some((node, Reply::Traffic(_))) => {
                    _ = by_node.entry(node).or_default().insert(shard)
                }
                Some((_, Reply::Deleted)) => self.meter.add_shard(),
                Some((_, Reply::Refused(why))) => {
                    drop(failures.insert(shard, BackupError::Refused(why)))
                }
                Some((node, Reply::NotYet(why))) => {
                    failures.insert(
                        shard,
                        BackupError::Unavailable(format!("{late}; node {node}: {why}")),
                    );
                }
                _ => drop(failures.insert(shard, BackupError::Unavailable(late))),
            }
        }
        let with_connection =
            |(node, shards)| Some((node, self.connections.remove(&node)?, shards));
        let nodes: Option<_> = by_node.into_iter().map(with_connection).collect();
        Ok(nodes.map(|nodes| Held { nodes, failures }))
    }

    /// Returns true if a shard that is too new for the backup has had traffic.
    fn have_new_shards_moved(&mut self, mut next: u32) -> bool {
        while next > 0 {
            let ids = Vec::from_iter((next..u32::MAX).take(BATCH_SHARDS_MAX));
            let replies = self.ask_all(&ids, &count);
            if replies.iter().any(|(.., reply)| matches!(reply, Reply::Traffic(1..))) {
                return true;
            }
            let exists =
                replies.iter().any(|(.., it)| matches!(it, Reply::Traffic(_) | Reply::Deleted));
            next = ids.last().filter(|_| exists).map_or(0, |last| last + 1);
        }
        false
    }

    /// Asks about the shards in `left` until their leaders have answered, or the time is up.
    fn ask_leaders(
        &mut self,
        mut left: Vec<u32>,
        request: &(impl Fn(&[u32]) -> Request + Sync),
    ) -> Result<Replies, BackupError> {
        let (mut replies, mut deadline) = (Replies::new(), None);
        let is_final =
            |it: Option<&(u64, Reply)>| it.is_some_and(|it| !matches!(it.1, Reply::NotYet(_)));
        loop {
            for (shard, node, reply) in self.ask_all(&left, request) {
                if !is_final(replies.get(&shard)) {
                    replies.insert(shard, (node, reply));
                }
            }
            left.retain(|shard| !is_final(replies.get(shard)));
            if left.is_empty()
                || Instant::now() >= *deadline.get_or_insert(Instant::now() + self.timeout)
            {
                return Ok(replies);
            }
            self.meter.pause(RETRY_PAUSE)?;
        }
    }

    /// Asks all nodes at once, and returns the replies of those that may lead. Drops the nodes that fail.
    fn ask_all(
        &mut self,
        shards: &[u32],
        request: &(impl Fn(&[u32]) -> Request + Sync),
    ) -> Vec<(u32, u64, Reply)> {
        let meter = self.meter;
        let ask = |node: u64, connection: &mut Connection| -> Result<_, Setback> {
            let (mut replies, mut buffer) = (Vec::new(), Vec::new());
            for batch in shards.chunks(BATCH_SHARDS_MAX) {
                connection.send(&request(batch), &[])?;
                let mut unanswered = batch.iter().peekable();
                while let Some(&&shard) = unanswered.peek() {
                    meter.pause(Duration::ZERO)?;
                    match connection.receive(&mut buffer)?.0 {
                        Reply::Waiting => continue,
                        Reply::Elsewhere => {}
                        reply => replies.push((shard, node, reply)),
                    }
                    unanswered.next();
                }
            }
            Ok(replies)
        };
        let busy = &AtomicUsize::new(self.connections.len());
        let ask = |(node, mut connection)| -> Result<_, Setback> {
            let (replies, mut renewed) = (ask(node, &mut connection), Instant::now());
            busy.fetch_sub(1, Relaxed);
            // The pause must last until the slowest node has its states.
            while replies.is_ok() && busy.load(Relaxed) > 0 {
                meter.pause(Duration::from_millis(2))?;
                if renewed.elapsed() >= CUT_RENEWAL {
                    (_, renewed) = (connection.call(&Request::Pause)?, Instant::now());
                }
            }
            Ok(((node, connection), replies?))
        };
        let answers: Vec<_> = thread::scope(|scope| {
            let start = |it| {
                let thread = thread::Builder::new().spawn_scoped(scope, move || ask(it));
                thread.inspect_err(|_| _ = busy.fetch_sub(1, Relaxed)).ok()
            };
            let threads =
                Vec::from_iter(std::mem::take(&mut self.connections).into_iter().map(start));
            threads.into_iter().filter_map(|thread| thread?.join().ok()?.ok()).collect()
        });
        let replies: Vec<_>;
        (self.connections, replies) = answers.into_iter().unzip();
        replies.into_iter().flatten().collect()
    }
}

fn count(shards: &[u32]) -> Request {
    Request::Count(shards.to_vec())
}
