//! The native module `coracle._native`. The public Python classes in `coracle/` are built on it.

mod batch;
mod buffer;
mod call;
mod follower;
mod log;
mod log_error;
mod machine;
mod members;
mod shards;
mod store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use coracle::logs::Log;
use coracle::store::Store;
use coracle::tls::Connector;
use coracle::versions::Refusal;
use coracle::{
    ClientBuilder, ClientError, Config, ConfigFile, Consistency, NodeHandle, ProposeError, ShardId,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tracing_subscriber::EnvFilter;

use batch::Commands;
use buffer::bytes_of;
use call::{Call, Notifier, Value};
use machine::{Instance, Layering};
use members::Membership;

pyo3::import_exception!(coracle.errors, CoracleError);
pyo3::import_exception!(coracle.errors, Gone);
pyo3::import_exception!(coracle.errors, LogFull);
pyo3::import_exception!(coracle.errors, NeedsVersion);
pyo3::import_exception!(coracle.errors, NoLog);
pyo3::import_exception!(coracle.errors, OutcomeUnknown);
pyo3::import_exception!(coracle.errors, OutOfMemory);
pyo3::import_exception!(coracle.errors, Rejected);
pyo3::import_exception!(coracle.errors, ShardDeleted);
pyo3::import_exception!(coracle.errors, Unavailable);

/// A payload that starts with one of these bytes is interpreted by the client session layer, if the
/// shard has one.
const SESSION_BYTES: std::ops::RangeInclusive<u8> = 0xe0..=0xef;

fn raise(error: ClientError) -> PyErr {
    let text = error.to_string();
    match error {
        ClientError::Address(_)
        | ClientError::TooLarge { .. }
        | ClientError::InvalidShard(_)
        | ClientError::UnknownKind { .. }
        | ClientError::UnknownShard { .. } => PyValueError::new_err(text),
        ClientError::Deleted(_) => ShardDeleted::new_err(text),
        ClientError::Rejected(_) => raise_rejection(text, error.refusal()),
        ClientError::NoSessions(shard) => Rejected::new_err(format!(
            "shard {shard} has no sessions: connect with `sessions=False`"
        )),
        ClientError::OutOfMemory => OutOfMemory::new_err(text),
        ClientError::LogFull => LogFull::new_err(text),
        _ => raise_by_outcome(text, error.outcome_is_unknown(), error.is_retryable()),
    }
}

fn raise_local(error: ProposeError) -> PyErr {
    let text = error.to_string();
    match error {
        ProposeError::OUT_OF_MEMORY => OutOfMemory::new_err(text),
        ProposeError::LOG_FULL => LogFull::new_err(text),
        _ if error.rejection().is_some() => raise_rejection(text, error.refusal()),
        _ => raise_by_outcome(text, error.outcome_is_unknown(), error.is_retryable()),
    }
}

fn raise_rejection(text: String, refusal: Option<Refusal>) -> PyErr {
    let Some(Refusal::NeedsVersion { needed, in_effect, .. }) = refusal else {
        return Rejected::new_err(text);
    };
    Python::attach(|py| {
        let exception = NeedsVersion::new_err(text);
        let set = |name, version: u32| exception.value(py).setattr(name, version);
        set("needed", needed).and(set("in_effect", in_effect)).err().unwrap_or(exception)
    })
}

fn raise_invalid(error: impl ToString) -> PyErr {
    PyValueError::new_err(error.to_string())
}

fn raise_by_outcome(text: String, is_unknown: bool, is_retryable: bool) -> PyErr {
    match (is_unknown, is_retryable) {
        (true, _) => OutcomeUnknown::new_err(text),
        (false, true) => Unavailable::new_err(text),
        (false, false) => CoracleError::new_err(text),
    }
}

fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| PyValueError::new_err(format!("{seconds} is not a number of seconds")))
}

fn consistency(staleness: Option<f64>) -> PyResult<Consistency> {
    Ok(match staleness {
        None => Consistency::Linearizable,
        Some(f64::INFINITY) => Consistency::Stale,
        Some(seconds) => Consistency::Bounded { staleness: duration(seconds)? },
    })
}

fn connect(mut builder: ClientBuilder, timeout: Option<f64>) -> PyResult<Call> {
    if let Some(seconds) = timeout {
        builder = builder.timeout(duration(seconds)?);
    }
    let pending = builder.connect();
    Ok(Call::new(async { Ok(Value::Client(Client(pending.await.map_err(raise)?))) }))
}

/// Proposes a payload whose first byte is in the range reserved for client sessions. Fails if the
/// shard uses sessions, because it would misread the payload.
async fn propose_unless_sessions(
    client: coracle::Client,
    shard: ShardId,
    payload: Vec<u8>,
) -> PyResult<Value> {
    let layers = client.layers(shard).await.map_err(raise)?.unwrap_or_default();
    if layers.iter().any(|layer| layer.is_sessions()) {
        let text = format!("shard {shard} has sessions: connect with `sessions=True`");
        return Err(Rejected::new_err(text));
    }
    Ok(Value::Bytes(client.propose(shard, payload).await.map_err(raise)?.reply.into()))
}

#[pyclass(frozen)]
struct Client(coracle::Client);

#[pymethods]
impl Client {
    #[staticmethod]
    fn connect(
        addresses: Vec<String>,
        timeout: Option<f64>,
        tls: Option<[PathBuf; 3]>,
    ) -> PyResult<Call> {
        let tls = tls.map(|[cert, key, ca]| Connector::new(&ca, Some((&cert, &key))));
        let tls = tls.transpose().map_err(raise_invalid)?;
        connect(coracle::Client::builder(addresses).tls(tls), timeout)
    }

    fn shards(&self) -> u32 {
        self.0.shards()
    }

    fn catalog(&self) -> shards::Catalog {
        shards::Catalog(self.0.clone())
    }

    fn shard_of(&self, key: &Bound<'_, PyAny>) -> PyResult<u32> {
        Ok(self.0.shard_of(&bytes_of(key, "a key")?).0)
    }

    fn propose(&self, shard: u32, payload: &Bound<'_, PyAny>, once: bool) -> PyResult<Call> {
        let (shard, payload) = (ShardId(shard), bytes_of(payload, "a payload")?.to_vec());
        if !once && payload.first().is_some_and(|byte| SESSION_BYTES.contains(byte)) {
            return Ok(Call::new(propose_unless_sessions(self.0.clone(), shard, payload)));
        }
        if !once {
            let pending = self.0.propose(shard, payload);
            return Ok(Call::new(async {
                Ok(Value::Bytes(pending.await.map_err(raise)?.reply.into()))
            }));
        }
        let pending = self.0.propose_once(shard, payload);
        Ok(Call::new(async {
            let reply = pending.await.map_err(raise)?.reply;
            let lost = || {
                CoracleError::new_err(
                    "the proposal was applied, but its reply did not fit in the session's reply \
                     cache",
                )
            };
            Ok(Value::Bytes(reply.ok_or_else(lost)?.into()))
        }))
    }

    fn propose_batch(&self, shard: u32, commands: &Commands) -> Call {
        let (client, shard) = (self.0.clone(), ShardId(shard));
        let (sessions, needs_check) = (commands.sessions, commands.involve_sessions());
        commands.propose(raise, |batch| async move {
            if needs_check
                && let Some(layers) = client.layers(shard).await.map_err(raise)?
                && layers.iter().any(|layer| layer.is_sessions()) != sessions
            {
                return Err(Rejected::new_err(format!(
                    "the `sessions` option does not match shard {shard}"
                )));
            }
            Ok(client.propose_batch(shard, batch).await)
        })
    }

    fn verify(&self, shard: u32) -> Call {
        let pending = self.0.verify(ShardId(shard));
        Call::new(async {
            let result = pending.await.map_err(raise)?;
            let [equal, odd, missing] = [result.equal, result.odd, result.missing]
                .map(|nodes| nodes.iter().map(|node| node.0).collect());
            Ok(Value::Verification(result.index.0, equal, odd, missing))
        })
    }

    fn producer(&self, shard: u32, max_in_flight: usize) -> batch::Producer {
        batch::Producer(
            Mutex::new(self.0.producer(ShardId(shard)).max_in_flight(max_in_flight)).into(),
        )
    }

    fn query(
        &self,
        shard: u32,
        request: &Bound<'_, PyAny>,
        staleness: Option<f64>,
    ) -> PyResult<Call> {
        let request = bytes_of(request, "a request")?.to_vec();
        let pending = self.0.query(ShardId(shard), request, consistency(staleness)?);
        Ok(Call::new(async { Ok(Value::Bytes(pending.await.map_err(raise)?.into())) }))
    }
}

/// Returns the builder of a node whose state machines `factory` makes.
fn with_machines(
    config: Config,
    factory: &Bound<'_, PyAny>,
    layering: Layering,
) -> PyResult<coracle::NodeBuilder> {
    // Create the state machines here so that an exception from the factory reaches the caller.
    let machines = (0..config.shards).map(|shard| Instance::new(factory.call1((shard,))?));
    let machines = machines.collect::<PyResult<Vec<_>>>()?;
    Ok(coracle::Node::builder(config, move |shard| {
        layering.around(machines[shard.0 as usize].clone())
    }))
}

/// A built-in application, which a node runs instead of state machines written in Python.
#[derive(FromPyObject)]
enum BuiltIn {
    /// The key-value store, with its memory in MiB.
    Store(u64),
    Log(call::Limits),
}

/// An embedded node. Its worker threads call into Python, so methods must detach from the
/// interpreter (release the GIL) before waiting for those threads.
#[pyclass(frozen)]
struct Node {
    node: Mutex<Option<coracle::Node>>,
    handle: NodeHandle,
    process: u32,
    #[pyo3(get)]
    address: Option<String>,
}

#[pymethods]
impl Node {
    #[new]
    fn start(
        py: Python<'_>,
        config: &str,
        factory: &Bound<'_, PyAny>,
        layers: (bool, bool),
        built_in: Option<BuiltIn>,
        kinds: BTreeMap<String, shards::Maker>,
    ) -> PyResult<Self> {
        let (sessions, over_old_log) = layers;
        let layering = Layering { sessions, over_old_log };
        let file = ConfigFile::parse(config).map_err(raise_for_setting)?;
        let config = file.config.clone();
        config.validate().map_err(raise_invalid)?;
        let address = config.own_member().map(|own| format!("{}:{}", own.peer_host, own.peer_port));
        let mut builder = match built_in {
            Some(BuiltIn::Store(mib)) => {
                coracle::Node::durable_builder(config, Store::new().memory_mib(mib))
            }
            Some(BuiltIn::Log(limits)) => coracle::Node::durable_builder(
                config,
                Log::new().retention(log::retention(limits)?),
            ),
            None => with_machines(config, factory, layering)?,
        };
        for (name, maker) in kinds {
            builder = builder.kind(name, maker.into_kind(layering)?);
        }
        let builder = file.apply_to(builder).map_err(raise_for_setting)?;
        let filter = EnvFilter::try_from_env("CORACLE_LOG").unwrap_or_else(|_| "warn".into());
        // Ignore the error, which means that an earlier node has already set up logging.
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(false)
            .with_writer(std::io::stderr)
            .try_init();
        let node = py
            .detach(|| builder.start().map_err(|error| error.to_string()))
            .map_err(CoracleError::new_err)?;
        Ok(Self {
            handle: node.handle(),
            process: std::process::id(),
            node: Mutex::new(Some(node)),
            address,
        })
    }

    fn client(&self, timeout: Option<f64>) -> PyResult<Call> {
        connect(self.handle.client(), timeout)
    }

    fn propose_batch(&self, shard: u32, commands: &Commands) -> Call {
        commands.propose(raise_local, |batch| {
            let pending = self.handle.propose_batch(ShardId(shard), batch);
            async { Ok(pending.await) }
        })
    }

    fn snapshot(&self, shard: u32) -> Call {
        let pending = self.handle.snapshot(ShardId(shard));
        Call::new(async {
            let index = pending.await.map_err(|error| CoracleError::new_err(error.to_string()))?;
            Ok(Value::Number(Some(index.0)))
        })
    }

    fn leader(&self, shard: u32) -> PyResult<Call> {
        let handle = self.own_handle()?;
        Ok(Call::new(async move {
            Ok(Value::Number(handle.leader(ShardId(shard)).await.map(|id| id.0)))
        }))
    }

    fn membership(&self) -> PyResult<Membership> {
        self.own_handle().map(Membership)
    }

    fn stop(&self, py: Python<'_>) {
        // After a fork, the lock may be held by a thread that exists only in the parent process.
        if self.process != std::process::id() {
            return;
        }
        py.detach(|| {
            if let Some(node) = self.node.lock().unwrap_or_else(PoisonError::into_inner).take() {
                node.stop();
            }
        });
    }
}

impl Node {
    /// Returns the node's handle, or an error if called in a forked child process.
    fn own_handle(&self) -> PyResult<NodeHandle> {
        if self.process != std::process::id() {
            let text = "this node belongs to the parent process: start nodes only after forking";
            return Err(CoracleError::new_err(text));
        }
        Ok(self.handle.clone())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        Python::try_attach(|py| self.stop(py));
    }
}

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(machine::current_entry, module)?)?;
    module.add_function(wrap_pyfunction!(machine::version_in_effect, module)?)?;
    module.add_class::<Call>()?;
    module.add_class::<Client>()?;
    module.add_class::<Commands>()?;
    module.add_class::<Membership>()?;
    module.add_class::<Node>()?;
    module.add_class::<batch::Producer>()?;
    module.add_class::<follower::Follower>()?;
    module.add_class::<log::Log>()?;
    module.add_class::<shards::Catalog>()?;
    module.add_class::<store::Store>()?;
    module.add_class::<Notifier>()
}

/// The package generates the text of the settings, so its line numbers mean nothing to users.
fn raise_for_setting(mut error: coracle::error::ConfigFileError) -> PyErr {
    error.line = None;
    raise_invalid(error)
}
