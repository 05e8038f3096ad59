//! Takes, verifies, prunes and restores backups.

use std::path::PathBuf;

use coracle::NodeId;
use coracle::backup::{self, BackupError, BackupInfo, MissingShard, NewCluster};
use pyo3::prelude::*;

use crate::call::{BackupFields, Call, Value};
use crate::catalog::Catalog;
use crate::error::{raise_by_outcome, raise_invalid};

pyo3::import_exception!(coracle.errors, BackupDamaged);
pyo3::import_exception!(coracle.errors, BackupIncomplete);

type MissingFields = (u32, Option<String>, String, Option<f64>);

/// A directory of backups with its options.
#[pyclass(frozen)]
pub(crate) struct Backups(backup::Backups);

#[pymethods]
impl Backups {
    #[new]
    fn new(
        dir: PathBuf,
        rate_limit: u64,
        token: Option<String>,
        report: Option<Py<PyAny>>,
        allows_incomplete: bool,
    ) -> Self {
        let mut backups =
            backup::Backups::new(dir).rate_limit(rate_limit).allow_incomplete(allows_incomplete);
        if let Some(token) = token {
            backups = backups.token(token);
        }
        let Some(report) = report else { return Self(backups) };
        Self(backups.on_progress(move |now| {
            Python::try_attach(|py| {
                if let Err(error) = report.call1(py, (now.shards_done, now.shards, now.bytes)) {
                    error.write_unraisable(py, None);
                }
            });
        }))
    }

    fn take(&self, cluster: &Catalog, is_full: bool) -> Call {
        let pending = cluster.0.backup(self.0.clone().full(is_full));
        Call::new(async { Ok(Value::Backup(fields(pending.await.map_err(raise)?))) })
    }

    fn restore_shard(
        &self,
        cluster: &Catalog,
        number: Option<u32>,
        old: String,
        new: String,
    ) -> Call {
        let pending = cluster.0.restore_shard(self.0.clone().number(number), old, new);
        Call::new(async { Ok(Value::Number(Some(pending.await.map_err(raise)?.0.into()))) })
    }

    fn all(&self, py: Python<'_>) -> PyResult<Vec<BackupFields>> {
        Ok(py.detach(|| self.0.list()).map_err(raise)?.into_iter().map(fields).collect())
    }

    fn verify(&self, py: Python<'_>, number: Option<u32>) -> PyResult<BackupFields> {
        py.detach(|| self.0.clone().number(number).verify()).map(fields).map_err(raise)
    }

    fn missing(&self, py: Python<'_>, number: Option<u32>) -> PyResult<Vec<MissingFields>> {
        let mut all = py.detach(|| self.0.list()).map_err(raise)?.into_iter();
        let info = all.rfind(|it| number.is_none_or(|number| number == it.number));
        let missing = info.ok_or_else(|| raise_invalid("there is no such backup"))?.missing;
        let seconds = |ms| ms as f64 / 1000.0;
        let fields = |it: MissingShard| (it.id, it.name, it.reason, it.copied_unix_ms.map(seconds));
        Ok(missing.into_iter().map(fields).collect())
    }

    fn prune(&self, py: Python<'_>, keep: usize) -> PyResult<usize> {
        Ok(py.detach(|| self.0.prune(keep)).map_err(raise)?.backups)
    }

    fn restore(
        &self,
        py: Python<'_>,
        number: Option<u32>,
        layout: (PathBuf, u16, u16),
        only: Option<(u64, Option<String>)>,
    ) -> PyResult<String> {
        let (dir, nodes, cores) = layout;
        let mut cluster = NewCluster::new(dir, nodes).cores(cores);
        if let Some((node, uuid)) = only {
            let uuid = uuid.map(|text| text.parse()).transpose().map_err(raise_invalid)?;
            cluster = cluster.only(NodeId(node), uuid);
        }
        let restored = py.detach(|| self.0.clone().number(number).restore(&cluster));
        Ok(restored.map_err(raise)?.to_string())
    }
}

fn fields(info: BackupInfo) -> BackupFields {
    let began = info.began_unix_ms as f64 / 1000.0;
    (info.number, info.cluster, info.cluster_uuid, began, info.shards, info.bytes, info.added_bytes)
}

fn raise(error: BackupError) -> PyErr {
    let text = error.to_string();
    match error {
        BackupError::Damaged { .. } => BackupDamaged::new_err(text),
        BackupError::Incomplete(_) => BackupIncomplete::new_err(text),
        BackupError::Io { source, .. } => std::io::Error::new(source.kind(), text).into(),
        BackupError::Unavailable(_) | BackupError::InUse(_) => raise_by_outcome(text, false, true),
        _ => raise_by_outcome(text, false, false),
    }
}
