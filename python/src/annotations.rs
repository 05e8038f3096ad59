//! [`Type`]: encodes and decodes the values of an annotation.

use coracle_codec::format::Shape;
use coracle_codec::format::foreign::{AnyValue, Converted};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;

use crate::readers::Reader;
use crate::values::{Conversion, Usage, convert, to_python};

/// An annotation of a machine: the shape that guides its encoding, and its reader.
#[pyclass(frozen)]
pub(crate) struct Type {
    pub(crate) shape: Shape,
    reader: Py<Reader>,
    stored_writers: Py<PyAny>,
    has_only_scalars: bool,
    /// Names the place of the annotation in errors.
    what: String,
}

#[pymethods]
impl Type {
    #[new]
    fn new(
        what: String,
        nodes: &Bound<'_, PyAny>,
        reader: Py<Reader>,
        stored_writers: Py<PyAny>,
        has_only_scalars: bool,
    ) -> PyResult<Self> {
        let nodes = convert(nodes, &Shape::default(), Usage::Sent)?.into_value();
        let too_large = || PyTypeError::new_err(format!("the type of {what} has too many parts"));
        let shape = Shape::from_list(&nodes).ok_or_else(too_large)?;
        Ok(Self { shape, reader, stored_writers, has_only_scalars, what })
    }

    /// Returns the plain value as which `object` is stored.
    fn stored<'py>(&self, object: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        to_python(object.py(), &self.encode(object, Usage::Stored)?.0)
    }
}

impl Type {
    pub(crate) fn decode<'py>(
        &self,
        py: Python<'py>,
        value: &AnyValue,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.reader.get().read(py, value, &format_args!("in {}, ", self.what))
    }

    /// Like [`decode`](Self::decode), for a stored value. `report` takes the reason why that is unreadable.
    pub(crate) fn decode_stored<'py>(
        &self,
        py: Python<'py>,
        value: &AnyValue,
        report: impl FnOnce(String),
    ) -> PyResult<Bound<'py, PyAny>> {
        let decoded = self.decode(py, value);
        if let Err(exception) = &decoded {
            report(exception.value(py).to_string());
        }
        decoded
    }

    /// Encodes a value that only its reader judges.
    pub(crate) fn encode_loosely(&self, object: &Bound<'_, PyAny>) -> PyResult<AnyValue> {
        convert(object, &self.shape, Usage::Sent).map(Converted::into_value)
    }

    /// Encodes a value that a machine will read, and returns it as that will find it. One that cannot be read back
    /// would fail all later commands that need it.
    pub(crate) fn encode<'py>(
        &self,
        object: &Bound<'py, PyAny>,
        usage: Usage,
    ) -> PyResult<(AnyValue, Bound<'py, PyAny>)> {
        let stored = Conversion::new(self.stored_writers.bind(object.py()).clone());
        let converted = match usage {
            Usage::Stored => stored.run(object, &self.shape)?,
            Usage::Sent | Usage::Compared => convert(object, &self.shape, usage)?,
        };
        if let Some(mistake) = &converted.mistake {
            return Err(PyTypeError::new_err(format!("in {}, {mistake}", self.what)));
        }
        let value = converted.into_value();
        // An object that holds only scalars of the annotated types would come back the same.
        let is_own_copy = self.has_only_scalars && stored.objects.get() == 1;
        let copy = if is_own_copy { object.clone() } else { self.decode(object.py(), &value)? };
        Ok((value, copy))
    }
}
