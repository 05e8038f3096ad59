//! Has a core compare its clock with those of its peers, and moves leadership away while it is wrong.
//!
//! The time in entries does not depend on this move (`transport/clocks.rs`). A node with a wrong clock
//! therefore still leads the shards that no other node can lead. It gives up the others, because the
//! time that it uses instead is less exact, and because the program may read the clock itself.

use std::time::Duration;

use coracle_base::CoreId;
use coracle_base::env::Env;
use coracle_wal::sometimes;

use crate::core::cluster::peers::Peers;
use crate::core::config::CoreConfig;
use crate::core::replicas::ReplicaSet;
use crate::limits::CLOCK_QUERY_INTERVAL;
use crate::transport::clocks::{ClockProblem, OwnClocks};

/// Tracks whether this node's clock is right.
#[derive(Debug, Default)]
pub(crate) struct ClockGuard {
    /// When the peers are next asked for their time.
    query_at: Duration,
    /// The problem at the last tick.
    suspected: Option<ClockProblem>,
    /// The problem, once a comparison has had time to confirm it. If all clocks jump together, as when
    /// their host resumes, the peers' replies arrive before the next tick.
    problem: Option<ClockProblem>,
    /// When the remaining transfers are retried.
    retry_at: Duration,
}

impl ClockGuard {
    pub(crate) fn problem(&self) -> Option<ClockProblem> {
        self.problem
    }

    /// Returns true if the core declines leadership because of its clock.
    pub(crate) fn declines(&self) -> bool {
        matches!(self.problem, Some(ClockProblem::Wrong { .. }))
    }

    /// Sends the queries that are due, and reacts to the comparison. Called on each tick.
    pub(crate) fn check<E: Env>(
        &mut self,
        own: OwnClocks,
        config: &CoreConfig,
        declines_anyway: bool,
        peers: &Peers<E>,
        replicas: &mut ReplicaSet<E>,
    ) {
        let (now, clock) = (own.monotonic, &peers.cluster.clock);
        clock.note_company(peers.company(), own);
        let is_new_time = clock.take_regained();
        if is_new_time {
            replicas.resume_labelling();
        }
        let found = clock.problem(own);
        let was_suspected = std::mem::replace(&mut self.suspected, found).is_some();
        if now >= self.query_at || found.is_some() && !was_suspected {
            self.query_at = now + CLOCK_QUERY_INTERVAL;
            peers.ask_for_time(now);
        }

        let declined = self.declines();
        let problem = found.filter(|_| was_suspected || is_new_time);
        let kind = |problem: Option<ClockProblem>| problem.as_ref().map(std::mem::discriminant);
        if kind(problem) != kind(self.problem) && config.core == CoreId(0) {
            log_change(problem);
        }
        self.problem = problem;
        match (declined, self.declines()) {
            (false, true) => {
                sometimes!(clock_wrong);
                replicas.iter_mut().for_each(|shard| shard.raft.decline());
                self.retry_at = now;
            }
            (true, false) if !declines_anyway => replicas.stop_declining(),
            _ => {}
        }
        if self.declines() && now >= self.retry_at && replicas.transfer_leaders() {
            self.retry_at = now + config.election_timeout;
        }
    }
}

fn log_change(problem: Option<ClockProblem>) {
    match problem {
        Some(ClockProblem::Wrong { ahead_ms }) => coracle_wal::log_warn!(
            "the clock of this machine is {} s {} the cluster's time; this node gives up leadership \
             and uses the cluster's time until the clock is corrected",
            ahead_ms.unsigned_abs() / 1000,
            if ahead_ms > 0 { "ahead of" } else { "behind" }
        ),
        Some(ClockProblem::Disputed { other }) => coracle_wal::log_warn!(
            "this node and node {other} disagree about the time, and no majority decides; writes \
             that need the time are refused until the wrong clock is corrected or another node starts"
        ),
        None => tracing::info!("the clock of this machine agrees with the cluster's time again"),
    }
}
