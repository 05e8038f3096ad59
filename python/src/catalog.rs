//! Creates, finds and deletes shards by name.

use coracle::bytes::Bytes;
use coracle::error::ClientError;
use coracle::shards::{ShardInfo, ShardSpec};
use coracle::{Client, ShardRef};
use pyo3::prelude::*;

use crate::call::{Call, Value};
use crate::error::{raise, raise_for_shard};

/// The calls of a client that concern the names of shards.
#[pyclass(frozen)]
pub(crate) struct Catalog(pub(crate) Client);

#[derive(FromPyObject)]
enum NameOrId {
    Name(String),
    Id(u32),
}

fn list(
    shards: impl Future<Output = Result<impl IntoIterator<Item = ShardInfo>, ClientError>>
    + Send
    + 'static,
) -> Call {
    let fields = |ShardInfo { id, name, spec, .. }| {
        (id.0, name, spec.kind, spec.parameters.to_vec(), spec.replicas)
    };
    Call::new(async move {
        Ok(Value::Shards(shards.await.map_err(raise)?.into_iter().map(fields).collect()))
    })
}

#[pymethods]
impl Catalog {
    fn create(
        &self,
        name: String,
        kind: String,
        parameters: &Bound<'_, PyAny>,
        replicas: Option<usize>,
    ) -> PyResult<Call> {
        let parameters = crate::buffer::bytes_of(parameters, "the parameters")?.to_vec();
        let mut spec = ShardSpec::new(kind).parameters(parameters);
        spec.replicas = replicas;
        let pending = self.0.create::<Bytes>(name, spec);
        Ok(Call::new(async {
            let shard = pending.await.map_err(raise_for_shard)?;
            Ok(Value::Number(Some(shard.id().0.into())))
        }))
    }

    fn find(&self, name: String) -> Call {
        list(self.0.find_shard(name))
    }

    fn all(&self) -> Call {
        list(self.0.list_shards())
    }

    fn delete(&self, shard: NameOrId, force: bool) -> Call {
        let shard = match shard {
            NameOrId::Name(name) => ShardRef::from(name),
            NameOrId::Id(id) => ShardRef::from(id),
        };
        let pending =
            if force { self.0.force_delete_shard(shard) } else { self.0.delete_shard(shard) };
        Call::new(async { Ok(Value::Flag(pending.await.map_err(raise)?)) })
    }
}
