//! Turns the package's description of an application into an [`App`].

use coracle::{App, Kind, Log, ShardId, Store};
use pyo3::prelude::*;

use crate::call::Limits;
use crate::feed::retention;
use crate::machine::{Instance, PythonMachine};

/// The name, the kind and the number of some fixed shards.
pub(crate) type Fixed = (String, Description, u32);

/// A `coracle.Kind`, as a dictionary.
#[derive(FromPyObject)]
pub(crate) enum Description {
    Machine {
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

/// The sessions and the feed of a Python machine.
#[derive(Clone, Copy, FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Services {
    has_sessions: bool,
    sessions_since: Option<u32>,
    limits: Option<Limits>,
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
        Ok(self.limits.map(retention).transpose()?.into_iter().fold(kind, Kind::retention))
    }
}

impl Description {
    fn into_kind(self) -> PyResult<Kind> {
        Ok(match self {
            Self::Machine { make, services } => services.around(move |shard| {
                attached(|py| Instance::new(make.bind(py).call1((shard.0,))?))
            })?,
            Self::Store { memory_mib, limits } => {
                let kind = Kind::from(memory_mib.into_iter().fold(Store::new(), Store::memory_mib));
                limits.map(retention).transpose()?.into_iter().fold(kind, Kind::retention)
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
    Python::attach(|py| work(py).map_err(|error| error.to_string()))
}

pub(crate) fn build(
    py: Python<'_>,
    fixed: Vec<Fixed>,
    kinds: Vec<(String, Description)>,
) -> PyResult<App> {
    let mut app = App::new();
    for (name, description, count) in fixed {
        let first = app.fixed_shards();
        let kind = match description {
            // Make the machines here, so that an exception from the factory reaches the caller.
            Description::Machine { make, services } => {
                let make = |at: u32| Instance::new(make.bind(py).call1((first + at,))?);
                let made = (0..count).map(make).collect::<PyResult<Vec<_>>>()?;
                services.around(move |shard| Ok(made[(shard.0 - first) as usize].clone()))?
            }
            other => other.into_kind()?,
        };
        app = app.fixed(name, kind, count);
    }
    kinds.into_iter().try_fold(app, |app, (name, kind)| Ok(app.kind(name, kind.into_kind()?)))
}
