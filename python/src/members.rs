//! Lists and changes the members of the cluster and the replicas of its shards.

use coracle::error::{AdminError, ReconfigureRefusal};
use coracle::membership::{Change, NodeSet, Reconfiguration, Transition};
use coracle::status::MemberStatus;
use coracle::{NodeHandle, NodeId, ShardId};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::{Call, Value};
use crate::error::{CoracleError, Unavailable, raise_by_outcome};

/// The membership operations of a node.
#[pyclass(frozen)]
pub(crate) struct Membership(pub(crate) NodeHandle);

fn stopped() -> PyErr {
    Unavailable::new_err("the node has stopped or is overloaded")
}

#[pymethods]
impl Membership {
    fn members(&self) -> Call {
        let handle = self.0.clone();
        Call::new(async move {
            let all = handle.members().await;
            if all.is_empty() {
                return Err(stopped());
            }
            let row = |MemberStatus { record, up, .. }| {
                let client = record.client_address().map(|(host, port)| format!("{host}:{port}"));
                let peer = format!("{}:{}", record.peer_host, record.peer_port);
                (record.id.0, client, peer, up, record.removed)
            };
            Ok(Value::Members(all.into_iter().map(row).collect()))
        })
    }

    fn add(&self, member: &str) -> PyResult<Call> {
        let member = member.parse::<coracle::Member>();
        let member = member.map_err(|error| PyValueError::new_err(error.to_string()))?;
        let pending = self.0.add_member(member.record());
        Ok(Call::new(async {
            pending.await.map(|_| Value::DONE).map_err(|error| match error {
                AdminError::InvalidMember { .. } => PyValueError::new_err(error.to_string()),
                AdminError::Overloaded(_) | AdminError::ShuttingDown => {
                    Unavailable::new_err(error.to_string())
                }
                _ => CoracleError::new_err(error.to_string()),
            })
        }))
    }

    fn remove(&self, id: u64, force: bool) -> Call {
        let handle = self.0.clone();
        Call::new(async move {
            let removed = handle.remove_member(NodeId(id), force).await;
            removed.map(|_| Value::DONE).map_err(|error| match error {
                AdminError::UnknownMember(_) => PyValueError::new_err(error.to_string()),
                AdminError::Overloaded(_) | AdminError::ShuttingDown => {
                    Unavailable::new_err(error.to_string())
                }
                _ => CoracleError::new_err(error.to_string()),
            })
        })
    }

    fn replicas(&self, shard: u32) -> PyResult<Call> {
        let is_fixed = coracle::ShardId(shard).is_fixed();
        if is_fixed && shard >= self.0.shards() {
            return Err(PyValueError::new_err(format!("there is no shard {shard}")));
        }
        let handle = self.0.clone();
        Ok(Call::new(async move {
            let missing = || match is_fixed {
                true => stopped(),
                false => {
                    PyValueError::new_err(format!("this node has no replica of shard {shard}"))
                }
            };
            let mut shards = handle.status().await.into_iter().flat_map(|core| core.shards);
            let found = shards.find(|it| it.shard.0 == shard).ok_or_else(missing)?.configuration;
            let ids = |nodes: &NodeSet| nodes.iter().map(|id| id.0).collect();
            Ok(Value::Replicas(ids(&found.voters()), ids(found.learners())))
        }))
    }

    fn reconfigure(
        &self,
        shard: u32,
        voters: Vec<u64>,
        learners: Vec<u64>,
        remove: Vec<u64>,
    ) -> Call {
        let changes = (voters.into_iter().map(NodeId).map(Change::AddVoter))
            .chain(learners.into_iter().map(NodeId).map(Change::AddLearner))
            .chain(remove.into_iter().map(NodeId).map(Change::Remove))
            .collect();
        let change = Reconfiguration::Change { changes, transition: Transition::Auto };
        let pending = self.0.reconfigure(ShardId(shard), change);
        Call::new(async {
            pending.await.map(|_| Value::DONE).map_err(|error| {
                let text = error.to_string();
                match error {
                    AdminError::UnknownShard(_) => PyValueError::new_err(text),
                    AdminError::ChangeRefused { refusal, .. } => match refusal {
                        ReconfigureRefusal::Change(_) | ReconfigureRefusal::TooMany { .. } => {
                            CoracleError::new_err(text)
                        }
                        // The other refusals are temporary. For example, a learner may still catch
                        // up.
                        _ => Unavailable::new_err(text),
                    },
                    _ => raise_by_outcome(text, error.outcome_is_unknown(), error.is_retryable()),
                }
            })
        })
    }
}
