//! Programs that use the shards' logs through the real client library, beside the writers.
//!
//! | file | contents |
//! |---|---|
//! | `context.rs` | the state that the programs share, and their connections |
//! | `reader.rs` | a program that follows a log, and stores its position |
//! | `manager.rs` | a program that trims logs, and sets their retention |
//! | `oracle.rs` | the checks of what those programs receive |
//!
//! A reader must get exactly the applied commands, in order, and reach the end once the faults
//! stop. A command may be gone only if a trim or the retention allows it, and a reader that misses
//! one must get an error. With clock faults, an age limit allows any command to be gone.
//!
//! Not covered: starts at a time or at the last command, logs that refuse proposals when full,
//! readers on a `NodeHandle`, flipped bits in a log's files, and whether retention drops commands
//! soon enough.

mod context;
mod manager;
mod oracle;
mod reader;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use self::context::Context;
use self::oracle::Oracle;
use crate::client_env::FIRST_HOST;
use crate::cluster::CLIENTS;
use crate::durable_model::Shared;
use crate::env::SimEnv;
use crate::net::{HostId, Net};
use crate::plan::Plan;
use crate::run::ScopeClients;

/// The number of readers that start in each phase.
const READERS: u16 = 2;

/// The readers and the manager of a run.
pub(super) struct Users {
    context: Rc<Context>,
    net: Net,
    /// The number of programs that have not finished.
    running: Rc<Cell<u32>>,
}

impl Users {
    /// Returns the programs of a run, or `None` if its shards keep no logs.
    pub(super) fn of(plan: &Plan, model: Shared, net: &Net) -> Option<Box<dyn ScopeClients>> {
        let retention = model.lock().logs.as_ref()?.retention;
        let world = net.world();
        world.count("durable.log.runs");
        let oracle = Oracle::new(world, plan, model, retention);
        let context = Rc::new(Context::new(world, &plan.settings, oracle));
        Some(Box::new(Self { context, net: net.clone(), running: Rc::default() }))
    }
}

impl ScopeClients for Users {
    fn replace_workload(&self) -> bool {
        false
    }

    /// Starts programs that work for about as long as the writers. Each reader must then reach the
    /// end of its log.
    fn start(&self, first: u32, rounds: u32, end: Duration) {
        let Context { world, settings, .. } = &*self.context;
        let end = end.min(world.now() + Duration::from_millis(settings.think_ms_max) * rounds);
        for nth in 0..=READERS {
            let (context, running) = (self.context.clone(), self.running.clone());
            let mut rng = world.rng_for(&format!("log user/{}", first + u32::from(nth)));
            let place = (HostId(FIRST_HOST + nth), CLIENTS);
            let env =
                SimEnv::new(world.clone(), self.net.clone(), place, Rc::default(), rng.fork());
            running.update(|count| count + 1);
            world.spawn(CLIENTS, async move {
                let result = match nth {
                    0 => manager::work(&context, &env, &mut rng, end).await,
                    _ => reader::work(&context, &env, &mut rng, end).await,
                };
                context.finish(result);
                running.update(|count| count - 1);
            });
        }
    }

    fn are_done(&self) -> bool {
        self.running.get() == 0
    }

    fn take_wrong(&self) -> Option<(&'static str, String)> {
        self.context.take_wrong().map(|message| ("reader", message))
    }
}
