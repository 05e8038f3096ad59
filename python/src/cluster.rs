//! A whole cluster in memory, for tests.

use std::sync::{PoisonError, RwLock};

use coracle::testing::{Error, MemoryCluster};
use coracle::{NodeId, ShardId};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::app::{Definition, Machines};
use crate::error::CoracleError;
use crate::{Client, duration};

/// Its thread calls into Python, so each method detaches from the interpreter before it waits for that.
#[pyclass(frozen)]
pub(crate) struct Cluster(RwLock<Option<MemoryCluster>>);

fn raise(error: Error) -> PyErr {
    match error {
        Error::OutOfRange { .. } | Error::UnknownNode(_) | Error::UnknownShard(_) => {
            PyValueError::new_err(error.to_string())
        }
        _ => CoracleError::new_err(error.to_string()),
    }
}

impl Cluster {
    fn call<T: Send>(
        &self,
        py: Python<'_>,
        call: impl FnOnce(&MemoryCluster) -> Result<T, Error> + Send,
    ) -> PyResult<T> {
        let result =
            py.detach(|| self.0.read().unwrap_or_else(PoisonError::into_inner).as_ref().map(call));
        result.ok_or_else(|| CoracleError::new_err("this cluster is closed"))?.map_err(raise)
    }
}

#[pymethods]
impl Cluster {
    #[new]
    fn start(py: Python<'_>, app: Definition, nodes: u16) -> PyResult<Self> {
        let app = app.build(py, Machines::ForEachReplica)?;
        let cluster = py.detach(|| MemoryCluster::builder().nodes(nodes).start_app(&app));
        Ok(Self(RwLock::new(Some(cluster.map_err(raise)?))))
    }

    fn client(&self, py: Python<'_>, timeout: f64) -> PyResult<Client> {
        let timeout = duration(timeout)?;
        self.call(py, |cluster| Ok(Client(cluster.client().with_timeout(timeout))))
    }

    fn leader(&self, py: Python<'_>, shard: u32) -> PyResult<u64> {
        self.call(py, |cluster| cluster.leader(ShardId(shard)).map(|node| node.0))
    }

    fn stop(&self, py: Python<'_>, node: u64) -> PyResult<()> {
        self.call(py, |cluster| cluster.stop(NodeId(node)))
    }

    fn restart(&self, py: Python<'_>, node: u64) -> PyResult<()> {
        self.call(py, |cluster| cluster.restart(NodeId(node)))
    }

    fn upgrade(&self, py: Python<'_>, node: u64, app: Definition) -> PyResult<()> {
        let app = app.build(py, Machines::ForEachReplica)?;
        self.call(py, |cluster| cluster.upgrade(NodeId(node), &app))
    }

    fn partition(&self, py: Python<'_>, nodes: Vec<u64>) -> PyResult<()> {
        self.call(py, |cluster| cluster.partition(&Vec::from_iter(nodes.into_iter().map(NodeId))))
    }

    fn heal(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, MemoryCluster::heal)
    }

    fn snapshot(&self, py: Python<'_>, shard: u32) -> PyResult<()> {
        self.call(py, |cluster| cluster.snapshot(ShardId(shard)))
    }

    fn pause_time(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, MemoryCluster::pause_time)
    }

    fn advance(&self, py: Python<'_>, seconds: f64) -> PyResult<()> {
        let time = duration(seconds)?;
        self.call(py, |cluster| cluster.advance(time))
    }

    fn deliver(&self, py: Python<'_>) -> PyResult<()> {
        self.call(py, MemoryCluster::deliver)
    }

    fn close(&self, py: Python<'_>) {
        py.detach(|| drop(self.0.write().unwrap_or_else(PoisonError::into_inner).take()));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        Python::try_attach(|py| self.close(py));
    }
}
