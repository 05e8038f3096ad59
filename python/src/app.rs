//! Turns the package's description of an application into an [`App`].

use coracle::internals::hosted::hosted_kind;
use coracle::{App, Kind, Log, ShardId, Store};
use pyo3::prelude::*;

use crate::bytes_machine::{Instance, PythonMachine};
use crate::call::Limits;
use crate::feed::retention;
use crate::hosted::Program;
use crate::threads::attach;

/// A `coracle.App`. Each kind has its name, and the number of its fixed shards or the size of its group.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Definition {
    fixed: Vec<(String, Description, u32)>,
    kinds: Vec<(String, Description, Option<u32>)>,
}

/// When the fixed shards get their machines on bytes.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Machines {
    /// For one start of one node. An exception from the factory then reaches the caller.
    AtOnce,
    ForEachReplica,
}

/// A `coracle.Kind`, as a dictionary.
#[derive(FromPyObject)]
enum Description {
    Machine {
        #[pyo3(item)]
        program: Py<Program>,
        #[pyo3(item)]
        is_on_disk: bool,
        #[pyo3(item)]
        has_messages: bool,
        #[pyo3(item)]
        limits: Option<Limits>,
    },
    BytesMachine {
        /// A function from a shard to a machine.
        #[pyo3(item)]
        make: Py<PyAny>,
        #[pyo3(item)]
        services: Services,
    },
    Store {
        #[pyo3(item)]
        memory_mib: Option<u64>,
        #[pyo3(item)]
        limits: Option<Limits>,
    },
    Log {
        #[pyo3(item)]
        limits: Limits,
    },
    ByParameters {
        /// A function from the parameters to another description.
        #[pyo3(item)]
        choose: Py<PyAny>,
    },
}

/// The sessions and the feed of a machine on bytes.
#[derive(Clone, Copy, FromPyObject)]
#[pyo3(from_item_all)]
struct Services {
    has_sessions: bool,
    sessions_since: Option<u32>,
    limits: Option<Limits>,
}

fn with_limits(kind: Kind, limits: Option<Limits>) -> PyResult<Kind> {
    Ok(match limits {
        Some(limits) => kind.retention(retention(limits)?),
        None => kind,
    })
}

impl Services {
    fn around(
        self,
        make: impl Fn(ShardId) -> Result<Instance, String> + Send + Sync + 'static,
    ) -> PyResult<Kind> {
        let kind = Kind::try_bytes(move |shard, _| Ok(PythonMachine::new(make(shard)?)));
        let kind = match self.sessions_since {
            Some(version) => kind.sessions_since(version),
            None if self.has_sessions => kind,
            None => kind.without_sessions(),
        };
        with_limits(kind, self.limits)
    }
}

impl Description {
    fn into_kind(self) -> PyResult<Kind> {
        Ok(match self {
            Self::Machine { program, is_on_disk, has_messages, limits } => {
                let kind = hosted_kind(&program.get().0, is_on_disk);
                with_limits(if has_messages { kind } else { kind.without_messages() }, limits)?
            }
            Self::BytesMachine { make, services } => services.around(move |shard| {
                attached(|py| Instance::new(make.bind(py).call1((shard.0,))?))
            })?,
            Self::Store { memory_mib, limits } => {
                let kind = Kind::from(memory_mib.into_iter().fold(Store::new(), Store::memory_mib));
                with_limits(kind, limits)?
            }
            Self::Log { limits } => Log::new().retention(retention(limits)?).into(),
            Self::ByParameters { choose } => Kind::with_parameters(move |parameters| {
                Ok(attached(|py| {
                    choose.bind(py).call1((parameters,))?.extract::<Self>()?.into_kind()
                })?)
            }),
        })
    }
}

/// Runs `work` in the interpreter, and releases its exception there.
fn attached<T>(work: impl FnOnce(Python<'_>) -> PyResult<T>) -> Result<T, String> {
    attach(|py| work(py).map_err(|error| error.to_string()))
}

impl Definition {
    pub(crate) fn build(self, py: Python<'_>, machines: Machines) -> PyResult<App> {
        let mut app = App::new();
        for (name, description, count) in self.fixed {
            let first = app.fixed_shards();
            let kind = match description {
                Description::BytesMachine { make, services } if machines == Machines::AtOnce => {
                    let make = |at: u32| Instance::new(make.bind(py).call1((first + at,))?);
                    let made = (0..count).map(make).collect::<PyResult<Vec<_>>>()?;
                    services.around(move |shard| Ok(made[(shard.0 - first) as usize].clone()))?
                }
                other => other.into_kind()?,
            };
            app = app.fixed(name, kind, count);
        }
        for (name, description, size) in self.kinds {
            app = match size {
                Some(size) => app.group(name, description.into_kind()?, size),
                None => app.kind(name, description.into_kind()?),
            };
        }
        Ok(app)
    }
}
