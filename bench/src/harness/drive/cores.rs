//! Generates the load on the cores of a node, so that no request crosses a thread.
//!
//! Each core runs a [`Driver`] for its own shards, in a task of its executor. The calling thread
//! only adds up their measurements.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle::service::{CoreHandle, CorePending, Env, ServiceContext};
use coracle::{Committed, CoreId, NodeBuilder, ProposeError, ShardId};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::StreamExt;
use futures_util::future::select;

use super::leaders::Leaders;
use super::{Demand, DriveError, Driver, Plan, Target};
use crate::harness::cluster::Cluster;
use crate::harness::meter::{Driven, Interval, Mark};
use crate::harness::wait::Deadline;

/// The load generators on the cores of a cluster that has one node.
pub struct Cores {
    jobs: Vec<UnboundedSender<Job>>,
    /// The other end of each channel, until its core takes it.
    queues: Arc<Mutex<Vec<Option<UnboundedReceiver<Job>>>>>,
}

/// One core's part of a load.
struct Job {
    shards: Vec<ShardId>,
    plan: Plan,
    seconds: mpsc::Sender<Interval>,
    result: mpsc::Sender<Result<Finished, DriveError>>,
}

struct Finished {
    driven: Driven,
    /// The contents of [`Mark::Drained`], unless the load ended during the warm-up.
    rest: Option<(Duration, Interval)>,
}

impl Cores {
    /// Creates the generators for a node of `count` cores.
    pub fn new(count: u16) -> Self {
        let channels = (0..count).map(|_| unbounded()).map(|(jobs, queue)| (jobs, Some(queue)));
        let (jobs, queues) = channels.unzip();
        Self { jobs, queues: Arc::new(Mutex::new(queues)) }
    }

    /// Makes the node run the generators.
    pub fn attach(&self, node: NodeBuilder) -> NodeBuilder {
        let queues = self.queues.clone();
        node.service(move |context: ServiceContext| {
            let core = usize::from(context.core.view().core.0);
            let queue = queues.lock().expect("no holder of the lock panics")[core].take();
            serve(context, queue.expect("the cluster has one node"))
        })
    }

    /// Like [`drive_with_marks`](super::drive_with_marks). The cores that host shards get equal
    /// parts of the load. Omits [`Mark::Begin`] and [`Mark::End`], which serve child processes.
    ///
    /// # Errors
    /// [`DriveError`].
    pub fn drive(
        &self,
        cluster: &Cluster,
        plan: Plan,
        mut mark: impl FnMut(Mark<'_>),
    ) -> Result<Driven, DriveError> {
        let mut total = Driven::default();
        Leaders::new(cluster, cluster.shards().len()).discover(&mut total)?;
        let hosts = self.hosts(cluster);
        let count = hosts.len();
        let (mut seconds, mut results) = (Vec::new(), Vec::new());
        for (number, (core, shards)) in hosts.into_iter().enumerate() {
            let in_flight = (plan.demand.in_flight + number) / count;
            let demand = Demand { shards: shards.len() as u32, in_flight, ..plan.demand };
            let plan = Plan { demand, rate: plan.rate.map(|rate| rate / count as f64), ..plan };
            let (second, result) = (mpsc::channel(), mpsc::channel());
            // A core that has stopped drops the job, which closes both channels.
            drop(core.unbounded_send(Job { shards, plan, seconds: second.0, result: result.0 }));
            seconds.push(second.1);
            results.push(result.1);
        }
        let next_second = || seconds.iter().flat_map(mpsc::Receiver::recv).reduce(Interval::merge);
        for (number, interval) in (1..).zip(std::iter::from_fn(next_second)) {
            mark(Mark::Second(number, &interval));
        }
        let mut rests = Vec::new();
        for result in results {
            let Finished { driven, rest } = result.recv().unwrap_or(Err(DriveError::ShutDown))?;
            total.merge(&driven);
            rests.extend(rest);
        }
        let rest = rests.into_iter().reduce(|a, b| (a.0.max(b.0), a.1.merge(b.1)));
        if let Some((length, interval)) = rest {
            mark(Mark::Drained(length, &interval));
        }
        Ok(total)
    }

    /// Returns the cores that host shards under load, each with those shards.
    fn hosts(&self, cluster: &Cluster) -> Vec<(&UnboundedSender<Job>, Vec<ShardId>)> {
        let (fixed, cores) = (cluster.handles()[0].shards(), self.jobs.len() as u16);
        let mut hosts = Vec::from_iter(self.jobs.iter().map(|core| (core, Vec::new())));
        for &shard in cluster.shards() {
            hosts[usize::from(CoreId::hosting(shard, fixed, cores).0)].1.push(shard);
        }
        hosts.retain(|(_, shards)| !shards.is_empty());
        hosts
    }
}

/// Runs the jobs of one core until the core stops.
async fn serve(ServiceContext { env, core, .. }: ServiceContext, jobs: UnboundedReceiver<Job>) {
    let mut jobs = pin!(jobs.take_until(core.stopping()));
    while let Some(Job { shards, plan, seconds, result }) = jobs.next().await {
        let (target, mut rest) = (OwnShards { core: &core, shards }, None);
        let driven = drive_in_task(&env, &target, plan, |mark| match mark {
            Mark::Second(_, interval) => drop(seconds.send(interval.clone())),
            Mark::Drained(length, interval) => rest = Some((length, interval.clone())),
            Mark::Begin | Mark::End => {}
        })
        .await;
        drop(result.send(driven.map(|driven| Finished { driven, rest })));
    }
}

/// Runs a load on shards that have a leader, without blocking the thread.
async fn drive_in_task(
    env: &impl Env,
    target: &impl Target,
    plan: Plan,
    mut mark: impl FnMut(Mark<'_>),
) -> Result<Driven, DriveError> {
    let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let mut driver = Driver::with_waker(target, plan, waker);
    let mut now = Instant::now();
    let times = driver.begin(plan, now);
    while driver.meter.advance(now, times, &mut mark) {
        driver.check_timeouts(now);
        turn(env, &mut driver).await?;
        now = Instant::now();
    }
    driver.meter.end(now, &mut mark);
    driver.begin_drain(now);
    let mut deadline = Deadline::after(plan.timeout);
    while !driver.is_drained() && !deadline.has_passed() {
        driver.check_timeouts(Instant::now());
        turn(env, &mut driver).await?;
    }
    driver.end_drain();
    Ok(driver.meter.finish(mark))
}

/// Like [`Driver::turn`], but always lets the core's other tasks run.
async fn turn(env: &impl Env, driver: &mut Driver<'_, impl Target>) -> Result<(), DriveError> {
    let (pause, paused) = (driver.step()?, Instant::now());
    if let Some(limit) = pause {
        let is_woken = || driver.lanes.ready() != (0, 0);
        let answered = poll_fn(|_| if is_woken() { Poll::Ready(()) } else { Poll::Pending });
        select(answered, pin!(env.sleep(limit))).await;
    } else {
        env.yield_now().await;
    }
    driver.meter.note_idle(paused);
    Ok(())
}

/// The shards of the core on which the driver runs.
struct OwnShards<'a> {
    core: &'a CoreHandle,
    shards: Vec<ShardId>,
}

impl Target for OwnShards<'_> {
    type Reply = Committed;
    type Error = ProposeError;
    type Answer = CorePending<Committed, ProposeError>;

    #[inline]
    fn request(&self, _: usize, shard: ShardId, payload: Bytes) -> Self::Answer {
        self.core.propose_here(shard, payload)
    }

    #[inline]
    fn shard(&self, index: usize) -> ShardId {
        self.shards[index]
    }
}
