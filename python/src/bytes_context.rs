//! The functions behind `coracle.BytesContext`, which act on the command that this thread is applying.

use std::cell::Cell;
use std::time::UNIX_EPOCH;

use coracle::LogIndex;
use coracle::effects::{self, EffectError, TimerId};
use coracle_shard::services::effects::check_size;
use pyo3::prelude::*;

use crate::buffer::bytes_of;
use crate::delay;
use crate::error::{CoracleError, raise_for_effect};

/// The limit for the effects of one command, and the overhead of each, as for a typed machine.
const EFFECT_BYTES_MAX: usize = 8 << 20;
const EFFECT_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Copy)]
struct Command {
    index: LogIndex,
    effect_bytes: usize,
}

thread_local! {
    static COMMAND: Cell<Option<Command>> = const { Cell::new(None) };
}

/// Runs `code`, which may use the context.
pub(crate) fn enter<T>(index: LogIndex, code: impl FnOnce() -> T) -> T {
    COMMAND.set(Some(Command { index, effect_bytes: 0 }));
    let result = code();
    COMMAND.set(None);
    result
}

fn current() -> PyResult<Command> {
    let text = "a context works only while a node calls apply() or migrate(), on that thread";
    COMMAND.get().ok_or_else(|| CoracleError::new_err(text))
}

fn raise(error: EffectError) -> PyErr {
    match error {
        // This is a fault of the program, which a handler for exceeded limits must not hide.
        EffectError::NoTime => CoracleError::new_err(
            "the time and timers need `schema = coracle.Schema(with_time=True)`; if the shard has \
             run without it, use them only from a new version on",
        ),
        _ => raise_for_effect(error),
    }
}

/// Runs an `effect` of this size, if the command has room for it.
fn spend<T>(bytes: usize, effect: impl FnOnce() -> Result<T, EffectError>) -> PyResult<T> {
    let command = current()?;
    let effect_bytes = command.effect_bytes + bytes + EFFECT_OVERHEAD_BYTES;
    check_size("the sum of a command's effects", effect_bytes, EFFECT_BYTES_MAX).map_err(raise)?;
    let result = effect().map_err(raise)?;
    COMMAND.set(Some(Command { effect_bytes, ..command }));
    Ok(result)
}

#[pyfunction]
pub(crate) fn command_index() -> PyResult<u64> {
    Ok(effects::number_of(current()?.index))
}

#[pyfunction]
pub(crate) fn now() -> PyResult<f64> {
    current()?;
    let time = effects::now().ok_or_else(|| raise(EffectError::NoTime))?;
    Ok(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64())
}

#[pyfunction]
pub(crate) fn after(seconds: f64, command: &Bound<'_, PyAny>) -> PyResult<u64> {
    let delay = delay(seconds)?;
    let command = bytes_of(command, "a command")?;
    spend(command.len(), || effects::after(delay, &command)).map(|timer| timer.0)
}

#[pyfunction]
pub(crate) fn cancel(timer: u64) -> PyResult<bool> {
    current().map(|_| effects::cancel(TimerId(timer)))
}

#[pyfunction]
pub(crate) fn emit(event: &Bound<'_, PyAny>) -> PyResult<()> {
    let event = bytes_of(event, "an event")?;
    spend(event.len(), || effects::emit(event.to_vec()))
}
