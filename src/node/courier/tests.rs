//! The tasks that links cost. Each test acts as the core, and its clock stands still.

use std::cell::Cell;
use std::future::pending;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_base::env::Env;
use coracle_base::{CoreId, NodeId, ShardId};
use coracle_engine::core::testing::{TestRequest, take_request};
use coracle_engine::core::{ClusterView, CoreHandle, Replicas};
use coracle_io::memory::network::{Incoming, Stream};
use coracle_shard::limits::MAIL_PAGE;
use coracle_shard::services::mail::{ActiveLink, Link, Outbox, Stage, Summary};
use coracle_wal::mem::MemDisk;
use futures_executor::{LocalPool, LocalSpawner};
use futures_util::task::LocalSpawnExt;

use super::Couriers;
use super::links::{Links, Sweeper};
use super::outages::Destination;
use crate::app::App;
use crate::client::ClientEnv;
use crate::limits::{COURIER_BATCHES_MAX, COURIERS_MAX};

const SENDER: ShardId = ShardId(0);
const TARGET: ShardId = ShardId(1);
/// The number of links in each test. Their turns are `1..=LINKS`.
const LINKS: u64 = 3 * COURIERS_MAX as u64;

#[test]
fn links_beyond_the_slots_wait_without_tasks_and_follow_one_by_one() {
    let mut leader = Leader::new();
    // A link with an abandoned message needs no network: its courier waits for the core alone.
    leader.offer_links(Link { last: 1, abandoned: 1, ..Link::default() });
    assert_eq!(leader.tasks(), COURIERS_MAX);
    assert_eq!(leader.links.seen(), COURIERS_MAX as u64);
    let mut proposals = leader.take_requests();
    assert_eq!(proposals.len(), COURIER_BATCHES_MAX);

    for started in COURIERS_MAX as u64 + 1..=LINKS {
        // A proposal fails. Its courier leaves, and passes on its batch permit and its slot.
        drop(proposals.remove(0));
        leader.pool.run_until_stalled();
        proposals.extend(leader.take_requests());
        assert_eq!(leader.links.seen(), started);
        assert_eq!(leader.tasks(), COURIERS_MAX);
        assert_eq!(proposals.len(), COURIER_BATCHES_MAX);
    }
}

#[test]
fn links_to_a_target_that_is_down_get_no_tasks() {
    let mut leader = Leader::new();
    leader.links.couriers.outages.begin(Destination::Shard(TARGET), "down", Duration::ZERO);
    let stage = Stage { target: Some(TARGET), ..Stage::default() };
    leader.offer_links(Link { stage, bound: 1, last: 1, ..Link::default() });
    assert_eq!(leader.links.seen(), LINKS);
    assert_eq!(leader.tasks(), 0);
    assert!(leader.take_requests().is_empty());
}

/// The links of one shard, on a core that answers no request by itself.
struct Leader {
    pool: LocalPool,
    links: Rc<Links<CountingEnv>>,
    _sweeper: Sweeper<CountingEnv>,
}

impl Leader {
    fn new() -> Self {
        let pool = LocalPool::new();
        let env =
            CountingEnv { spawner: pool.spawner(), tasks: Rc::default(), start: Instant::now() };
        let core = CoreHandle::detached(ClusterView {
            cluster_id: "test".to_owned(),
            node: NodeId(1),
            core: CoreId(0),
            shards: 2,
            members: Vec::new(),
            leaders: Vec::new(),
            replicas: Replicas::on_all(2, []),
        });
        let address = ("unused".to_owned(), 0);
        let election_timeout = Duration::from_secs(1);
        let (couriers, _probe_queue) =
            Couriers::new(env, core, address, App::new(), Arc::default(), election_timeout);
        let (links, sweeper) = Links::new(couriers, SENDER);
        Self { pool, links, _sweeper: sweeper }
    }

    /// Offers couriers to [`LINKS`] copies of `link`, a page at a time as the shard's task does.
    /// Returns when no task can go on.
    fn offer_links(&mut self, link: Link) {
        let links = self.links.clone();
        let shard_task = async move {
            while links.seen() < LINKS {
                let page = page_after(links.seen(), link);
                links.start_new(page).await;
            }
        };
        self.pool.spawner().spawn_local(shard_task).expect("the pool is alive");
        self.pool.run_until_stalled();
    }

    /// Returns the number of unfinished tasks that the couriers have spawned.
    fn tasks(&self) -> usize {
        self.links.couriers.env.tasks.get()
    }

    /// Takes the requests that have reached the core. Dropping one makes it fail.
    fn take_requests(&self) -> Vec<TestRequest> {
        let mut requests = Vec::new();
        while let Some(request) = take_request(&self.links.couriers.core) {
            requests.push(request);
        }
        requests
    }
}

/// Returns the page of copies of `link` whose turns follow `after`.
fn page_after(after: u64, link: Link) -> Outbox {
    let mut links = Vec::new();
    for turn in (after + 1..=LINKS).take(MAIL_PAGE) {
        links.push(ActiveLink { name: format!("target-{turn}"), link: Link { turn, ..link } });
    }
    Outbox { summary: Summary { turns: LINKS, ..Summary::default() }, links }
}

/// An environment that counts its unfinished tasks. It has no network, and no sleep ever ends.
#[derive(Clone)]
struct CountingEnv {
    spawner: LocalSpawner,
    tasks: Rc<Cell<usize>>,
    start: Instant,
}

impl Env for CountingEnv {
    type Disk = MemDisk;
    type Listener = Incoming;
    type Reader = Stream;
    type Writer = Stream;

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_ms(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        0
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let tasks = self.tasks.clone();
        tasks.update(|count| count + 1);
        let counted = async move {
            task.await;
            tasks.update(|count| count - 1);
        };
        self.spawner.spawn_local(counted).expect("the pool is alive");
    }

    async fn sleep(&self, _duration: Duration) {
        pending().await
    }

    async fn yield_now(&self) {}

    async fn connect(&self, _address: &str, _timeout: Duration) -> io::Result<(Stream, Stream)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen(&self, _address: &str) -> io::Result<Incoming> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl ClientEnv for CountingEnv {
    fn instant(&self) -> Instant {
        self.start
    }

    async fn resolve(&self, _host: &str, _port: u16) -> io::Result<Vec<String>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
