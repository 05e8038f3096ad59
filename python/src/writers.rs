//! [`Writer`]: lists the fields of a dataclass for its encoding.

use pyo3::exceptions::PyTypeError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyString;

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Field {
    attribute: Py<PyString>,
    key: Py<PyString>,
    /// Tells whether the field is left out at this value.
    is_omitted: Option<Py<PyAny>>,
    omits_none: bool,
}

/// The fields of one class, for one purpose.
#[pyclass(frozen)]
pub(crate) struct Writer {
    pub(crate) name: Py<PyString>,
    fields: Vec<Field>,
    /// Whether an attribute that is not a field is an error.
    is_closed: bool,
}

#[pymethods]
impl Writer {
    #[new]
    fn new(name: Py<PyString>, fields: Vec<Field>, is_closed: bool) -> Self {
        Self { name, fields, is_closed }
    }
}

impl Writer {
    /// Passes the key and the value of each field to `take`.
    pub(crate) fn entries<'py>(
        &self,
        instance: &Bound<'py, PyAny>,
        mut take: impl FnMut(Bound<'py, PyAny>, Bound<'py, PyAny>),
    ) -> PyResult<()> {
        let py = instance.py();
        if self.is_closed {
            self.check_attributes(instance)?;
        }
        for Field { attribute, key, is_omitted, omits_none } in &self.fields {
            let value = instance.getattr(attribute)?;
            let is_omitted = match is_omitted {
                Some(is_omitted) => is_omitted.bind(py).call1((&value,))?.is_truthy()?,
                None => *omits_none && value.is_none(),
            };
            if !is_omitted {
                take(key.bind(py).clone().into_any(), value);
            }
        }
        Ok(())
    }

    fn check_attributes(&self, instance: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = instance.py();
        let attributes = instance.getattr(intern!(py, "__dict__"))?;
        // A machine that was read has all its fields as attributes.
        if attributes.len()? <= self.fields.len() {
            return Ok(());
        }
        for attribute in attributes.try_iter()? {
            let attribute = attribute?;
            let is_field = |field: &Field| attribute.eq(&field.attribute).unwrap_or(false);
            if !self.fields.iter().any(is_field) {
                let name = self.name.bind(py);
                let text = format!(
                    "{name}.{attribute} would not be stored: declare it in the class, with its type"
                );
                return Err(PyTypeError::new_err(text));
            }
        }
        Ok(())
    }
}
