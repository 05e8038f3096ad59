//! Runs a `coracle.BytesMachine`, which every replica replays.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use coracle::bytes::{Bytes, BytesMut};
use coracle::digests::{self, Digest};
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{Apply, Gauges, StateMachine};
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::Schema;
use coracle_shard::memory;
use coracle_shard::services::effects;
use coracle_shard::services::effects::Savepoint;
use pyo3::exceptions::{PyNotImplementedError, PyValueError};
use pyo3::prelude::*;

use crate::buffer::bytes_of;
use crate::call::lock;
use crate::error::{Refused, fail, is_worth_printing, report};
use crate::threads::attach;
use crate::{bytes_context, reply};

/// Limits on the names of gauges, which a process never frees.
const GAUGE_NAMES_MAX: usize = 1024;
const GAUGE_NAME_BYTES_MAX: usize = 255;

thread_local! {
    /// The shard, index and term of the entry that this thread is applying.
    static ENTRY: Cell<Option<(u32, u64, u64)>> = const { Cell::new(None) };
}

#[pyfunction]
pub(crate) fn current_entry() -> Option<(u32, u64, u64)> {
    ENTRY.get()
}

#[pyfunction]
pub(crate) fn version_in_effect() -> u32 {
    versions::in_effect()
}

#[pyfunction]
pub(crate) fn unknown_size() -> u64 {
    memory::unknown_size()
}

/// Returns the permanent copy of a gauge's name.
fn intern(name: String) -> PyResult<&'static str> {
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut names = lock(&NAMES);
    if let Some(&known) = names.get(name.as_str()) {
        return Ok(known);
    }
    if names.len() == GAUGE_NAMES_MAX || name.len() > GAUGE_NAME_BYTES_MAX {
        return Err(PyValueError::new_err(format!(
            "a process has at most {GAUGE_NAMES_MAX} names of up to {GAUGE_NAME_BYTES_MAX} bytes"
        )));
    }
    let name = &*name.leak();
    names.insert(name);
    Ok(name)
}

/// The fields of a `coracle.Schema`.
#[derive(FromPyObject)]
struct PythonSchema {
    version: u32,
    check: Option<Py<PyAny>>,
    migrate: Option<Py<PyAny>>,
    digest: Option<Py<PyAny>>,
    compare_replies: bool,
    with_time: bool,
}

/// A machine, its schema, and its `coracle.BytesContext`.
#[derive(Clone)]
pub(crate) struct Instance(Arc<Py<PyAny>>, Arc<PythonSchema>, Arc<Py<PyAny>>);

impl Instance {
    /// `parts` is a tuple of the three fields.
    pub(crate) fn new(parts: Bound<'_, PyAny>) -> PyResult<Self> {
        let (object, schema, context): (Py<PyAny>, PythonSchema, Py<PyAny>) = parts.extract()?;
        Ok(Self(Arc::new(object), Arc::new(schema), Arc::new(context)))
    }
}

pub(crate) struct PythonMachine {
    object: Arc<Py<PyAny>>,
    schema: Arc<PythonSchema>,
    context: Arc<Py<PyAny>>,
    buffer: SnapshotBuffer,
}

impl PythonMachine {
    pub(crate) fn new(Instance(object, schema, context): Instance) -> Self {
        Self { object, schema, context, buffer: SnapshotBuffer::default() }
    }

    fn read_gauges(&self, py: Python<'_>, gauges: &mut Gauges) -> PyResult<()> {
        for item in
            self.object.bind(py).call_method0("gauges")?.call_method0("items")?.try_iter()?
        {
            let (name, value): (String, f64) = item?.extract()?;
            gauges.add(intern(name)?, value);
        }
        Ok(())
    }

    /// Calls `method` and appends its result, unless that is `None`, to `reply`. Returns false if
    /// the machine refuses the request.
    fn answer(
        &self,
        method: &str,
        context: Option<&Py<PyAny>>,
        argument: &[u8],
        reply: &mut BytesMut,
    ) -> PyResult<bool> {
        attach(|py| {
            let result = match context {
                Some(context) => self.object.bind(py).call_method1(method, (context, argument)),
                None => self.object.bind(py).call_method1(method, (argument,)),
            };
            match result {
                Ok(result) if result.is_none() => {}
                Ok(result) => reply::put(&bytes_of(&result, "a reply")?, reply),
                Err(error) if error.is_instance_of::<Refused>(py) => {
                    reply::put_refusal(&error.value(py).str()?.to_string_lossy(), reply);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
            Ok(true)
        })
    }
}

impl StateMachine for PythonMachine {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        ENTRY.set(Some((entry.shard.0, entry.index.0, entry.term.0)));
        let (start, savepoint) = (reply.len(), Savepoint::here());
        let result = bytes_context::enter(entry.index, || {
            self.answer("apply", Some(&self.context), entry.payload, reply)
        });
        ENTRY.set(None);
        if !result.unwrap_or_else(|error| fail("apply", error, true)) {
            savepoint.roll_back();
            effects::note_refusal_of_bytes(entry.index, &reply[start..]);
        }
        if self.schema.compare_replies {
            digests::sample(entry.index, || Digest::of(&reply[start..]));
        }
    }

    fn schema(&self) -> Schema {
        let schema = Schema::new(self.schema.version);
        let schema = if self.schema.with_time { schema.with_time() } else { schema };
        let Some(check) = &self.schema.check else { return schema };
        let check = attach(|py| check.clone_ref(py));
        schema.check(move |command| {
            attach(|py| {
                let needed = check.bind(py).call1((command,)).map_err(|error| error.to_string())?;
                needed.extract().map_err(|_| format!("check() returned {needed:?}, not a version"))
            })
        })
    }

    fn migrate(&mut self, version: u32) {
        let Some(migrate) = &self.schema.migrate else { return };
        let call =
            |py: Python<'_>| migrate.call1(py, (&*self.object, &*self.context, version)).map(drop);
        let result = bytes_context::enter(versions::scope::switched_at(), || attach(call));
        if let Err(error) = result {
            fail("migrate", error, true);
        }
    }

    fn digest(&self) -> Option<Digest> {
        let digest = self.schema.digest.as_ref()?;
        attach(|py| {
            let state = digest.bind(py).call1((&*self.object,));
            let bytes = state.and_then(|state| bytes_of(&state, "a digest"));
            bytes.inspect_err(|error| report(py, "digest", error)).ok().map(Digest::of)
        })
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        if let Err(error) = self.answer("query", None, request, reply) {
            fail("query", error, is_worth_printing());
        }
    }

    fn gauges(&self, gauges: &mut Gauges) {
        attach(|py| self.read_gauges(py, gauges).unwrap_or_else(|it| report(py, "gauges", &it)));
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        attach(|py| {
            let answer = self.object.bind(py).call_method1("frees_space", (&payload[..],));
            let frees = answer.and_then(|it| it.is_truthy());
            frees.inspect_err(|error| report(py, "frees_space", error)).unwrap_or(false)
        })
    }

    /// The size is unknown if the Python method raises an exception.
    fn memory_bytes(&self) -> u64 {
        attach(|py| {
            let answer = self.object.bind(py).call_method0("memory_bytes");
            let bytes = answer.and_then(|it| it.extract::<f64>());
            bytes
                .inspect_err(|error| report(py, "memory_bytes", error))
                .map_or_else(|_| unknown_size(), |bytes| bytes as u64)
        })
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let bytes = |state: Bound<'_, PyAny>| bytes_of(&state, "a snapshot");
        attach(|py| match self.object.bind(py).call_method0("snapshot").and_then(bytes) {
            Ok(bytes) => self.buffer.stream(bytes.to_vec()),
            Err(error) if error.is_instance_of::<PyNotImplementedError>(py) => {
                Err(SnapshotError::Unsupported)
            }
            Err(error) => Err(SnapshotError::Abandoned(format!("snapshot() failed with {error}"))),
        })
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let Some(snapshot) = self.buffer.take(part)? else { return Ok(()) };
        attach(|py| self.object.call_method1(py, "restore", (snapshot,)).map(drop))
            .map_err(|error| SnapshotError::Damaged(format!("restore() failed with {error}")))
    }
}
