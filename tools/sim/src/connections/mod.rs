//! Runs of the connection layer: the real RESP server on every core, and the real client library.
//!
//! Simulated Redis clients (`resp`) send the pipelines that `script` draws over the simulated
//! network, and `library` calls [`coracle::Client`]. They share a few keys per shard (`model`). The
//! state machines report every committed entry (`witness`), and `history` checks each entry and
//! each reply against the order of the log.
//!
//! - `reply`: each shard is linearizable, and errors are among the documented ones.
//! - `order`: the commands of one connection to one shard take effect in the order sent.
//! - `effect`: a write or transaction is applied completely or not at all, as its reply says.
//! - `once`: no write is applied twice, however often it is retried.
//! - `deadline`: a call of the library ends soon after its own timeout at the latest.
//! - `watch`: `EXEC` fails if a watched key has changed or expired, or if `WATCH` failed.
//!
//! Half of the seeds also use `SETNX`, change deadlines, and may limit the disks. While a disk is
//! full, `witness` checks that `DEL` is accepted.
//!
//! Not covered: membership changes, RESP3, `READONLY` connections, stale and bounded queries,
//! users, TLS, values above 17 kB, and which shards a `FLUSHALL` empties.

mod history;
mod library;
mod model;
mod resp;
mod script;
mod witness;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use coracle_engine::core::CoreHandle;
use coracle_server::{Server, ServerOptions};
use fastrand::Rng;

use self::history::History;
use self::script::Mix;
use self::witness::Witnessed;
use super::campaign::{CONNECTION_RUNS, run_caught};
use super::client::Tally;
use super::client_env::FIRST_HOST;
use super::cluster::{CLIENTS, Cluster};
use super::env::SimEnv;
use super::net::{HostId, Net};
use super::plan::Plan;
use super::run::{Report, ScopeClients, run_with_clients};
use super::settings::{Settings, is_varied};
use super::world::World;

/// Runs a plan, usually one from [`Plan::draw_for_connections`]. If `story` is set, records a
/// readable event log.
#[must_use]
pub fn run(plan: &Plan, story: bool) -> Report {
    let runner = |plan: &Plan, story| {
        let users = |workload: &Witnessed, net: &Net, cluster: &Rc<RefCell<Cluster>>| {
            cluster.borrow_mut().start_server = Some(start_server);
            let users = Users::new(net, &plan.settings, workload.history());
            Some(Box::new(users) as Box<dyn ScopeClients>)
        };
        run_with_clients(plan, &Witnessed::make, &users, story)
    };
    // Use a fresh thread, so that no run inherits the server's thread-local state, such as the
    // length of its longest value.
    std::thread::scope(|scope| scope.spawn(|| run_caught(plan, &runner, story)).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Spawns the RESP server of a core.
fn start_server(env: &SimEnv, core: CoreHandle) {
    let server_env = env.clone();
    env.spawn(async move {
        let server = Server::bind(server_env, core.clone(), ServerOptions::default()).await;
        server.expect("the client port of a core is free").run(core.stopping()).await;
    });
}

/// The state that all clients of a run share.
struct Users {
    world: World,
    net: Net,
    settings: Settings,
    mix: Mix,
    history: Rc<RefCell<History>>,
    tally: RefCell<Tally>,
    /// Connections opened so far.
    connections: Cell<u32>,
    /// Clients that have not finished.
    running: Cell<u32>,
}

impl Users {
    fn new(net: &Net, settings: &Settings, history: Rc<RefCell<History>>) -> Rc<Self> {
        let world = net.world().clone();
        world.count(CONNECTION_RUNS);
        Rc::new(Self {
            mix: Mix::draw(&mut world.rng_for("mix"), settings, is_varied(world.seed())),
            world,
            net: net.clone(),
            settings: settings.clone(),
            history,
            tally: RefCell::default(),
            connections: Cell::new(0),
            running: Cell::new(0),
        })
    }

    /// Waits for the next round, which all clients start within a few disk flushes of each other.
    /// Returns false after `end`.
    async fn next_round(&self, rng: &mut Rng, end: Duration) -> bool {
        let period_ms = self.mix.period_ms;
        let next_ms = (self.world.now().as_millis() as u64 / period_ms + 1) * period_ms;
        self.world.sleep_until(Duration::from_millis(next_ms) + self.mix.pause(rng)).await;
        self.world.now() <= end
    }

    /// Returns how long a client waits for a reply.
    fn timeout(&self) -> Duration {
        3 * self.settings.election_timeout()
    }
}

impl ScopeClients for Rc<Users> {
    /// Starts the RESP clients and one user of the library, numbered from `first`. Each begins up
    /// to `rounds` rounds before `end`, and then keeps trying until one more request succeeds.
    fn start(&self, first: u32, rounds: u32, end: Duration) {
        for nth in 0..=self.settings.clients {
            let (users, number) = (self.clone(), first + nth);
            let mut rng = self.world.rng_for(&format!("user/{number}"));
            let place = (HostId(FIRST_HOST + nth as u16), CLIENTS);
            let env =
                SimEnv::new(self.world.clone(), self.net.clone(), place, Rc::default(), rng.fork());
            self.running.set(self.running.get() + 1);
            self.world.spawn(CLIENTS, async move {
                match nth {
                    0 => library::work(&users, env, rng, rounds, end).await,
                    _ => resp::work(&users, env, rng, rounds, end).await,
                }
                users.running.set(users.running.get() - 1);
            });
        }
    }

    fn are_done(&self) -> bool {
        self.running.get() == 0
    }

    fn take_wrong(&self) -> Option<(&'static str, String)> {
        self.history.borrow_mut().take_wrong().map(|wrong| (wrong.invariant, wrong.message))
    }

    /// Returns the outcome counts of commands on keys.
    fn tally(&self) -> Tally {
        *self.tally.borrow()
    }
}
