//! The native module `coracle._native`. The public Python classes in `coracle/` are built on it.

mod access;
mod annotations;
mod app;
mod backup;
mod batch;
mod buffer;
mod bytes_context;
mod bytes_machine;
mod call;
mod catalog;
mod cluster;
mod effects;
mod error;
mod feed;
mod follower;
mod hosted;
mod items;
mod members;
mod notifier;
mod readers;
mod reply;
mod store;
mod tables;
mod threads;
mod typed;
mod values;
mod writers;

use std::num::NonZero;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use coracle::bytes::Bytes;
use coracle::error::ClientError;
use coracle::internals::untyped::{self, RequestShapes};
use coracle::internals::{checked_producer, layers_of, unchecked_shard};
use coracle::service::{shard_of_slot, slot_of};
use coracle::tls::Connector;
use coracle::{ClientBuilder, ConfigFile, Consistency, Log, NodeHandle, Protocol, Shard, ShardId};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tracing_subscriber::EnvFilter;

use batch::Commands;
use buffer::bytes_of;
use call::{Call, Value};
use error::{CoracleError, Rejected, raise, raise_for_shard, raise_invalid, raise_local};
use members::Membership;

fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| PyValueError::new_err(format!("{seconds} is not a number of seconds")))
}

/// A deadline that has passed gives a negative delay.
fn delay(seconds: f64) -> PyResult<Duration> {
    duration(if seconds < 0.0 { 0.0 } else { seconds })
}

#[pyfunction]
fn name_by_key(name: &str, size: NonZero<u32>, key: &[u8]) -> String {
    untyped::name_by_key(name, size.get(), key)
}

/// Returns the position of the shard that `key` chooses among `size`.
#[pyfunction]
fn position_of(size: NonZero<u32>, key: &Bound<'_, PyAny>) -> PyResult<u32> {
    Ok(shard_of_slot(slot_of(&bytes_of(key, "a key")?), size.get()).0)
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

/// Returns `None` if the node does not know its layers.
async fn has_sessions(client: &coracle::Client, shard: ShardId) -> PyResult<Option<bool>> {
    let layers = layers_of(client, shard).await.map_err(raise)?;
    Ok(layers.map(|layers| layers.iter().any(|layer| layer.is_sessions())))
}

/// Recognizes a typed machine by its kind, and the built-in ones by their layers.
async fn detect_protocol(
    client: &coracle::Client,
    shard: ShardId,
) -> Result<&'static str, ClientError> {
    if untyped::is_typed(client, shard).await? {
        return Ok("typed");
    }
    let layers = layers_of(client, shard).await?.unwrap_or_default();
    let names = Vec::from_iter(layers.iter().map(|layer| layer.name()));
    Ok(match &names[..] {
        ["sessions-over-old-log", rest @ ..] if rest.contains(&"log") => "log",
        ["sessions-over-old-log", .., "durable"] => "store",
        _ => "bytes",
    })
}

#[pyclass(frozen)]
struct Client(coracle::Client);

impl Client {
    /// Returns a handle to a shard that has passed [`Self::protocol`].
    fn handle<K: Protocol>(&self, shard: u32) -> Shard<K> {
        unchecked_shard(self.0.clone(), ShardId(shard))
    }
}

/// A request id, and the seconds for which it is remembered.
#[derive(FromPyObject)]
struct RequestId<'py>(Bound<'py, PyAny>, Option<f64>);

impl RequestId<'_> {
    /// Returns a handle with its lifetime, and its bytes.
    fn on<K: Protocol>(&self, shard: &Shard<K>) -> PyResult<(Shard<K>, Vec<u8>)> {
        let lifetime = self.1.map(duration).transpose()?;
        let shard = lifetime.map_or_else(|| shard.clone(), |it| shard.with_id_lifetime(it));
        Ok((shard, bytes_of(&self.0, "a request id")?.to_vec()))
    }
}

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

    fn catalog(&self) -> catalog::Catalog {
        catalog::Catalog(self.0.clone())
    }

    fn shard_of(&self, key: &Bound<'_, PyAny>) -> PyResult<u32> {
        Ok(self.0.shard_of(&bytes_of(key, "a key")?).0)
    }

    /// Checks the `given` protocol of a shard, or else asks the nodes for it. That of a typed machine is a `Typed`.
    fn protocol(&self, shard: u32, given: Option<String>) -> Call {
        let (client, bytes) = (self.0.clone(), self.handle::<Bytes>(shard));
        Call::new(async move {
            let protocol = match given.as_deref() {
                None => detect_protocol(&client, ShardId(shard)).await.map_err(raise)?,
                Some("typed") => "typed",
                Some("bytes") => "bytes",
                Some("log") => {
                    client.shard::<Log>(shard).await.map(|_| "log").map_err(raise_for_shard)?
                }
                Some("store") => client
                    .shard::<coracle::Store>(shard)
                    .await
                    .map(|_| "store")
                    .map_err(raise_for_shard)?,
                Some(other) => {
                    let text = format!(
                        r#"protocol must be "typed", "bytes", "log" or "store", not {other:?}"#
                    );
                    return Err(PyValueError::new_err(text));
                }
            };
            if protocol != "typed" {
                return Ok(Value::Text(protocol));
            }
            let typed = typed::Typed(RequestShapes::of(&bytes).await.map_err(raise)?);
            Python::attach(|py| Ok(Value::Object(Py::new(py, typed)?.into_any())))
        })
    }

    /// Returns the numbers of the shards of a fixed kind or a group.
    fn group(&self, name: String, creates: bool) -> Call {
        let group = if creates { self.0.create_group::<Bytes>(name) } else { self.0.group(name) };
        Call::new(async {
            let group = group.await.map_err(raise_for_shard)?;
            Ok(Value::Numbers(group.shards().iter().map(|shard| shard.id().0).collect()))
        })
    }

    fn has_sessions(&self, shard: u32) -> Call {
        let client = self.0.clone();
        Call::new(async move {
            Ok(Value::Flag(has_sessions(&client, ShardId(shard)).await?.unwrap_or(true)))
        })
    }

    #[pyo3(signature = (shard, command, id = None))]
    fn write(
        &self,
        shard: u32,
        command: &Bound<'_, PyAny>,
        id: Option<RequestId<'_>>,
    ) -> PyResult<Call> {
        let (shard, command) = (self.handle::<Bytes>(shard), bytes_of(command, "a payload")?);
        let pending = match id.map(|it| it.on(&shard)).transpose()? {
            Some((shard, id)) => shard.write_with_id(id, command),
            None => shard.write(command),
        };
        Ok(Call::new(async { reply::result(&pending.await.map_err(raise_for_shard)?) }))
    }

    #[pyo3(signature = (shard, record, id = None))]
    fn append(
        &self,
        shard: u32,
        record: &Bound<'_, PyAny>,
        id: Option<RequestId<'_>>,
    ) -> PyResult<Call> {
        let (shard, record) = (self.handle::<Log>(shard), bytes_of(record, "a payload")?);
        let pending = match id.map(|it| it.on(&shard)).transpose()? {
            Some((shard, id)) => shard.write_with_id(id, record),
            None => shard.write(record),
        };
        Ok(Call::new(async { Ok(Value::Number(Some(pending.await.map_err(raise_for_shard)?))) }))
    }

    /// `expected` says whether the caller expects the shard to have sessions.
    fn propose_batch(&self, shard: u32, commands: Py<Commands>, expected: Option<bool>) -> Call {
        let (client, shard) = (self.0.clone(), ShardId(shard));
        Call::new(async move {
            let commands = commands.get();
            let needs_check = expected != Some(false) || commands.resemble_session_entries();
            let found = if needs_check { has_sessions(&client, shard).await? } else { None };
            let sessions = found.or(expected).unwrap_or(true);
            if expected == Some(!sessions) {
                let text = format!("the `sessions` option does not match shard {shard}");
                return Err(Rejected::new_err(text));
            }
            // Its replies would hide the machine's refusals.
            if untyped::is_typed(&client, shard).await.map_err(raise)? {
                let text =
                    format!("shard {shard} has a typed machine: use `Shard.write` or a producer");
                return Err(Rejected::new_err(text));
            }
            let outcome = client.propose_batch(shard, commands.pack(sessions)).await;
            batch::unpack(outcome, sessions, raise)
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
        let producer = checked_producer(&self.handle::<Bytes>(shard), reply::refusal);
        let producer = producer.max_in_flight(max_in_flight);
        batch::Producer(Mutex::new(producer).into())
    }

    fn query(
        &self,
        shard: u32,
        request: &Bound<'_, PyAny>,
        staleness: Option<f64>,
    ) -> PyResult<Call> {
        let request = bytes_of(request, "a request")?.to_vec();
        let pending = self.0.query(ShardId(shard), request, consistency(staleness)?);
        Ok(Call::new(async { reply::result(&pending.await.map_err(raise)?) }))
    }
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
    fn start(py: Python<'_>, config: &str, app: app::Definition) -> PyResult<Self> {
        let file = ConfigFile::parse(config).map_err(raise_for_setting)?;
        let config = file.to_config().map_err(raise_for_setting)?;
        config.validate().map_err(raise_invalid)?;
        let address = config.own_member().map(|own| format!("{}:{}", own.peer_host, own.peer_port));
        let app = app.build(py, app::Machines::AtOnce)?;
        let builder = coracle::Node::for_app(config, &app);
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

    fn propose_batch(&self, shard: u32, commands: &Commands, sessions: bool) -> Call {
        let pending = self.handle.propose_batch(ShardId(shard), commands.pack(sessions));
        Call::new(async move { batch::unpack(pending.await, sessions, raise_local) })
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
    module.add_function(wrap_pyfunction!(bytes_machine::current_entry, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_machine::unknown_size, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_machine::version_in_effect, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_context::after, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_context::cancel, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_context::command_index, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_context::emit, module)?)?;
    module.add_function(wrap_pyfunction!(bytes_context::now, module)?)?;
    module.add_function(wrap_pyfunction!(name_by_key, module)?)?;
    module.add_function(wrap_pyfunction!(position_of, module)?)?;
    module.add_class::<cluster::Cluster>()?;
    module.add_class::<effects::Effects>()?;
    module.add_class::<hosted::Program>()?;
    module.add_class::<readers::Reader>()?;
    module.add_class::<writers::Writer>()?;
    module.add_class::<tables::Table>()?;
    module.add_class::<typed::Typed>()?;
    module.add_class::<annotations::Type>()?;
    module.add_class::<Call>()?;
    module.add_class::<Client>()?;
    module.add_class::<Commands>()?;
    module.add_class::<Membership>()?;
    module.add_class::<Node>()?;
    module.add_class::<backup::Backups>()?;
    module.add_class::<batch::Producer>()?;
    module.add_class::<follower::Follower>()?;
    module.add_class::<feed::Feed>()?;
    module.add_class::<catalog::Catalog>()?;
    module.add_class::<store::Store>()?;
    module.add_class::<items::Items>()?;
    module.add_class::<notifier::Notifier>()
}

/// The package generates the text of the settings, so its line numbers mean nothing to users.
fn raise_for_setting(mut error: coracle::error::ConfigError) -> PyErr {
    if let coracle::error::ConfigError::File { line, .. } = &mut error {
        *line = None;
    }
    raise_invalid(error)
}
