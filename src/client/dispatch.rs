//! Runs the jobs of a client. Each shard has a queue of its own, so one without a leader delays no other.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use coracle_engine::ShardId;
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::future::join_all;

use super::env::ClientEnv;
use super::router::{Route, Router};
use super::session::SessionPool;
use super::{Job, Kind};
use crate::limits::{CLIENT_CLOSE_TIMEOUT, CLIENT_REQUESTS_PER_SHARD_MAX};

struct Shard<E: ClientEnv> {
    route: Route<E>,
    sessions: SessionPool,
    queue: RefCell<VecDeque<Job>>,
    workers: Cell<usize>,
}

/// Runs until all handles of the client are dropped and their jobs are finished.
pub(super) async fn run<E: ClientEnv>(
    router: Rc<Router<E>>,
    mut jobs: mpsc::UnboundedReceiver<Job>,
) {
    let mut shards: BTreeMap<ShardId, Rc<Shard<E>>> = BTreeMap::new();
    // Each worker holds a sender, and sends nothing: the channel ends with the last of them.
    let (working, mut finished) = mpsc::channel::<()>(0);
    while let Some(job) = jobs.next().await {
        let shard = shards.entry(job.shard).or_insert_with(|| {
            Rc::new(Shard {
                route: Route::new(router.clone(), job.shard),
                sessions: SessionPool::default(),
                queue: RefCell::default(),
                workers: Cell::new(0),
            })
        });
        shard.queue.borrow_mut().push_back(job);
        if shard.workers.get() < CLIENT_REQUESTS_PER_SHARD_MAX {
            shard.workers.set(shard.workers.get() + 1);
            router.env().spawn(work(shard.clone(), working.clone()));
        }
    }
    drop(working);
    finished.next().await;
    let deadline = router.env().instant() + CLIENT_CLOSE_TIMEOUT;
    join_all(shards.values().map(|shard| shard.sessions.close(&shard.route, deadline))).await;
}

async fn work<E: ClientEnv>(shard: Rc<Shard<E>>, _working: mpsc::Sender<()>) {
    let Shard { route, sessions, queue, workers } = &*shard;
    let next = || queue.borrow_mut().pop_front();
    while let Some(Job { payload, deadline, kind, _permit, .. }) = next() {
        // The caller may have lost interest in the answer.
        match kind {
            Kind::Propose(answer) => drop(answer.send(route.propose(payload, deadline).await)),
            Kind::ProposeOnce(answer) => {
                drop(answer.send(sessions.propose(route, &payload, deadline).await));
            }
            Kind::Layers(answer) => drop(answer.send(route.layers(deadline).await)),
            Kind::Query(consistency, answer) => {
                drop(answer.send(route.query(payload, consistency, deadline).await));
            }
        }
    }
    workers.set(workers.get() - 1);
}
