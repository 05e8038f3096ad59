//! [`Replays`]: decides whether the typed kinds of a process log outcomes, or are replayed.
//!
//! Half of the seeds log outcomes, and a quarter replay. In the others each process chooses anew, so that
//! logs have both commands and outcomes, and the nodes of a shard disagree for a while.

use std::cell::RefCell;

use coracle::Kind;
use coracle_base::panics::is_request_panic;
use fastrand::Rng;

use crate::settings::one_of;
use crate::world::World;

pub(crate) struct Replays {
    world: World,
    /// The share of the processes that replay.
    share: f64,
    rng: RefCell<Rng>,
}

impl Replays {
    pub(crate) fn new(world: &World) -> Self {
        let mut rng = world.rng_for("replays");
        let share = one_of(&mut rng, &[0.0, 0.0, 0.5, 1.0]);
        Self { world: world.clone(), share, rng: RefCell::new(rng) }
    }

    /// Draws the choice of a process that starts.
    pub(crate) fn draw(&self) -> Choice {
        if self.rng.borrow_mut().f64() < self.share {
            self.world.count("kinds.replayed");
            Choice::Replayed
        } else {
            self.world.count("kinds.with_outcomes");
            Choice::Outcomes
        }
    }
}

/// The contents of a typed kind's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    Outcomes,
    Replayed,
}

impl Choice {
    /// Returns the kinds of `M` in memory and on disk.
    pub(crate) fn kinds<M: coracle::Machine + Send>(self) -> [Kind; 2] {
        let kinds = [Kind::of::<M>(), Kind::on_disk::<M>()];
        match self {
            Self::Outcomes => kinds,
            Self::Replayed => kinds.map(Kind::replayed),
        }
    }
}

/// Returns true if the calling `apply` runs ahead of the commit. Only there does a panic fail just one request.
pub(crate) fn runs_ahead() -> bool {
    is_request_panic()
}
