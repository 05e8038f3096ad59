//! The clients that run the steps and the check of an [`AppWorkload`].

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use coracle::Client;
use coracle::error::ClientError;
use coracle_base::ShardId;
use coracle_shard::StateMachine;
use fastrand::Rng;
use futures_util::future::{Either, select};

use super::{AppWorkload, Stop};
use crate::client::Tally;
use crate::client_env::{self, FIRST_HOST};
use crate::cluster::CLIENTS;
use crate::env::SimEnv;
use crate::members::PEER_PORT;
use crate::net::HostId;
use crate::run::ScopeClients;
use crate::settings::one_of;
use crate::tenants::Tenants;
use crate::workload::{Ask, Outcome, Request, Then, Workload};
use crate::world::World;

/// One simulated user of an application.
#[non_exhaustive]
pub struct User {
    /// A real client on the simulated network, with timeouts in simulated time.
    pub client: Client,
    /// This user's random number generator.
    pub rng: Rng,
    /// The run, for its time, pauses, counters and event log.
    pub world: World,
}

impl User {
    /// Waits for `work`. Returns `None` if it takes more simulated time than `limit`.
    pub async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        match select(pin!(work), pin!(self.world.sleep(limit))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}

pub(crate) struct Users<W> {
    tenants: Rc<Tenants>,
    workload: W,
    wrong: RefCell<Option<(&'static str, String)>>,
    /// Counts steps: a finished one as answered, and any other as unknown.
    tally: Cell<Tally>,
}

impl<W: AppWorkload> Users<W> {
    pub(crate) fn new(tenants: Rc<Tenants>, workload: W) -> Rc<Self> {
        Rc::new(Self { tenants, workload, wrong: RefCell::default(), tally: Cell::default() })
    }

    fn spawn(self: &Rc<Self>, work: impl AsyncFnOnce(&Self) + 'static) {
        let users = self.clone();
        self.tenants.running.update(|running| running + 1);
        self.tenants.world.spawn(CLIENTS, async move {
            work(&users).await;
            users.tenants.running.update(|running| running - 1);
        });
    }

    async fn connect(&self, nth: u32, mut rng: Rng) -> Result<User, ClientError> {
        let Tenants { world, net, settings, .. } = &*self.tenants;
        let place = (HostId(FIRST_HOST + nth as u16), CLIENTS);
        let env = SimEnv::new(world.clone(), net.clone(), place, Rc::default(), rng.fork());
        let seeds = (1..=settings.nodes).map(|it| (format!("n{it}"), PEER_PORT)).collect();
        let timeout = settings.election_timeout() * one_of(&mut rng, &[3, 10, 10]);
        let client = client_env::connect(world, env, seeds, timeout).await?;
        Ok(User { client, rng, world: world.clone() })
    }

    async fn work(&self, first: u32, nth: u32, steps: u32, end: Duration) {
        let (Tenants { world, settings, .. }, number) = (&*self.tenants, first + nth);
        let (mut rng, mut user) = (world.rng_for(&format!("user/{number}")), None);
        for _ in (0..steps).take_while(|_| world.now() < end) {
            world.sleep(Duration::from_millis(rng.u64(..=settings.think_ms_max))).await;
            if user.is_none() {
                user = self.connect(nth, rng.fork()).await.ok();
            }
            let Some(user) = &mut user else { continue };
            let outcome = self.workload.step(user).await;
            world.story(|| format!("user {number} ends a step: {outcome:?}"));
            world.trace(number.into(), outcome.is_ok().into());
            match outcome {
                Ok(()) => self.tally.update(|it| Tally { replied: it.replied + 1, ..it }),
                Err(Stop::Unfinished(_)) => {
                    self.tally.update(|it| Tally { unknown: it.unknown + 1, ..it })
                }
                Err(Stop::Violation(message)) => return self.report("answer", message),
            }
        }
    }

    /// Repeats `check` until it finishes. Reports a violation of `invariant`, or a lack of progress.
    async fn finish(
        &self,
        invariant: &'static str,
        end: Duration,
        check: impl AsyncFn(&mut User) -> Result<(), Stop>,
    ) {
        let Tenants { world, settings, .. } = &*self.tenants;
        let mut rng = world.rng_for(invariant);
        loop {
            match async { check(&mut self.connect(0, rng.fork()).await?).await }.await {
                Ok(()) => return,
                Err(Stop::Violation(message)) => return self.report(invariant, message),
                Err(Stop::Unfinished(reason)) if world.now() >= end => {
                    return self
                        .report("progress", format!("the final check is unfinished: {reason}"));
                }
                Err(Stop::Unfinished(_)) => world.sleep(settings.election_timeout()).await,
            }
        }
    }

    async fn compare_replicas(&self, client: &Client) -> Result<(), Stop> {
        let mut shards = Vec::from_iter((0..client.shards()).map(ShardId));
        if self.tenants.has_catalog {
            shards.extend(client.list_shards().await?.iter().map(|info| info.id));
        }
        for shard in shards {
            let found = match client.verify(shard).await {
                Err(ClientError::Rejected(_)) => continue, // the machine has no digest
                found => found?,
            };
            Stop::unless(found.odd.is_empty(), || format!("the replicas differ: {found:?}"))?;
            if !found.is_consistent() {
                return Err(Stop::Unfinished(format!("replicas are missing: {found:?}")));
            }
            self.tenants.world.count("app.verified");
        }
        Ok(())
    }

    fn report(&self, invariant: &'static str, message: String) {
        // A shard that is founded while a disk is replaced may lose its quorum.
        if invariant == "progress" && self.tenants.replicas.borrow().has_excused() {
            return self.tenants.world.count("app.excused");
        }
        self.wrong.borrow_mut().get_or_insert((invariant, message));
    }
}

impl<W: AppWorkload> ScopeClients for Rc<Users<W>> {
    fn start(&self, first: u32, steps: u32, end: Duration) {
        self.tenants.is_calm.set(first > 0);
        for nth in 0..self.tenants.settings.clients {
            self.spawn(async move |users| users.work(first, nth, steps, end).await);
        }
    }

    fn start_check(&self, end: Duration) -> bool {
        self.spawn(async move |users| {
            users.finish("history", end, async |user| users.workload.check(user).await).await;
            users
                .finish("replicas", end, async |it| users.compare_replicas(&it.client).await)
                .await;
        });
        true
    }

    fn are_done(&self) -> bool {
        self.tenants.running.get() == 0
    }

    fn take_wrong(&self) -> Option<(&'static str, String)> {
        self.wrong.take().or_else(|| Some(("tenants", self.tenants.take_wrong()?)))
    }

    fn tally(&self) -> Tally {
        self.tally.get()
    }
}

/// Takes the place of the requests that other runs send directly to the cores.
pub(crate) struct NoRequests(pub(crate) World);

impl Workload for NoRequests {
    fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
        unreachable!("the application makes the machines")
    }

    fn next(&mut self, _: Ask<'_>) -> (String, Request) {
        unreachable!("the users replace these clients")
    }

    fn ended(&mut self, _: u32, _: Duration, _: Outcome) -> Result<Then, String> {
        Ok(Then::Done)
    }

    fn final_read(&mut self, _: usize, _: Ask<'_>) -> Option<(String, Request)> {
        None
    }

    fn verdict(&mut self) -> Result<(), String> {
        Ok(())
    }
}
