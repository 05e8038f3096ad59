//! Finds the leader of each shard, and follows it when it changes.

use std::thread;
use std::time::Duration;

use super::error::DriveError;
use super::target::Target;
use crate::harness::failure::Cause;
use crate::harness::meter::Driven;
use crate::harness::wait::Deadline;
use crate::interrupt;

/// Pause between two rounds of probes for shards that have no leader yet.
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// How long all shards together may take to elect their first leaders.
pub const LEADERS_WITHIN: Duration = Duration::from_secs(30);

/// The driver's view of the leaders of a cluster.
pub struct Leaders<'a, T> {
    cluster: &'a T,
    /// The node that is believed to lead each shard.
    nodes: Vec<usize>,
}

impl<'a, T: Target> Leaders<'a, T> {
    /// Starts with the first node as the leader of all `shards`.
    pub fn new(cluster: &'a T, shards: usize) -> Self {
        Self { cluster, nodes: vec![0; shards] }
    }

    /// Returns the node that is believed to lead `shard`.
    pub fn of(&self, shard: usize) -> usize {
        self.nodes[shard]
    }

    /// Discovers the leaders by committing one probe in every shard concurrently. Counts the
    /// probes in `driven`.
    pub fn discover(&mut self, driven: &mut Driven) -> Result<(), DriveError> {
        let mut deadline = Deadline::after(LEADERS_WITHIN);
        let mut left: Vec<usize> = (0..self.nodes.len()).collect();
        while !left.is_empty() && !interrupt::is_requested() {
            let probe =
                |at: usize| (at, self.cluster.probe(self.nodes[at], self.cluster.shard(at)));
            let probes: Vec<_> = left.drain(..).map(probe).collect();
            let mut must_pause = false;
            for (at, answer) in probes {
                let (reason, cause) = match deadline.wait(answer) {
                    Some(Ok(_)) => {
                        driven.committed_ever += 1;
                        continue;
                    }
                    Some(Err(error)) => (error.to_string(), error.into().cause),
                    None => ("no answer".to_owned(), Cause::Unknown),
                };
                let shard = self.cluster.shard(at);
                match cause {
                    Cause::Machine => {
                        driven.committed_ever += 1;
                        continue;
                    }
                    Cause::ShuttingDown => return Err(DriveError::ShutDown),
                    Cause::Refused => return Err(DriveError::Refused { shard, reason }),
                    _ if deadline.has_passed() && !interrupt::is_requested() => {
                        return Err(DriveError::NoLeader { shard, last: reason });
                    }
                    _ => driven.unknown += u64::from(cause == Cause::Unknown),
                }
                must_pause |= !self.redirect(at, self.nodes[at], cause);
                left.push(at);
            }
            if must_pause {
                thread::sleep(PROBE_PAUSE);
            }
        }
        Ok(())
    }

    /// Updates the leader of `shard` after the node `asked` refused a request. Returns whether to
    /// retry immediately.
    pub fn redirect(&mut self, shard: usize, asked: usize, cause: Cause) -> bool {
        let Cause::NotLeader(hint) = cause else { return false };
        let known = &mut self.nodes[shard];
        let hint = hint.and_then(|id| self.cluster.place(id)).filter(|&node| node != asked);
        // If `known` is not `asked`, an earlier refusal has already updated the shard's leader.
        if *known == asked {
            *known = hint.unwrap_or((asked + 1) % self.cluster.nodes());
        }
        hint.is_some()
    }
}
