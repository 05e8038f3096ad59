//! The rows of a `coracle.Table`, and the encoding of its keys.

use std::ops::Bound::{Excluded, Included, Unbounded};

use coracle::internals::hosted::{EncodedKey, HostedTable, report_unreadable};
use coracle_codec::format::foreign::AnyValue;
use coracle_codec::key::{Decode, Encode};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::access::{with_context, with_tables};
use crate::annotations::Type;
use crate::error::{CoracleError, raise_for_effect};
use crate::values::Usage;

/// The size of the values at which a page of rows ends.
const PAGE_BYTES: usize = 1 << 20;

/// The letters in the description of a key. The only other one is that of `bool`.
const INTEGER: u8 = b'o';
const TEXT: u8 = b's';
const BYTES: u8 = b'v';

/// The encoded key, the key and the value.
type Row<'py> = (Vec<u8>, Bound<'py, PyAny>, Bound<'py, PyAny>);

/// A table of one machine's class. Its name is never freed, and neither is a class.
#[pyclass(frozen)]
pub(crate) struct Table {
    table: HostedTable,
    name: &'static str,
    /// A letter for each part of a key. Several parts make a tuple.
    keys: &'static str,
    values: Py<Type>,
}

#[pymethods]
impl Table {
    /// The package has checked the name.
    #[new]
    fn new(name: String, keys: String, values: Py<Type>) -> Self {
        let name = &*name.leak();
        Self { table: HostedTable::new(name), name, keys: keys.leak(), values }
    }

    /// Encodes a key, or the first parts of one.
    fn prefix(&self, key: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
        let mut encoded = Vec::new();
        match (self.keys.as_bytes(), key.cast::<PyTuple>()) {
            (letters @ [_, _, ..], Ok(parts)) if parts.len() <= letters.len() => {
                for (letter, part) in letters.iter().zip(parts) {
                    self.put_part(*letter, &part, &mut encoded)?;
                }
            }
            (letters, _) => self.put_part(letters[0], key, &mut encoded)?,
        }
        Ok(encoded)
    }

    fn contains(&self, key: &Bound<'_, PyAny>) -> PyResult<bool> {
        let key = self.whole_key(key)?;
        with_tables(|tables| tables.get(self.table, &key).is_some())
    }

    fn get<'py>(&self, key: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let encoded = self.whole_key(key)?;
        self.decode(key.py(), with_tables(|tables| tables.get(self.table, &encoded))?)
    }

    fn insert(&self, key: &Bound<'_, PyAny>, value: &Bound<'_, PyAny>) -> PyResult<()> {
        let (key, (value, _)) =
            (self.whole_key(key)?, self.values.get().encode(value, Usage::Stored)?);
        with_context(|cx| cx.insert(self.table, &key, &value))?.map_err(raise_for_effect)
    }

    fn remove<'py>(&self, key: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let encoded = self.whole_key(key)?;
        let old = with_context(|cx| cx.remove(self.table, &encoded))?.map_err(raise_for_effect)?;
        self.decode(key.py(), old)
    }

    /// Returns up to `limit` of the rows from `start` on and before `end`. The page is empty only at the end.
    fn page<'py>(
        &self,
        py: Python<'py>,
        start: Vec<u8>,
        end: Option<Vec<u8>>,
        is_reversed: bool,
        limit: usize,
    ) -> PyResult<Vec<Row<'py>>> {
        let range =
            (Included(EncodedKey(start)), end.map_or(Unbounded, |end| Excluded(EncodedKey(end))));
        let rows = with_tables(|tables| match is_reversed {
            true => first_rows(tables.range_rev(self.table, range), limit),
            false => first_rows(tables.range(self.table, range), limit),
        })?;
        let decode = |(EncodedKey(encoded), value): (EncodedKey, AnyValue)| {
            let key = self.decode_key(py, &encoded)?;
            Ok((encoded, key, self.decode_value(py, &value)?))
        };
        rows.into_iter().map(decode).collect()
    }
}

fn first_rows(
    rows: impl Iterator<Item = (EncodedKey, AnyValue)>,
    limit: usize,
) -> Vec<(EncodedKey, AnyValue)> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (key, value) in rows.take(limit) {
        bytes += value.size();
        page.push((key, value));
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    page
}

impl Table {
    pub(crate) fn declaration(&self) -> (HostedTable, &'static str) {
        (self.table, self.keys)
    }

    fn whole_key(&self, key: &Bound<'_, PyAny>) -> PyResult<EncodedKey> {
        let (name, parts) = (self.name, self.keys.len());
        if parts > 1 && !key.cast::<PyTuple>().is_ok_and(|tuple| tuple.len() == parts) {
            let text =
                format!("a key of the table {name:?} is a tuple of {parts} parts, not {key:?}");
            return Err(PyTypeError::new_err(text));
        }
        self.prefix(key).map(EncodedKey)
    }

    fn put_part(&self, letter: u8, part: &Bound<'_, PyAny>, out: &mut Vec<u8>) -> PyResult<()> {
        let (expected, put) = match letter {
            INTEGER => ("an int of 128 bits", part.extract::<i128>().map(|it| it.encode(out))),
            TEXT => ("a str", part.extract::<&str>().map(|it| it.encode(out))),
            BYTES => {
                ("bytes", part.extract::<&[u8]>().map(|it| it.encode(out)).map_err(PyErr::from))
            }
            _ => ("a bool", part.extract::<bool>().map(|it| it.encode(out))),
        };
        put.map_err(|cause| {
            let text = format!("a key of the table {:?} needs {expected}, not {part:?}", self.name);
            match cause.is_instance_of::<PyTypeError>(part.py()) {
                true => PyTypeError::new_err(text),
                false => PyValueError::new_err(text),
            }
        })
    }

    fn decode_key<'py>(&self, py: Python<'py>, mut encoded: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        let invalid =
            || CoracleError::new_err(format!("the table {:?} has an invalid key", self.name));
        let mut parts = Vec::with_capacity(self.keys.len());
        for letter in self.keys.bytes() {
            let part = match letter {
                INTEGER => i128::decode(&mut encoded).map(|it| it.into_bound_py_any(py)),
                TEXT => String::decode(&mut encoded).map(|it| it.into_bound_py_any(py)),
                BYTES => Vec::decode(&mut encoded).map(|it| Ok(PyBytes::new(py, &it).into_any())),
                _ => bool::decode(&mut encoded).map(|it| it.into_bound_py_any(py)),
            };
            parts.push(part.ok_or_else(invalid)??);
        }
        if parts.len() == 1 { Ok(parts.remove(0)) } else { Ok(PyTuple::new(py, parts)?.into_any()) }
    }

    fn decode_value<'py>(&self, py: Python<'py>, value: &AnyValue) -> PyResult<Bound<'py, PyAny>> {
        let report = |reason| drop(with_tables(|tables| report_unreadable(tables, reason)));
        self.values.get().decode_stored(py, value, report)
    }

    fn decode<'py>(
        &self,
        py: Python<'py>,
        row: Option<AnyValue>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        row.map(|value| self.decode_value(py, &value)).transpose()
    }
}
