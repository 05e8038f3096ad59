//! [`Machines`]: makes the state machines of a workload from an [`App`], as a node does.
//!
//! The simulator's faults and checks wrap the machine that the kind has made. They are therefore
//! behind the kind's sessions, and see commands without their headers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use coracle::internals::make_simulated;
use coracle::{App, Kind};
use coracle_base::env::Env;
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{Blueprint, CoreHandle};
use coracle_engine::durable::Workers;
use coracle_engine::intake::courier::{errand_of, label, next_errand};
use coracle_shard::StateMachine;
use fastrand::Rng;

use crate::durable_model::AppFiles;
use crate::env::SimEnv;
use crate::program::Programs;
use crate::sealed::Sealed;
use crate::settings::Settings;
use crate::slow::Slow;
use crate::watch::Checks;
use crate::workload::Workload;
use crate::world::World;

/// The pause after which a shard gets its name again.
const NAMING_PAUSE: Duration = Duration::from_millis(100);

type Machine = Box<dyn StateMachine>;

/// Makes the machine on bytes of a replica.
type MakeOnBytes = dyn Fn(NodeId, ShardId) -> Machine;

/// Adds the faults and checks to the machine of a replica.
type Instrument = dyn Fn(NodeId, ShardId, Machine) -> Machine;

thread_local! {
    /// The node whose machine on bytes is being made, and the workload's factory. A kind must be
    /// `Send` and a workload is not, so the kind cannot hold the factory itself.
    static MAKING: Cell<Option<(NodeId, Rc<MakeOnBytes>)>> = const { Cell::new(None) };
}

/// The application of a workload, whose fixed shards all have one kind in memory.
pub(crate) struct Machines {
    /// Returns the application of a replica that starts.
    app: Box<dyn Fn() -> App>,
    /// Whether the workload has its own kind, whose shards may need their names.
    has_kind: bool,
    on_bytes: Rc<MakeOnBytes>,
    instrument: Box<Instrument>,
}

impl Machines {
    pub(crate) fn new<W: Workload>(
        world: &World,
        settings: &Settings,
        workload: &Rc<RefCell<W>>,
        programs: &Programs,
        checks: &Checks,
    ) -> Self {
        let (owner, shards) = (workload.clone(), settings.shards.max(1));
        let app = Box::new(move || {
            let mut kind = owner.borrow().kind().unwrap_or_else(|| Kind::bytes(make_on_bytes));
            if !owner.borrow().has_sessions() {
                kind = kind.without_sessions();
            }
            App::new().fixed("workload", kind, shards)
        });
        let (has_kind, maker) = (workload.borrow().kind().is_some(), workload.clone());
        let on_bytes = Rc::new(move |node, shard| maker.borrow().machine_on(node, shard));

        let (world, workload) = (world.clone(), workload.clone());
        let (programs, checks) = (programs.clone(), checks.clone());
        let (is_slow, is_sealed) = (settings.slow_calls, settings.seals_snapshots);
        let instrument = Box::new(move |node, shard, machine| {
            let mut machine = programs.machine(node, workload.borrow().observe(machine));
            if is_slow {
                machine = Box::new(Slow::new(machine, world.clone()));
            }
            machine = checks.machine(node, shard, machine);
            if is_sealed {
                machine = Box::new(Sealed(machine));
            }
            machine
        });
        Self { app, has_kind, on_bytes, instrument }
    }

    /// Makes the state machine of a replica that starts.
    pub(crate) fn make(&self, node: NodeId, shard: ShardId) -> Result<Blueprint, String> {
        // A kind in memory uses neither of these.
        let files = AppFiles::new(Rng::with_seed(0));
        let workers: Rc<dyn Workers> = Rc::new(Inline);
        MAKING.set(Some((node, self.on_bytes.clone())));
        let made = make_simulated(&(self.app)(), shard, None, &files, &workers);
        MAKING.set(None);

        match made? {
            Blueprint::InMemory(machine, options) => {
                Ok(Blueprint::InMemory((self.instrument)(node, shard, machine), options))
            }
            Blueprint::Durable(_) => Err(ON_DISK.to_owned()),
        }
    }

    /// Tells the shards of `core` their names, in place of the couriers that these nodes lack. A replayed kind
    /// takes no command before that.
    pub(crate) fn name_shards(&self, env: &SimEnv, core: CoreHandle) {
        if !self.has_kind {
            return;
        }
        let own_env = env.clone();
        env.spawn(async move {
            loop {
                let (shard, _) = next_errand(&core).await;
                own_env.spawn(tell_name(own_env.clone(), core.clone(), shard));
            }
        });
    }

    /// Makes the state machine that replaces the one of a removed replica.
    pub(crate) fn make_replacement(&self, node: NodeId, shard: ShardId) -> Result<Machine, String> {
        match self.make(node, shard)? {
            Blueprint::InMemory(machine, _) => Ok(machine),
            Blueprint::Durable(_) => Err(ON_DISK.to_owned()),
        }
    }
}

const ON_DISK: &str = "the kind of a `Workload` must be in memory; use an `AppWorkload` instead";

async fn tell_name(env: SimEnv, core: CoreHandle, shard: ShardId) {
    while errand_of(&core, shard).is_some_and(|errand| errand.lacks_name) {
        label(&core, shard, format!("workload/{shard}"));
        env.sleep(NAMING_PAUSE).await;
    }
}

fn make_on_bytes(shard: ShardId) -> Machine {
    let (node, make) = MAKING.take().expect("only `Machines::make` uses the kind");
    make(node, shard)
}

/// Runs jobs on the calling thread.
struct Inline;

impl Workers for Inline {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}
