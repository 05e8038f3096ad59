//! Reads bytes-like Python objects.

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyMemoryView, PyString};

/// Returns the contents of a bytes-like object. Anything but `bytes` is copied, so the caller may
/// change it afterwards. `what` names the object in the `TypeError` for other types.
pub(crate) fn bytes_of(object: &Bound<'_, PyAny>, what: &str) -> PyResult<PyBackedBytes> {
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return Ok(bytes.clone().into());
    }
    match PyMemoryView::from(object) {
        Ok(view) => Ok(view.call_method0("tobytes")?.extract()?),
        Err(error) if error.is_instance_of::<PyTypeError>(object.py()) => {
            let found = object.get_type().name()?;
            let hint = if object.is_instance_of::<PyString>() { ": call .encode()" } else { "" };
            Err(PyTypeError::new_err(format!("{what} must be bytes-like, not {found}{hint}")))
        }
        Err(error) => Err(error),
    }
}
