//! Runs a client's jobs. Each shard has its own queue, so a leaderless shard does not delay the
//! others.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use coracle_engine::ShardId;
use futures_channel::mpsc;
use futures_util::StreamExt;

use super::catalog::CatalogClient;
use super::env::ClientEnv;
use super::once::{self, Proposal};
use super::query_group::{Class, Query, QueryGroups};
use super::router::{Route, Router};
use super::{CatalogCall, Job, Kind, Permit, Request, log, producer};
use crate::limits::{CLIENT_CATALOG_CALLS_MAX, CLIENT_REQUESTS_PER_SHARD_MAX};

struct Shard<E: ClientEnv> {
    route: Route<E>,
    /// Requests that may run in any order, each with its payload, deadline and permit.
    queue: RefCell<VecDeque<(Request, Bytes, Instant, Permit)>>,
    workers: Cell<usize>,
    groups: QueryGroups,
    has_log: Cell<bool>,
}

/// The calls that concern the names of shards.
struct Names<E: ClientEnv> {
    catalog: CatalogClient<E>,
    queue: RefCell<VecDeque<(CatalogCall, Instant, Permit)>>,
    workers: Cell<usize>,
}

/// Runs until all handles of the client and its producers are dropped, and their jobs are finished.
pub(super) async fn run<E: ClientEnv>(
    router: Rc<Router<E>>,
    mut jobs: mpsc::UnboundedReceiver<Job>,
) {
    let mut shards: BTreeMap<ShardId, Rc<Shard<E>>> = BTreeMap::new();
    let mut ordered: BTreeMap<ShardId, mpsc::UnboundedSender<Proposal>> = BTreeMap::new();
    // Each task holds a sender but never sends, so the channel closes when the last task ends.
    let (working, mut finished) = mpsc::channel::<()>(0);
    let (queue, workers) = Default::default();
    let names = Rc::new(Names { catalog: CatalogClient::new(router.clone()), queue, workers });
    while let Some(Job { shard: id, payload, deadline, kind, permit }) = jobs.next().await {
        while let Some(deleted) = router.deleted.borrow_mut().pop() {
            shards.remove(&deleted);
            ordered.remove(&deleted);
        }
        let shard = shards.entry(id).or_insert_with(|| {
            let route = Route::new(router.clone(), id);
            let (queue, workers, groups, has_log) = Default::default();
            Rc::new(Shard { route, queue, workers, groups, has_log })
        });
        match kind {
            Kind::Unordered(request) => {
                shard.queue.borrow_mut().push_back((request, payload, deadline, permit));
                if shard.workers.get() < CLIENT_REQUESTS_PER_SHARD_MAX {
                    shard.workers.set(shard.workers.get() + 1);
                    router.env().spawn(work(shard.clone(), working.clone()));
                }
            }
            Kind::ProposeOnce(answer, grouping) => {
                let calls = ordered.entry(id).or_insert_with(|| {
                    let ((sender, calls), shard, working) =
                        (mpsc::unbounded(), shard.clone(), working.clone());
                    router.env().spawn(async move {
                        once::run(&shard.route, calls).await;
                        drop(working);
                    });
                    sender
                });
                if let Some(proposal) = Proposal::new(payload, grouping, deadline, answer, permit) {
                    drop(calls.unbounded_send(proposal));
                }
            }
            Kind::GroupedQuery(answer, consistency, timeout, grouping) => {
                let (request, _permit) = (payload, permit);
                let query = Query { grouping, request, consistency, deadline, answer, _permit };
                let class = Class::new(consistency, timeout);
                if shard.groups.push(class, query) {
                    let (shard, working) = (shard.clone(), working.clone());
                    router.env().spawn(async move {
                        shard.groups.work(class, &shard.route).await;
                        drop(working);
                    });
                }
            }
            Kind::Log(request, answer) => {
                let (shard, working) = (shard.clone(), working.clone());
                router.env().spawn(async move {
                    log::serve(&shard.route, &shard.has_log, *request, answer).await;
                    drop((working, permit));
                });
            }
            Kind::Catalog(call) => {
                names.queue.borrow_mut().push_back((*call, deadline, permit));
                if names.workers.get() < CLIENT_CATALOG_CALLS_MAX {
                    names.workers.set(names.workers.get() + 1);
                    router.env().spawn(work_on_names(names.clone(), working.clone()));
                }
            }
            Kind::Produce(outlet, timeout) => {
                let (shard, working) = (shard.clone(), working.clone());
                router.env().spawn(async move {
                    producer::deliver(&shard.route, outlet, timeout).await;
                    drop((working, permit));
                });
            }
        }
    }
    drop((working, ordered));
    finished.next().await;
}

async fn work<E: ClientEnv>(shard: Rc<Shard<E>>, _working: mpsc::Sender<()>) {
    let Shard { route, queue, workers, .. } = &*shard;
    let next = || queue.borrow_mut().pop_front();
    while let Some((request, payload, deadline, _permit)) = next() {
        // Ignore send errors: the caller may have dropped the receiver.
        match request {
            Request::Propose(answer) => {
                drop(answer.send(route.propose(None, payload, deadline).await))
            }
            Request::Batch(batch, answer) => {
                drop(answer.send(route.propose_batch(batch, deadline).await));
            }
            Request::Verify(answer) => drop(answer.send(Box::pin(route.verify(deadline)).await)),
            Request::Layers(answer) => drop(answer.send(route.layers(deadline).await)),
            Request::Query(consistency, answer) => {
                drop(answer.send(route.query(payload, consistency, deadline).await));
            }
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
            CatalogCall::Delete(name, answer) => {
                let result = catalog.delete(&name, deadline).await;
                drop(answer.send(result.map(|shard| shard.is_some())));
            }
        }
    }
    workers.set(workers.get() - 1);
}
