//! [`Reader`]: checks a stored value against an annotation, and builds its objects.
//!
//! `coracle/_types.py` describes the annotation as a list of parts, which refer to each other by their positions.

use std::fmt::{self, Display};

use coracle_codec::format::Shape;
use coracle_codec::format::foreign::{AnyValue, Item, Items, Scalar};
use pyo3::exceptions::{PyArithmeticError, PyLookupError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString, PyTuple};

use crate::values::{Usage, convert, plain_key, plain_value, scalar_to_python};

/// Maximum length of the value that an error quotes.
const QUOTED_CHARS_MAX: usize = 40;

#[derive(FromPyObject)]
enum Part {
    Leaf {
        /// The plain types that it takes as they are.
        #[pyo3(item)]
        kinds: Vec<String>,
        /// Takes any other plain value, or raises.
        #[pyo3(item)]
        parse: Option<Py<PyAny>>,
        #[pyo3(item)]
        expected: String,
    },
    Optional {
        #[pyo3(item)]
        optional: usize,
    },
    Collection {
        #[pyo3(item)]
        element: usize,
        /// Turns the list into the collection.
        #[pyo3(item)]
        make: Py<PyAny>,
    },
    Tuple {
        #[pyo3(item)]
        elements: Vec<usize>,
    },
    Dict {
        #[pyo3(item)]
        keys: usize,
        #[pyo3(item)]
        values: usize,
    },
    Union {
        #[pyo3(item)]
        variants: Vec<(String, usize)>,
    },
    Dataclass(Dataclass),
    Any {
        #[pyo3(item("any"))]
        _is_any: bool,
    },
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Dataclass {
    name: String,
    /// Returns an instance without attributes, because a constructor may change the values.
    new: Py<PyAny>,
    /// Sets an attribute, if the class has its own way to do that, as a frozen one has.
    set: Option<Py<PyAny>>,
    fields: Vec<Field>,
    /// Whether a field that it does not know is dropped if that is `None`.
    is_stored: bool,
    /// Takes the instance, and the attributes that were sent.
    finish: Option<Py<PyAny>>,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Field {
    key: String,
    attribute: Py<PyString>,
    part: usize,
    default: Option<Py<PyAny>>,
}

enum Failure {
    /// The value does not fit. Each enclosing part puts its step in front of the path.
    Mismatch {
        path: String,
        reason: String,
    },
    Raised(PyErr),
}

type Read<'py> = Result<Bound<'py, PyAny>, Failure>;

impl From<PyErr> for Failure {
    fn from(exception: PyErr) -> Self {
        Self::Raised(exception)
    }
}

impl Failure {
    fn new(reason: String) -> Self {
        Self::Mismatch { path: String::new(), reason }
    }

    fn expected(expected: &str, found: &Bound<'_, PyAny>) -> Self {
        let found: String = format!("{found:?}").chars().take(QUOTED_CHARS_MAX).collect();
        Self::new(format!("expected {expected}, not {found}"))
    }

    fn within(mut self, step: fmt::Arguments<'_>) -> Self {
        if let Self::Mismatch { path, .. } = &mut self {
            *path = format!("{step}{path}");
        }
        self
    }
}

/// The parts of an annotation. The first is the whole.
#[pyclass(frozen)]
pub(crate) struct Reader(Vec<Part>);

#[pymethods]
impl Reader {
    #[new]
    fn new(parts: Vec<Part>) -> Self {
        Self(parts)
    }

    /// Returns the object for a plain value.
    fn convert<'py>(&self, plain: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        self.read(plain.py(), &convert(plain, &Shape::default(), Usage::Sent)?.into_value(), &"")
    }
}

impl Reader {
    /// Raises `ValueError`, with `place` and the path of the part that does not fit.
    pub(crate) fn read<'py>(
        &self,
        py: Python<'py>,
        value: &AnyValue,
        place: &dyn Display,
    ) -> PyResult<Bound<'py, PyAny>> {
        let reading = Reading { py, parts: &self.0, items: &value.items(), is_key: false };
        reading.next(0).map_err(|failure| match failure {
            Failure::Raised(exception) => exception,
            Failure::Mismatch { path, reason } if path.is_empty() => {
                PyValueError::new_err(format!("{place}{reason}"))
            }
            Failure::Mismatch { path, reason } => PyValueError::new_err(format!(
                "{place}`{}`: {reason}",
                path.trim_start_matches('.')
            )),
        })
    }
}

#[derive(Clone, Copy)]
struct Reading<'a, 'py> {
    py: Python<'py>,
    parts: &'a [Part],
    items: &'a Items<'a>,
    is_key: bool,
}

fn kind_of(scalar: Scalar<'_>) -> &'static str {
    match scalar {
        Scalar::Null => "NoneType",
        Scalar::Bool(_) => "bool",
        Scalar::Unsigned(_) | Scalar::Negative(_) => "int",
        Scalar::Float(_) => "float",
        Scalar::Text(_) => "str",
        Scalar::Bytes(_) => "bytes",
    }
}

impl<'a, 'py> Reading<'a, 'py> {
    fn next(self, part: usize) -> Read<'py> {
        self.value(part, self.items.take())
    }

    /// Reads the value that starts with `item`.
    fn value(self, part: usize, item: Item<'a>) -> Read<'py> {
        match (&self.parts[part], item) {
            (Part::Any { .. }, _) => Ok(self.plain(item)?),
            (Part::Leaf { kinds, .. }, Item::Scalar(scalar))
                if kinds.iter().any(|it| it == kind_of(scalar)) =>
            {
                Ok(scalar_to_python(self.py, scalar)?)
            }
            (Part::Leaf { parse, expected, .. }, _) => self.parsed(parse.as_ref(), expected, item),
            (Part::Optional { .. }, Item::Scalar(Scalar::Null)) => {
                Ok(self.py.None().into_bound(self.py))
            }
            (Part::Optional { optional }, _) => self.value(*optional, item),
            (Part::Collection { element, make }, Item::List(len)) => {
                let list =
                    PyList::new(self.py, self.elements(std::iter::repeat_n(*element, len))?)?;
                Ok(make.bind(self.py).call1((list,))?)
            }
            (Part::Collection { .. }, _) => self.unexpected("a list", item),
            (Part::Tuple { elements }, Item::List(len)) if len == elements.len() => {
                Ok(PyTuple::new(self.py, self.elements(elements.iter().copied())?)?.into_any())
            }
            (Part::Tuple { elements }, _) => {
                self.unexpected(&format!("{} items", elements.len()), item)
            }
            (Part::Dict { keys, values }, Item::Map(len)) => self.dict(*keys, *values, len),
            (Part::Dict { .. }, _) => self.unexpected("a dict", item),
            (Part::Union { variants }, _) => self.variant(variants, item),
            (Part::Dataclass(class), Item::Map(len)) => self.instance(class, len),
            (Part::Dataclass(class), _) => {
                self.unexpected(&format!("the fields of {}", class.name), item)
            }
        }
    }

    fn plain(self, item: Item<'a>) -> PyResult<Bound<'py, PyAny>> {
        if self.is_key {
            plain_key(self.py, item, self.items)
        } else {
            plain_value(self.py, item, self.items)
        }
    }

    #[cold]
    fn unexpected(self, expected: &str, item: Item<'a>) -> Read<'py> {
        Err(Failure::expected(expected, &self.plain(item)?))
    }

    fn parsed(self, parse: Option<&Py<PyAny>>, expected: &str, item: Item<'a>) -> Read<'py> {
        let (py, plain) = (self.py, self.plain(item)?);
        let is_refusal = |exception: &PyErr| {
            exception.is_instance_of::<PyValueError>(py)
                || exception.is_instance_of::<PyTypeError>(py)
                || exception.is_instance_of::<PyLookupError>(py)
                || exception.is_instance_of::<PyArithmeticError>(py)
        };
        match parse.map(|parse| parse.bind(py).call1((&plain,))) {
            Some(Ok(object)) => Ok(object),
            Some(Err(exception)) if !is_refusal(&exception) => Err(exception.into()),
            _ => Err(Failure::expected(expected, &plain)),
        }
    }

    fn elements(
        self,
        parts: impl Iterator<Item = usize>,
    ) -> Result<Vec<Bound<'py, PyAny>>, Failure> {
        let read =
            |(at, part)| self.next(part).map_err(|failure| failure.within(format_args!("[{at}]")));
        parts.enumerate().map(read).collect()
    }

    fn dict(self, keys: usize, values: usize, len: usize) -> Read<'py> {
        let dict = PyDict::new(self.py);
        for _ in 0..len {
            let key = Self { is_key: true, ..self }.next(keys)?;
            let value =
                self.next(values).map_err(|failure| failure.within(format_args!("[{key:?}]")))?;
            dict.set_item(key, value)?;
        }
        Ok(dict.into_any())
    }

    /// Takes the name of a field or a variant.
    fn name(self) -> Result<&'a str, Failure> {
        match self.items.take() {
            Item::Scalar(Scalar::Text(name)) => Ok(name),
            other => Err(Failure::expected("a name", &self.plain(other)?)),
        }
    }

    /// Reads a name alone, or a map from it to the fields.
    fn variant(self, variants: &[(String, usize)], item: Item<'a>) -> Read<'py> {
        let known = || Vec::from_iter(variants.iter().map(|(name, _)| name.as_str())).join(", ");
        let (name, content) = match item {
            Item::Scalar(Scalar::Text(name)) => (name, Item::Map(0)),
            Item::Map(1) => (self.name()?, self.items.take()),
            _ => return self.unexpected(&format!("one of {}", known()), item),
        };
        let Some((_, part)) = variants.iter().find(|(it, _)| it == name) else {
            return Err(Failure::new(format!("there is no variant `{name}`, only {}", known())));
        };
        self.value(*part, content).map_err(|failure| failure.within(format_args!(".{name}")))
    }

    fn instance(self, class: &Dataclass, len: usize) -> Read<'py> {
        let Dataclass { name, fields, .. } = class;
        let instance = class.new.bind(self.py).call0()?;
        let set = |field: &Field, value| match &class.set {
            Some(set) => set.bind(self.py).call1((&instance, &field.attribute, value)).map(drop),
            None => instance.setattr(&field.attribute, value),
        };
        let mut is_given = smallvec::SmallVec::<bool, 32>::from_iter(fields.iter().map(|_| false));
        for at in 0..len {
            let (key, item) = (self.name()?, self.items.take());
            // The fields usually come in their own order.
            let in_order =
                Some(at).filter(|at| fields.get(*at).is_some_and(|field| field.key == key));
            let Some(found) = in_order.or_else(|| fields.iter().position(|field| field.key == key))
            else {
                if class.is_stored && item == Item::Scalar(Scalar::Null) {
                    continue;
                }
                let known =
                    Vec::from_iter(fields.iter().map(|field| field.key.as_str())).join(", ");
                return Err(Failure::new(format!("{name} has no field `{key}`, only {known}")));
            };
            let value = self.value(fields[found].part, item);
            set(&fields[found], value.map_err(|failure| failure.within(format_args!(".{key}")))?)?;
            is_given[found] = true;
        }
        for (field, _) in fields.iter().zip(&is_given).filter(|(_, is_given)| !**is_given) {
            let Some(default) = &field.default else {
                let key = &field.key;
                return Err(Failure::new(format!(
                    "the field `{key}` of {name} is missing, and has no default"
                )));
            };
            set(field, default.bind(self.py).call0()?)?;
        }
        if let Some(finish) = &class.finish {
            let given = fields.iter().zip(&is_given).filter(|(_, is_given)| **is_given);
            finish
                .bind(self.py)
                .call1((&instance, Vec::from_iter(given.map(|(field, _)| &field.attribute))))?;
        }
        Ok(instance)
    }
}
