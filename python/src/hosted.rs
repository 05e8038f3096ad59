//! Runs a `coracle.Machine`, whose commands run once.

use coracle::Returned;
use coracle::internals::hosted::{Host, Hosted, HostedProgram, Hosting, report_unreadable};
use coracle::{Context, Tables};
use coracle_codec::format::Shape;
use coracle_codec::format::foreign::{AnyValue, Converted};
use pyo3::intern;
use pyo3::prelude::*;

use crate::annotations::Type;
use crate::error::{EffectError, Refused, fail};
use crate::tables::Table;
use crate::threads::attach;
use crate::values::{Usage, convert, to_python};
use crate::{access, error};

/// The parts of a machine's class, from `coracle/machine.py`.
#[derive(FromPyObject)]
struct Class {
    /// The fields of a new shard.
    #[pyo3(from_py_with = stored_value)]
    initial: AnyValue,
    context: Py<PyAny>,
    tables: Py<PyAny>,
    /// Makes a `coracle.Returned`.
    returned: Py<PyAny>,
    fields: Py<Type>,
    command: Py<Type>,
    query: Py<Type>,
    reply: Py<Type>,
    answer: Py<Type>,
    error: Py<Type>,
}

fn stored_value(object: &Bound<'_, PyAny>) -> PyResult<AnyValue> {
    convert(object, &Shape::default(), Usage::Stored).map(Converted::into_value)
}

/// A machine's class, in the form that a node runs. It is never freed, and neither is a class.
#[pyclass(frozen)]
pub(crate) struct Program(pub(crate) HostedProgram);

#[pymethods]
impl Program {
    #[new]
    fn new(name: String, class: Class, tables: Vec<Py<Table>>) -> Self {
        let tables = Vec::from_iter(tables.iter().map(|table| table.get().declaration()));
        let (command, query) = (class.command.get().shape.clone(), class.query.get().shape.clone());
        Self(HostedProgram::new(
            name.leak(),
            &tables,
            Hosting { host: Box::new(class), command, query },
        ))
    }
}

impl Class {
    fn read_machine<'py>(
        &self,
        py: Python<'py>,
        fields: &AnyValue,
        tables: &Tables<'_>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let fields = if fields.is_null() { &self.initial } else { fields };
        self.fields.get().decode_stored(py, fields, |reason| report_unreadable(tables, reason))
    }

    /// Lets `change` work on the machine, with the context. After an exception, the `state` is as it was.
    fn change<'py, T>(
        &self,
        py: Python<'py>,
        state: &mut Hosted,
        cx: &mut Context<'_, Hosted>,
        change: impl FnOnce(&Bound<'py, PyAny>) -> PyResult<T>,
    ) -> PyResult<T> {
        let machine = match state.copy.take().and_then(|copy| copy.downcast::<Py<PyAny>>().ok()) {
            Some(copy) => copy.into_bound(py),
            None => self.read_machine(py, &state.fields, cx)?,
        };
        let result = access::lend(cx, || change(&machine))?;
        // The next command gets what was stored, so it behaves as it would after a failover.
        let (fields, copy) = self.fields.get().encode(&machine, Usage::Stored)?;
        *state = Hosted { fields, copy: Some(Box::new(copy.unbind())) };
        Ok(result)
    }

    /// Returns the error of a refusal. Any other exception fails the call of `method`.
    fn refusal(&self, py: Python<'_>, method: &str, exception: PyErr) -> AnyValue {
        let error = if exception.is_instance_of::<Refused>(py) {
            exception.value(py).getattr("error")
        } else if exception.is_instance_of::<EffectError>(py) {
            exception.value(py).str().map(Bound::into_any)
        } else {
            Err(exception)
        };
        let encoded = error.and_then(|error| self.error.get().encode_loosely(&error));
        encoded.unwrap_or_else(|exception| fail(method, exception, error::is_worth_printing()))
    }
}

impl Host for Class {
    fn apply(
        &self,
        state: &mut Hosted,
        cx: &mut Context<'_, Hosted>,
        command: &AnyValue,
    ) -> Result<AnyValue, AnyValue> {
        attach(|py| {
            let reply = self.change(py, state, cx, |machine| {
                let arguments = (&self.context, self.command.get().decode(py, command)?);
                let reply = machine.call_method1(intern!(py, "apply"), arguments)?;
                self.reply.get().encode_loosely(&reply)
            });
            reply.map_err(|exception| self.refusal(py, "apply", exception))
        })
    }

    fn query(
        &self,
        state: &Hosted,
        mut tables: &Tables<'_>,
        query: &AnyValue,
    ) -> Result<AnyValue, AnyValue> {
        attach(|py| {
            // The query has a machine of its own, so it cannot change the shard's.
            let answer = self.read_machine(py, &state.fields, tables).and_then(|machine| {
                let arguments = (&self.tables, self.query.get().decode(py, query)?);
                let call = || machine.call_method1(intern!(py, "query"), arguments);
                self.answer.get().encode_loosely(&access::lend(&mut tables, call)?)
            });
            answer.map_err(|exception| self.refusal(py, "query", exception))
        })
    }

    fn returned(
        &self,
        state: &mut Hosted,
        cx: &mut Context<'_, Hosted>,
        message: &Returned,
    ) -> Result<(), String> {
        let (command, refusal) = (message.command::<Hosted>()?, message.error::<Hosted>());
        attach(|py| {
            let handled = self.change(py, state, cx, |machine| {
                let (command, refusal) =
                    (to_python(py, &command)?, to_python(py, &refusal.unwrap_or_default())?);
                let cause = format!("{:?}", message.cause());
                let fields = (message.target(), cause, message.may_be_applied(), refusal, command);
                let arguments = (&self.context, self.returned.call1(py, fields)?);
                machine.call_method1("returned", arguments).map(drop)
            });
            handled.map_err(|exception| {
                error::report(py, "returned", &exception);
                exception.to_string()
            })
        })
    }

    fn normalize(&self, command: &AnyValue) -> Option<AnyValue> {
        let of_command = self.command.get();
        attach(|py| {
            let command = of_command.decode(py, command).ok()?;
            convert(&command, &of_command.shape, Usage::Compared).ok().map(Converted::into_value)
        })
    }
}
