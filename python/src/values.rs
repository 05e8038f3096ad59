//! Presents Python objects to the [mapping](foreign) of stored values, and builds objects from those.
//!
//! Only plain values are known here. `coracle/_types.py` describes dataclasses and all other types.

use std::cell::Cell;
use std::fmt::Display;

use coracle_codec::format::Shape;
use coracle_codec::format::foreign::{self, AnyValue, Converted, Item, Items, Scalar};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};
use serde::de::value::{MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess, Visitor,
};
use smallvec::SmallVec;

use crate::writers::Writer;

/// The purpose of an encoding. `coracle/_types.py` has the same numbers, and says which fields each leaves out.
#[derive(Clone, Copy)]
pub(crate) enum Usage {
    Sent = 0,
    Stored = 1,
    Compared = 2,
}

/// Encodes `object` as a type of this shape would.
pub(crate) fn convert(
    object: &Bound<'_, PyAny>,
    shape: &Shape,
    usage: Usage,
) -> PyResult<Converted> {
    static WRITERS: PyOnceLock<Py<PyTuple>> = PyOnceLock::new();
    let writers = WRITERS.import(object.py(), "coracle._types", "WRITERS")?;
    Conversion::new(writers.get_item(usage as usize)?).run(object, shape)
}

/// The encoding of one value.
pub(crate) struct Conversion<'py> {
    /// Maps a dataclass to its [`Writer`], and another class to the function that makes a plain value of an object.
    writers: Bound<'py, PyAny>,
    /// The number of parts so far that are not scalars of the built-in types.
    pub(crate) objects: Cell<usize>,
}

impl<'py> Conversion<'py> {
    pub(crate) fn new(writers: Bound<'py, PyAny>) -> Self {
        Self { writers, objects: Cell::new(0) }
    }

    pub(crate) fn run(&self, object: &Bound<'py, PyAny>, shape: &Shape) -> PyResult<Converted> {
        foreign::convert(self.source(object.clone()), shape).map_err(|error| error.0)
    }

    fn source(&self, object: Bound<'py, PyAny>) -> Source<'_, 'py> {
        Source { object, conversion: self }
    }
}

/// Builds `None`, booleans, numbers, strings, bytes, lists and dicts.
pub(crate) fn to_python<'py>(py: Python<'py>, value: &AnyValue) -> PyResult<Bound<'py, PyAny>> {
    let items = value.items();
    plain_value(py, items.take(), &items)
}

/// Builds the value that starts with `item`.
pub(crate) fn plain_value<'py>(
    py: Python<'py>,
    item: Item<'_>,
    items: &Items<'_>,
) -> PyResult<Bound<'py, PyAny>> {
    let next = || plain_value(py, items.take(), items);
    match item {
        Item::Scalar(scalar) => scalar_to_python(py, scalar),
        Item::List(len) => {
            let list = PyList::empty(py);
            for _ in 0..len {
                list.append(next()?)?;
            }
            Ok(list.into_any())
        }
        Item::Map(len) => {
            let dict = PyDict::new(py);
            for _ in 0..len {
                dict.set_item(plain_key(py, items.take(), items)?, next()?)?;
            }
            Ok(dict.into_any())
        }
    }
}

/// A key must be hashable, so a list becomes a tuple, and a map a dict that has a hash.
pub(crate) fn plain_key<'py>(
    py: Python<'py>,
    item: Item<'_>,
    items: &Items<'_>,
) -> PyResult<Bound<'py, PyAny>> {
    let next = || plain_key(py, items.take(), items);
    match item {
        Item::Scalar(scalar) => scalar_to_python(py, scalar),
        Item::List(len) => {
            let parts: PyResult<Vec<_>> = (0..len).map(|_| next()).collect();
            Ok(PyTuple::new(py, parts?)?.into_any())
        }
        Item::Map(len) => {
            static DICT_KEY: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
            let pairs: PyResult<Vec<_>> = (0..len).map(|_| Ok((next()?, next()?))).collect();
            DICT_KEY.import(py, "coracle._types", "DictKey")?.call1((pairs?,))
        }
    }
}

pub(crate) fn scalar_to_python<'py>(
    py: Python<'py>,
    scalar: Scalar<'_>,
) -> PyResult<Bound<'py, PyAny>> {
    match scalar {
        Scalar::Null => Ok(py.None().into_bound(py)),
        Scalar::Bool(flag) => flag.into_bound_py_any(py),
        // The stable interface of Python makes a wider integer in several steps.
        Scalar::Unsigned(number) if let Ok(small) = u64::try_from(number) => {
            small.into_bound_py_any(py)
        }
        Scalar::Negative(number) if let Ok(small) = i64::try_from(number) => {
            small.into_bound_py_any(py)
        }
        Scalar::Unsigned(number) => number.into_bound_py_any(py),
        Scalar::Negative(number) => number.into_bound_py_any(py),
        Scalar::Float(number) => number.into_bound_py_any(py),
        Scalar::Text(text) => text.into_bound_py_any(py),
        Scalar::Bytes(bytes) => Ok(PyBytes::new(py, bytes).into_any()),
    }
}

struct Source<'a, 'py> {
    object: Bound<'py, PyAny>,
    conversion: &'a Conversion<'py>,
}

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct SourceError(#[from] PyErr);

impl de::Error for SourceError {
    fn custom<T: Display>(reason: T) -> Self {
        Self(PyValueError::new_err(reason.to_string()))
    }
}

/// An instance of a dataclass, as a variant with the name of its class.
struct Instance<'a, 'py> {
    source: &'a Source<'a, 'py>,
    writer: &'a Writer,
}

impl<'de> EnumAccess<'de> for Instance<'_, '_> {
    type Error = SourceError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self), SourceError> {
        let name = self.writer.name.bind(self.source.object.py()).to_str()?;
        Ok((seed.deserialize(StrDeserializer::<SourceError>::new(name))?, self))
    }
}

impl<'de> VariantAccess<'de> for Instance<'_, '_> {
    type Error = SourceError;

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<S::Value, SourceError> {
        let part = |object| self.source.conversion.source(object);
        let mut entries = SmallVec::<_, 8>::new();
        self.writer
            .entries(&self.source.object, |key, value| entries.push((part(key), part(value))))?;
        seed.deserialize(MapDeserializer::new(entries.into_iter()))
    }

    fn unit_variant(self) -> Result<(), SourceError> {
        Err(de::Error::custom(ONLY_NEWTYPE))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, _: V) -> Result<V::Value, SourceError> {
        Err(de::Error::custom(ONLY_NEWTYPE))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, SourceError> {
        Err(de::Error::custom(ONLY_NEWTYPE))
    }
}

const ONLY_NEWTYPE: &str = "a dataclass is a newtype variant";

impl<'de> Deserializer<'de> for Source<'_, '_> {
    type Error = SourceError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, SourceError> {
        let (object, part) = (&self.object, |object| self.conversion.source(object));
        if object.is_exact_instance_of::<PyInt>() {
            return visit_integer(object, visitor);
        } else if let Ok(text) = object.cast_exact::<PyString>() {
            return visitor.visit_str(text.to_str()?);
        } else if object.is_none() {
            return visitor.visit_none();
        } else if let Ok(flag) = object.cast_exact::<PyBool>() {
            return visitor.visit_bool(flag.is_true());
        } else if let Ok(number) = object.cast_exact::<PyFloat>() {
            return visitor.visit_f64(number.value());
        } else if let Ok(bytes) = object.cast_exact::<PyBytes>() {
            return visitor.visit_bytes(bytes.as_bytes());
        }
        self.conversion.objects.update(|count| count + 1);
        if let Ok(dict) = object.cast_exact::<PyDict>() {
            visitor
                .visit_map(MapDeserializer::new(dict.iter().map(|(key, it)| (part(key), part(it)))))
        } else if let Ok(list) = object.cast_exact::<PyList>() {
            visitor.visit_seq(SeqDeserializer::new(list.iter().map(part)))
        } else if let Ok(tuple) = object.cast_exact::<PyTuple>() {
            visitor.visit_seq(SeqDeserializer::new(tuple.iter().map(part)))
        } else {
            let writer = self.conversion.writers.get_item(object.get_type())?;
            match writer.cast_exact::<Writer>() {
                Ok(writer) => visitor.visit_enum(Instance { source: &self, writer: writer.get() }),
                Err(_) => part(writer.call1((object,))?).deserialize_any(visitor),
            }
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}

fn visit_integer<'de, V: Visitor<'de>>(
    number: &Bound<'_, PyAny>,
    visitor: V,
) -> Result<V::Value, SourceError> {
    if let Ok(number) = number.extract() {
        visitor.visit_i64(number)
    } else if let Ok(number) = number.extract() {
        visitor.visit_u128(number)
    } else if let Ok(number) = number.extract() {
        visitor.visit_i128(number)
    } else {
        Err(de::Error::custom("an integer has more than 128 bits"))
    }
}

impl<'de> IntoDeserializer<'de, SourceError> for Source<'_, '_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
