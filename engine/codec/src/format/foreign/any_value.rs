//! [`AnyValue`]: a stored value whose type is unknown.

use std::cell::Cell;

use ciborium_ll::{Header, simple, tag};
use serde::ser::{SerializeMap, SerializeSeq};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::convert::normalize;
use crate::format::decode::split_header;

/// Any value with at most 128 levels. The default is null.
///
/// It holds CBOR that this crate has written, in which all lengths are known and only integers have tags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnyValue(pub(super) Vec<u8>);

/// A value without parts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scalar<'a> {
    /// `None` or `()`.
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer from 0 on.
    Unsigned(u128),
    /// An integer below 0.
    Negative(i128),
    /// A float.
    Float(f64),
    /// A string.
    Text(&'a str),
    /// Bytes.
    Bytes(&'a [u8]),
}

/// A value, or the start of one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Item<'a> {
    /// A whole value.
    Scalar(Scalar<'a>),
    /// This many values follow.
    List(usize),
    /// This many keys follow, each with its value.
    Map(usize),
}

/// Reads an [`AnyValue`] from left to right.
pub struct Items<'a>(Cell<&'a [u8]>);

impl AnyValue {
    /// Returns a reader of its parts.
    #[must_use]
    pub fn items(&self) -> Items<'_> {
        Items::new(&self.0)
    }

    /// Returns true for `None` and `()`.
    #[must_use]
    pub fn is_null(&self) -> bool {
        self.items().take() == Item::Scalar(Scalar::Null)
    }

    /// Returns the size of its encoding.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len()
    }
}

impl Default for AnyValue {
    fn default() -> Self {
        Self(vec![0xf6])
    }
}

impl<'a> Items<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(Cell::new(bytes))
    }

    /// Takes the next item.
    ///
    /// # Panics
    /// The value has ended.
    #[inline]
    pub fn take(&self) -> Item<'a> {
        Item::Scalar(match self.header() {
            Header::Array(len) => return Item::List(len.unwrap_or(0)),
            Header::Map(len) => return Item::Map(len.unwrap_or(0)),
            Header::Positive(number) => Scalar::Unsigned(number.into()),
            Header::Negative(magnitude) => Scalar::Negative(!i128::from(magnitude)),
            Header::Tag(tag::BIGPOS) => Scalar::Unsigned(self.magnitude()),
            Header::Tag(_) => Scalar::Negative(!self.magnitude().cast_signed()),
            Header::Float(number) => Scalar::Float(number),
            Header::Simple(simple::FALSE) => Scalar::Bool(false),
            Header::Simple(simple::TRUE) => Scalar::Bool(true),
            Header::Simple(_) | Header::Break => Scalar::Null,
            Header::Bytes(len) => Scalar::Bytes(self.content(len)),
            Header::Text(len) => Scalar::Text(
                str::from_utf8(self.content(len)).expect("it was written from a string"),
            ),
        })
    }

    /// Takes the next item if it is a string.
    pub(super) fn take_text(&self) -> Option<&'a str> {
        str::from_utf8(self.take_name()?).ok()
    }

    /// Like [`take_text`](Self::take_text), without the check of its UTF-8.
    #[inline]
    pub(super) fn take_name(&self) -> Option<&'a [u8]> {
        let (Header::Text(len), rest) = split_header(self.rest())? else { return None };
        self.0.set(rest);
        Some(self.content(len))
    }

    /// Returns the input that is left.
    pub(in crate::format) fn rest(&self) -> &'a [u8] {
        self.0.get()
    }

    #[inline]
    fn header(&self) -> Header {
        let (header, rest) = split_header(self.rest()).expect("a whole item follows");
        self.0.set(rest);
        header
    }

    #[inline]
    fn content(&self, len: Option<usize>) -> &'a [u8] {
        let (content, rest) = self.rest().split_at(len.unwrap_or(0));
        self.0.set(rest);
        content
    }

    /// Reads the digits after the tag of an integer.
    fn magnitude(&self) -> u128 {
        let Header::Bytes(len) = self.header() else { unreachable!("digits follow the tag") };
        self.content(len).iter().fold(0, |sum, digit| sum << 8 | u128::from(*digit))
    }
}

impl Serialize for Scalar<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Self::Null => serializer.serialize_none(),
            Self::Bool(flag) => serializer.serialize_bool(flag),
            Self::Unsigned(number) => serializer.serialize_u128(number),
            Self::Negative(number) => serializer.serialize_i128(number),
            Self::Float(number) => serializer.serialize_f64(number),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Bytes(bytes) => serializer.serialize_bytes(bytes),
        }
    }
}

/// Takes the next value, so it can be serialized only once.
struct Next<'r, 'a>(&'r Items<'a>);

impl Serialize for Next<'_, '_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.take() {
            Item::Scalar(scalar) => scalar.serialize(serializer),
            Item::List(len) => {
                let mut list = serializer.serialize_seq(Some(len))?;
                for _ in 0..len {
                    list.serialize_element(self)?;
                }
                list.end()
            }
            Item::Map(len) => {
                let mut map = serializer.serialize_map(Some(len))?;
                for _ in 0..len {
                    map.serialize_entry(self, self)?;
                }
                map.end()
            }
        }
    }
}

impl Serialize for AnyValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Next(&self.items()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for AnyValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        normalize(deserializer).map(Self)
    }
}
