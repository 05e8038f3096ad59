//! The calls of a `coracle.Context` other than those on tables.

use std::time::UNIX_EPOCH;

use coracle::Address;
use coracle::internals::hosted::{Hosted, numbered_timer, timer_number};
use pyo3::prelude::*;

use crate::access::with_context;
use crate::annotations::Type;
use crate::delay;
use crate::error::raise_for_effect;
use crate::values::Usage;

#[pyclass(frozen)]
pub(crate) struct Effects;

#[pymethods]
impl Effects {
    #[staticmethod]
    fn index() -> PyResult<u64> {
        with_context(|cx| cx.index().0)
    }

    #[staticmethod]
    fn now() -> PyResult<f64> {
        with_context(|cx| cx.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64())
    }

    #[staticmethod]
    fn name() -> PyResult<String> {
        with_context(|cx| cx.name())
    }

    #[staticmethod]
    fn is_timer() -> PyResult<bool> {
        with_context(|cx| cx.is_timer())
    }

    #[staticmethod]
    fn sender() -> PyResult<Option<u32>> {
        with_context(|cx| cx.sender().map(|shard| shard.0))
    }

    #[staticmethod]
    fn after(seconds: f64, of_command: &Type, command: &Bound<'_, PyAny>) -> PyResult<u64> {
        let (delay, (command, _)) = (delay(seconds)?, of_command.encode(command, Usage::Stored)?);
        let timer = with_context(|cx| cx.after(delay, &command))?;
        timer.map(timer_number).map_err(raise_for_effect)
    }

    #[staticmethod]
    fn cancel(timer: u64) -> PyResult<bool> {
        with_context(|cx| cx.cancel(numbered_timer(timer)))
    }

    #[staticmethod]
    fn emit(of_event: &Type, event: &Bound<'_, PyAny>) -> PyResult<()> {
        let (event, _) = of_event.encode(event, Usage::Sent)?;
        with_context(|cx| cx.emit(&event))?.map_err(raise_for_effect)
    }

    #[staticmethod]
    fn send(target: String, of_command: &Type, command: &Bound<'_, PyAny>) -> PyResult<()> {
        let (command, _) = of_command.encode(command, Usage::Stored)?;
        with_context(|cx| cx.send(Address::<Hosted>::new(target), &command))?
            .map_err(raise_for_effect)
    }
}
