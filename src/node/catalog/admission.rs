//! [`Admission`]: lets a new replica of a created shard run only if it has the shard's machine
//! and layers.
//!
//! The first founder determines the layers. Every other replica waits until it has compared its own
//! with those of a running replica, which has passed the same check. If the first founder's process
//! is gone before the shard has begun, the next founder takes its place.
//!
//! The founders of a restored shard compare their layers with those of the backup instead. They receive
//! its state in step, so none can wait for another to run.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_engine::core::{Admitted, CoreConfig, LayerHost, NewReplica};
use coracle_shard::directory::{Definition, Founder};
use coracle_shard::machine::layers::{Layer, LayerMap};
use futures_util::future::LocalBoxFuture;
use futures_util::lock::Mutex;

use super::{CatalogHost, NodeKinds};
use crate::catalog::messages::ReplicaReport;
use crate::client::{CatalogClient, ClientEnv, Scoped};
use crate::limits::{ADMISSION_QUESTION_TIMEOUTS, CATALOG_DEFINITIONS_SHARED, FOUNDING_PAUSES};
use crate::node::data_dir::kind_record::created_layers::Stacks;

/// Checks and records the layers of one core's new replicas.
pub(in crate::node) struct Admission<E: ClientEnv> {
    env: E,
    kinds: NodeKinds,
    node: NodeId,
    election_timeout: Duration,
    client: CatalogClient<Scoped<E>>,
    /// The shards that were last founded here after a comparison, with their layers, newest first.
    agreed: RefCell<VecDeque<(Arc<Definition>, Vec<Layer>)>>,
    next_batch: RefCell<Batch>,
    /// Held while a batch is written. Only tasks of this core wait for it.
    writing: Mutex<()>,
}

/// Layers that are recorded with one write.
#[derive(Default)]
struct Batch {
    stacks: Stacks,
    result: Rc<OnceCell<Result<(), String>>>,
}

/// The outcome of asking the members about a shard.
enum Search {
    /// This node runs a replica of the same kind.
    Running(NodeId, Admitted),
    /// No running replica was found, and these nodes have none at all.
    Absent(BTreeSet<NodeId>),
}

impl<E: ClientEnv> Admission<E> {
    pub(in crate::node) fn new(env: E, config: &CoreConfig, kinds: NodeKinds) -> Self {
        Self {
            client: CatalogClient::with_seed(env.clone(), kinds.address()),
            env,
            kinds,
            node: config.node,
            election_timeout: config.election_timeout,
            agreed: RefCell::default(),
            next_batch: RefCell::default(),
            writing: Mutex::default(),
        }
    }

    async fn compare(&self, replica: &NewReplica) -> Result<Admitted, String> {
        let founders = &replica.definition.founders;
        let rank = founders.iter().position(|it| it.node == self.node && replica.leader.is_none());
        if rank.and_then(|rank| founders[rank].instance).is_some_and(Founder::is_ticket) {
            return Ok(Admitted::Yes);
        }
        let (begun, (mut pause, _)) = (self.env.instant(), FOUNDING_PAUSES);
        while !rank.is_some_and(|rank| rank == 0 || self.is_agreed(replica)) {
            let waited = self.env.instant() - begun;
            // The future is large, and most replicas do not need it.
            match Box::pin(self.search(replica, waited >= self.election_timeout / 2)).await? {
                Search::Running(_, other @ Admitted::OnlyWith(_)) => return Ok(other),
                Search::Running(node, Admitted::Yes) => {
                    if rank.is_some() && node == founders[0].node {
                        self.note_agreed(replica);
                    }
                    break;
                }
                Search::Absent(nodes) => {
                    // A shard that most of its founders lack has not begun.
                    let absent = founders.iter().filter(|it| nodes.contains(&it.node)).count();
                    if let Some(rank) = rank.filter(|_| 2 * absent > founders.len())
                        && Box::pin(self.are_gone(&founders[..rank])).await
                    {
                        break;
                    }
                }
            }
            self.env.sleep(pause).await;
            pause = (pause * 3 / 2).min(self.election_timeout);
        }
        Ok(Admitted::Yes)
    }

    /// Returns true if none of the processes of these founders responds.
    async fn are_gone(&self, founders: &[Founder]) -> bool {
        let nodes = founders.iter().map(|founder| founder.node).collect();
        let survey = self.client.ask_all(nodes, self.env.instant() + self.election_timeout).await;
        founders.iter().all(|founder| {
            survey[&founder.node].as_ref().is_none_or(|it| Some(it.instance) != founder.instance)
        })
    }

    /// Returns true if the process of the first founder is known to give such a shard the same
    /// layers.
    fn is_agreed(&self, replica: &NewReplica) -> bool {
        let new = &replica.definition;
        self.agreed.borrow().iter().any(|(old, layers)| {
            (old.founders.first(), &old.kind, &old.parameters, layers)
                == (new.founders.first(), &new.kind, &new.parameters, &replica.layers)
        })
    }

    fn note_agreed(&self, replica: &NewReplica) {
        if !self.is_agreed(replica) {
            let mut agreed = self.agreed.borrow_mut();
            agreed.push_front((replica.definition.clone(), replica.layers.clone()));
            agreed.truncate(CATALOG_DEFINITIONS_SHARED);
        }
    }

    /// Asks the leader or the first founder for its replica, and then the other members if the
    /// search `is_wide`. Fails if the replica that it finds is of another kind.
    async fn search(&self, replica: &NewReplica, is_wide: bool) -> Result<Search, String> {
        let deadline = || self.env.instant() + ADMISSION_QUESTION_TIMEOUTS * self.election_timeout;
        let mut absent = BTreeSet::new();
        if self.client.connect(deadline()).await.is_err() {
            return Ok(Search::Absent(absent));
        }
        let first = replica.leader.or(replica.definition.founders.first().map(|it| it.node));
        let others = self.client.members().into_iter().filter(|it| is_wide && Some(*it) != first);
        for node in first.into_iter().chain(others) {
            match self.client.inspect(node, replica.shard, deadline()).await {
                Some(ReplicaReport::Running { layers, kind, .. }) => {
                    let theirs = kind.unwrap_or_default().machine;
                    let ours = self.kinds.host().app.report_on(&replica.definition);
                    if let Some(ours) =
                        ours.map(|it| it.machine).filter(|it| it.contradicts(&theirs))
                    {
                        return Err(replica.refusal(&ours.to_string(), node, &theirs.to_string()));
                    }
                    let map = LayerMap::decode(&layers).unwrap_or_default();
                    let layers = map.get(replica.shard).ok_or_else(|| {
                        format!("the replica on node {node} has an unknown kind: upgrade this node")
                    })?;
                    return Ok(Search::Running(node, replica.compare(node, layers)?));
                }
                Some(ReplicaReport::Deleted) if node == self.node => {
                    return Err("its shard was deleted".to_owned());
                }
                Some(ReplicaReport::Absent) => drop(absent.insert(node)),
                _ => {}
            }
        }
        Ok(Search::Absent(absent))
    }

    /// Records the layers of a replica, together with all others that wait for a write.
    async fn record(&self, replica: NewReplica) -> Result<(), String> {
        self.next_batch.borrow_mut().stacks.insert(replica.shard, replica.layers);
        let result = self.next_batch.borrow().result.clone();
        let _turn = self.writing.lock().await;
        if let Some(result) = result.get() {
            return result.clone();
        }
        let Batch { stacks, .. } = self.next_batch.take();
        let recorded = self.kinds.clone().record_layers_elsewhere(stacks).await;
        result.get_or_init(|| recorded).clone()
    }
}

impl<E: ClientEnv> LayerHost for Admission<E> {
    fn has_log(&self, shard: ShardId) -> bool {
        self.kinds.has_log(shard)
    }

    fn admit(
        self: Rc<Self>,
        replica: NewReplica,
    ) -> LocalBoxFuture<'static, Result<Admitted, String>> {
        Box::pin(async move {
            let admitted = self.compare(&replica).await?;
            if admitted == Admitted::Yes {
                self.record(replica).await?;
            }
            Ok(admitted)
        })
    }
}
