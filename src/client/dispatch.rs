//! Runs a client's jobs. Each shard has its own queue, so a leaderless shard does not delay the
//! others.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Instant;

use coracle_base::ShardId;
use futures_channel::mpsc;
use futures_util::StreamExt;

use super::catalog::CatalogClient;
use super::env::ClientEnv;
use super::round::{Method, Round};
use super::route::Route;
use super::router::Router;
use super::{CatalogCall, Job, Permit, Request, RequestKind, log, unordered, writer};
use crate::limits::{CLIENT_CATALOG_CALLS_MAX, CLIENT_REQUESTS_PER_SHARD_MAX};

struct ShardTasks<E: ClientEnv> {
    route: Route<E>,
    /// Requests that may run in any order, each with its deadline and permit.
    queue: RefCell<VecDeque<(Request, Instant, Permit)>>,
    workers: Cell<usize>,
    log: log::LogState,
}

/// The way to the task of each [lane](Method::lane) of a shard. A task ends when its sender is dropped.
type Lanes = [Option<mpsc::UnboundedSender<Round>>; Method::LANES];

/// The calls that concern the names of shards.
struct Names<E: ClientEnv> {
    catalog: CatalogClient<E>,
    queue: RefCell<VecDeque<(CatalogCall, Instant, Permit)>>,
    workers: Cell<usize>,
}

/// Runs until all handles of the client and its producers are dropped, and their jobs are finished.
pub(super) async fn run<E: ClientEnv>(
    router: Rc<Router<E>>,
    mut jobs: mpsc::UnboundedReceiver<(ShardId, Job)>,
) {
    let mut shards: BTreeMap<ShardId, (Rc<ShardTasks<E>>, Lanes)> = BTreeMap::new();
    // Each task holds a sender but never sends, so the channel closes when the last task ends.
    let (working, mut finished) = mpsc::channel::<()>(0);
    let (queue, workers) = Default::default();
    let names = Rc::new(Names { catalog: CatalogClient::new(router.clone()), queue, workers });
    while let Some((id, job)) = jobs.next().await {
        while let Some(deleted) = router.deleted.borrow_mut().pop() {
            shards.remove(&deleted);
        }
        let (shard, lanes) = shards.entry(id).or_insert_with(|| {
            let route = Route::new(router.clone(), id);
            let (queue, workers, log) = Default::default();
            (Rc::new(ShardTasks { route, queue, workers, log }), Lanes::default())
        });
        let (deadline, kind, permit) = match job {
            Job::Single { deadline, kind, permit } => (deadline, kind, permit),
            #[cfg(feature = "store")]
            Job::Rest(rest) => {
                // The steps hold a client, so this loop outlives them.
                router.env().spawn(rest.0);
                continue;
            }
            Job::Round(round) => {
                let lane = &mut lanes[round.method.lane()];
                let start = || start_lane(shard.clone(), round.method, working.clone());
                drop(lane.get_or_insert_with(start).unbounded_send(round));
                continue;
            }
        };
        match kind {
            RequestKind::Unordered(request) => {
                shard.queue.borrow_mut().push_back((request, deadline, permit));
                if shard.workers.get() < CLIENT_REQUESTS_PER_SHARD_MAX {
                    shard.workers.set(shard.workers.get() + 1);
                    router.env().spawn(work(shard.clone(), working.clone()));
                }
            }
            RequestKind::Log(request, answer) => {
                let (shard, working) = (shard.clone(), working.clone());
                router.env().spawn(async move {
                    log::serve(&shard.route, &shard.log, *request, answer).await;
                    drop((working, permit));
                });
            }
            RequestKind::Catalog(call) => {
                names.queue.borrow_mut().push_back((*call, deadline, permit));
                if names.workers.get() < CLIENT_CATALOG_CALLS_MAX {
                    names.workers.set(names.workers.get() + 1);
                    router.env().spawn(work_on_names(names.clone(), working.clone()));
                }
            }
            RequestKind::Contacts(answer) => drop(answer.send(Ok(router.contacts()))),
            RequestKind::Pause(answer) => {
                let (env, pause) = (router.env().clone(), router.election_timeout() / 2);
                router.env().spawn(async move {
                    env.sleep(pause).await;
                    drop((answer.send(Ok(())), permit));
                });
            }
            RequestKind::Produce(rounds, timeout, sessions) => {
                let (shard, working) = (shard.clone(), working.clone());
                router.env().spawn(async move {
                    writer::run(&shard.route, rounds, Some((timeout, sessions))).await;
                    drop((working, permit));
                });
            }
        }
    }
    drop((working, shards));
    finished.next().await;
}

fn start_lane<E: ClientEnv>(
    shard: Rc<ShardTasks<E>>,
    method: Method,
    working: mpsc::Sender<()>,
) -> mpsc::UnboundedSender<Round> {
    let (sender, rounds) = mpsc::unbounded();
    shard.route.env().clone().spawn(async move {
        match method {
            Method::ProposeOnce => writer::run(&shard.route, rounds, None).await,
            Method::Propose | Method::Batch(_) | Method::Query(_) => {
                unordered::run(&shard.route, rounds).await
            }
        }
        drop(working);
    });
    sender
}

async fn work<E: ClientEnv>(shard: Rc<ShardTasks<E>>, _working: mpsc::Sender<()>) {
    let ShardTasks { route, queue, workers, .. } = &*shard;
    let next = || queue.borrow_mut().pop_front();
    while let Some((request, deadline, _permit)) = next() {
        // Ignore send errors: the caller may have dropped the receiver.
        match request {
            Request::Verify(answer) => drop(answer.send(Box::pin(route.verify(deadline)).await)),
            Request::Kind(answer) => drop(answer.send(route.kind(deadline).await)),
            Request::Layers(answer) => drop(answer.send(route.layers(deadline).await)),
        }
    }
    workers.set(workers.get() - 1);
}

async fn work_on_names<E: ClientEnv>(names: Rc<Names<E>>, _working: mpsc::Sender<()>) {
    let Names { catalog, queue, workers } = &*names;
    let next = || queue.borrow_mut().pop_front();
    while let Some((call, deadline, _permit)) = next() {
        match call {
            CatalogCall::Create(name, spec, answer) => {
                drop(answer.send(catalog.create(&name, &spec, deadline).await));
            }
            CatalogCall::Find(name, answer) => {
                drop(answer.send(catalog.find(&name, deadline).await));
            }
            CatalogCall::List(after, enough, answer) => {
                drop(answer.send(catalog.list(&after, enough, deadline).await));
            }
            CatalogCall::Identify(ids, answer) => {
                drop(answer.send(catalog.identify(ids, deadline).await));
            }
            CatalogCall::Application(name, has, answer) => {
                drop(answer.send(catalog.application((&name, has), deadline).await));
            }
            CatalogCall::Reserve(name, spec, ticket, answer) => {
                drop(answer.send(catalog.reserve(&name, (&spec, ticket), deadline).await));
            }
            CatalogCall::Change(command, answer) => {
                drop(answer.send(catalog.change(&command, deadline).await));
            }
            CatalogCall::ListSince(from, answer) => {
                drop(answer.send(catalog.list_since(from, deadline).await));
            }
            CatalogCall::DeletedOfKind(ids, kind, answer) => {
                drop(answer.send(catalog.deleted_of_kind(ids, kind, deadline).await));
            }
            CatalogCall::IsRestoredSince(shard, answer) => {
                drop(answer.send(catalog.is_restored_since(shard, deadline).await));
            }
            CatalogCall::Delete(shard, is_forced, answer) => {
                drop(answer.send(catalog.delete(&shard, is_forced, deadline).await));
            }
        }
    }
    workers.set(workers.get() - 1);
}
