//! Generates the load on the cores of a node, so that no request crosses a thread.

use std::pin::pin;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use coracle::service::ServiceContext;
use coracle::{CoreId, NodeBuilder};
use coracle_bench::driver::calls::{self, Leaders, Request, Shape};
use coracle_bench::driver::parallel::{Job, spread};
use coracle_bench::driver::{Mark, OnMark, Plan};
use coracle_bench::frame::Fallible;
use coracle_bench::harness::cluster::Cluster;
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_util::StreamExt;

/// One core's part of a load, its shards, and the command to propose.
type Order = (Job, Shape, &'static [u8]);

/// The load generators on the cores of a cluster that has one node.
pub struct Cores {
    orders: Vec<UnboundedSender<Order>>,
    /// The other end of each channel, until its core takes it.
    queues: Arc<Mutex<Vec<Option<UnboundedReceiver<Order>>>>>,
}

impl Cores {
    /// Creates the generators for a node of `count` cores.
    pub fn new(count: u16) -> Self {
        let channels = (0..count).map(|_| unbounded()).map(|(orders, queue)| (orders, Some(queue)));
        let (orders, queues) = channels.unzip();
        Self { orders, queues: Arc::new(Mutex::new(queues)) }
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

    /// Follows `plan`. The cores that host shards get equal parts of the load.
    pub fn load(
        &self,
        cluster: &Cluster,
        command: &'static [u8],
        plan: &Plan,
        mark: OnMark<'_>,
    ) -> Fallible {
        let (node, all) = (&cluster.handles()[0], cluster.shape());
        let (_, probes) = Leaders::discover(&all, |it| node.propose(it.shard, command))?;
        let mut hosts = Vec::from_iter(self.orders.iter().map(|core| (core, Shape::new([]))));
        for shard in all.shards {
            let core = CoreId::hosting(shard, node.shards(), self.orders.len() as u16);
            hosts[usize::from(core.0)].1.shards.push(shard);
        }
        hosts.retain(|(_, shape)| !shape.shards.is_empty());
        let mark = &mut |mut next| {
            if let Mark::Rest(stats) = &mut next {
                stats.add(&probes);
            }
            mark(next);
        };
        spread(plan, hosts.len() as u32, mark, |index, job| {
            let (core, shape) = &hosts[index as usize];
            core.unbounded_send((job, shape.clone(), command)).or(Err("a core has stopped".into()))
        })
    }
}

/// Runs the loads of one core until the core stops.
async fn serve(ServiceContext { env, core, .. }: ServiceContext, orders: UnboundedReceiver<Order>) {
    let mut orders = pin!(orders.take_until(core.stopping()));
    while let Some((job, shape, command)) = orders.next().await {
        let propose = |it: Request| core.propose_here(it.shard, Bytes::from_static(command));
        calls::run_in_task(&env, &shape, job, propose).await;
    }
}
