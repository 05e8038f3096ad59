//! Finds the leader of each shard, and follows it when it changes.

use std::thread;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use super::failure::{Answer, Cause, SHUT_DOWN};
use super::request::{Request, Shape};
use crate::driver::stats::{Kind, Stats};
use crate::frame::Fallible;
use crate::interrupt;
use crate::wait::Deadline;

/// Pause between two rounds of probes for shards that have no leader yet.
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// How long all shards together may take to elect their first leaders.
pub const LEADERS_WITHIN: Duration = Duration::from_secs(30);

/// A probe in flight. If it fails, it resolves to the message and the cause.
type Probe<'a> = LocalBoxFuture<'a, Option<(String, Cause)>>;

/// The sender's view of the leaders of a cluster.
pub struct Leaders {
    nodes: usize,
    /// The node that is believed to lead each shard.
    leaders: Vec<usize>,
}

impl Leaders {
    /// Starts with the first node as the leader of all shards.
    pub fn new(shape: &Shape) -> Self {
        Self { nodes: shape.nodes, leaders: vec![0; shape.shards.len()] }
    }

    /// Returns the node that is believed to lead the shard at `index`.
    #[inline]
    pub fn of(&self, index: usize) -> usize {
        self.leaders[index]
    }

    /// Sends a single request to every shard until it succeeds. Also returns the counts of those
    /// probes.
    pub fn discover<A: Answer>(
        shape: &Shape,
        mut send: impl FnMut(Request) -> A,
    ) -> Fallible<(Self, Stats)> {
        let failure = |result: Result<A::Reply, A::Error>| {
            result.err().map(|it| (it.to_string(), it.into().cause))
        };
        Self::probe(shape, &mut |request| send(request).map(failure).boxed_local())
    }

    fn probe<'a>(
        shape: &Shape,
        send: &mut dyn FnMut(Request) -> Probe<'a>,
    ) -> Fallible<(Self, Stats)> {
        let (mut found, mut stats) = (Self::new(shape), Stats::default());
        let kind = if shape.read_percent == 100 { Kind::Read } else { Kind::Write };
        let writes = u64::from(kind == Kind::Write);
        let mut deadline = Deadline::after(LEADERS_WITHIN);
        let mut left = Vec::from_iter(shape.shards.iter().copied().enumerate());
        while !left.is_empty() && !interrupt::is_requested() {
            let probes = Vec::from_iter(left.drain(..).map(|(index, shard)| {
                let probe = Request { node: found.of(index), shard, index, kind, commands: 1 };
                (probe, send(probe))
            }));
            let mut must_pause = false;
            for (Request { node, shard, index, .. }, answer) in probes {
                let unanswered = || Some(("no answer".to_owned(), Cause::Unknown));
                let failure = deadline.wait(answer).unwrap_or_else(unanswered);
                let Some((reason, cause)) = failure.filter(|it| it.1 != Cause::Machine) else {
                    stats.acknowledged += writes;
                    continue;
                };
                match cause {
                    Cause::ShuttingDown => Err(SHUT_DOWN)?,
                    Cause::Refused => Err(format!("shard {shard} refuses the requests: {reason}"))?,
                    _ if deadline.has_passed() && !interrupt::is_requested() => Err(format!(
                        "shard {shard} accepted no request within {LEADERS_WITHIN:?}: {reason}"
                    ))?,
                    Cause::Unknown => stats.unknown += writes,
                    _ => {}
                }
                must_pause |= !found.redirect(index, node, cause);
                left.push((index, shard));
            }
            if must_pause {
                thread::sleep(PROBE_PAUSE);
            }
        }
        Ok((found, stats))
    }

    /// Updates the leader of the shard at `index` after the node `asked` refused a request. Returns
    /// whether to retry immediately.
    pub fn redirect(&mut self, index: usize, asked: usize, cause: Cause) -> bool {
        let Cause::NotLeader(hint) = cause else { return false };
        let hint = hint.and_then(|id| (id.0 as usize).checked_sub(1));
        let hint = hint.filter(|&node| node != asked && node < self.nodes);
        // Otherwise, an earlier refusal has already updated the shard's leader.
        if self.leaders[index] == asked {
            self.leaders[index] = hint.unwrap_or((asked + 1) % self.nodes);
        }
        hint.is_some()
    }
}
