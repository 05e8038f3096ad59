//! Runs a [`coracle::App`] under faults, with clients that use real [`Shard`](coracle::Shard) handles.
//!
//! Implement [`AppWorkload`], and pass it to [`Campaign::check_app`].
//! `tools/examples/own_state_machine.rs` is a complete example.
//!
//! Kinds on disk take the engine's real durable path, with their keys in memory and with simulated
//! files. A machine that has its own files is refused. After the workload's check, the replicas of
//! each shard that has a [digest](coracle::digests) are compared.
//!
//! The same seed must give the same run. Take randomness and time from the [`User`], and await only
//! its calls and those of its client. Never block, as `wait` does.
//!
//! Not covered: damaged disks, changes of members, and upgrades.

mod plan;
mod users;

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;

use coracle::{App, Error};

pub use self::plan::draw;
pub(crate) use self::plan::fit;
pub use self::users::User;
pub(crate) use self::users::{NoRequests, Users};
use crate::campaign::{Campaign, Counterexample, Total};
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::run::{Report, run_with_clients};
use crate::tenants::{MakeApp, Tenants};
use crate::world::World;

/// The clients of an application, and the checks of their results.
///
/// Several clients share the workload on one thread. Keep the history in a `Cell` or a `RefCell`.
#[allow(async_fn_in_trait, reason = "a run has one thread")]
pub trait AppWorkload: 'static {
    /// Performs one operation. Each client calls it repeatedly, during and after the faults. It must
    /// end even while the cluster is down, so wait for events only [`within`](User::within) a limit.
    async fn step(&self, user: &mut User) -> Result<(), Stop>;

    /// Checks the final state, after all steps have ended and all nodes have recovered from a power
    /// cut. After [`Stop::Unfinished`] it is called again, until the run's time limit.
    async fn check(&self, user: &mut User) -> Result<(), Stop>;
}

/// The reason that a step or a check ends early. With `?`, a call that faults can interrupt becomes
/// `Unfinished`. Any other error of a shard, including a refusal, becomes a `Violation`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stop {
    /// The run continues. A write that ends this way may have been applied.
    Unfinished(String),
    /// The run fails.
    Violation(String),
}

impl Stop {
    /// Returns a violation with the `message` unless the `condition` holds.
    pub fn unless(condition: bool, message: impl FnOnce() -> String) -> Result<(), Self> {
        if condition { Ok(()) } else { Err(Self::Violation(message())) }
    }
}

impl<E: Debug> From<Error<E>> for Stop {
    fn from(error: Error<E>) -> Self {
        match error {
            Error::NotApplied(_) | Error::Unknown(_) | Error::ReplyLost(_) => {
                Self::Unfinished(error.to_string())
            }
            _ => Self::Violation(error.to_string()),
        }
    }
}

impl From<coracle::error::ClientError> for Stop {
    fn from(error: coracle::error::ClientError) -> Self {
        Self::Unfinished(error.to_string())
    }
}

/// Runs a plan, usually one from [`draw`], without the faults that are not covered. If `story` is
/// set, records a readable event log.
///
/// # Panics
/// The state machine of a shard cannot be made, for example because it has its own files.
pub fn run<W: AppWorkload>(plan: &Plan, app: &App, make: &dyn Fn() -> W, story: bool) -> Report {
    let programs = |_: &World| -> Box<MakeApp> {
        let app = app.clone();
        Box::new(move |_| app.clone())
    };
    run_programs(&fit(plan.clone(), app), &programs, &|_, _| make(), story)
}

/// Creates the workload of a run whose nodes have not started yet.
type MakeWorkload<'a, W> = dyn Fn(&Rc<Tenants>, &Rc<RefCell<Cluster>>) -> W + 'a;

/// Like [`run`], for a plan that [fits](fit), and processes whose applications may differ.
pub(crate) fn run_programs<W: AppWorkload>(
    plan: &Plan,
    programs: &dyn Fn(&World) -> Box<MakeApp>,
    make: &MakeWorkload<'_, W>,
    story: bool,
) -> Report {
    run_with_clients(
        plan,
        &|_, world| NoRequests(world.clone()),
        &|NoRequests(world), net, cluster| {
            let tenants = Tenants::of_app(world, net, &plan.settings, cluster, programs(world));
            let workload = make(&tenants, cluster);
            Some(Box::new(Users::new(tenants, workload)))
        },
        story,
    )
}

impl Campaign {
    /// Like [`Campaign::check`], for an application. `make` creates a fresh workload for each run.
    ///
    /// # Errors
    /// Returns the lowest failed seed with its shrunk plan.
    pub fn check_app<W: AppWorkload>(
        &self,
        app: &App,
        make: impl Fn() -> W + Sync,
    ) -> Result<Total, Box<Counterexample>> {
        self.check_plans(&|seed| draw(seed, app), &|plan, story| run(plan, app, &make, story))
    }
}
