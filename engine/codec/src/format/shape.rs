//! [`Shape`]: the encodings that a type reads, in a form that another program can use.
//!
//! A shape is a graph of nodes, which are numbered from 1. The first is the root, and the number 0
//! stands for an unknown part. Newtypes have no node, as they have no encoding of their own.
//!
//! # Format
//! A shape is a byte string, which is empty if nothing is known. Otherwise it is the version 1 and
//! the nodes, as a series of CBOR integers and strings.
//!
//! ```text
//! node   = 0 unit | 1 bool | 2 f32 | 3 f64 | 4 char | 5 string | 6 bytes
//!        | 7 bytes signed zero          an integer; the last two are 0 or 1
//!        | 8 node                       an option
//!        | 9 node                       the compact form of a type that also has a text form
//!        | 10 node                      a sequence
//!        | 11 node node                 a map
//!        | 12 required count node*      a tuple
//!        | 13..15 count member*         a struct that is closed, open or buffered
//!        | 16 count member*             an enum
//!        | 17 tag count member*         an enum whose variant is named by a field
//! member = (2 * names + required) name* node
//! ```
//!
//! For example, `struct Account { id: u32, note: Option<String> }` is
//! `01 | 0d 02 03 62 "id" 02 02 64 "note" 03 | 07 04 00 01 | 08 04 | 05`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use ciborium_ll::Header;
use serde::de::{self, DeserializeOwned, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::PLAIN;
use super::decode::{Decoder, Dialect};
use super::encode::Sink;
use super::foreign::{AnyValue, Item};
use super::limits::SHAPE_BYTES_MAX;
use super::probe::{self, Subject};
use super::trace::trace;

const VERSION: u8 = 1;

/// The alias of the field or variant that holds what used to be the whole value.
pub(super) const CONTENT: &str = "0";

/// The names and the kinds of values that a type reads. By default, nothing is known.
#[derive(Clone, Debug, Default, Eq)]
pub struct Shape {
    nodes: Arc<[Node]>,
    encoded: Arc<[u8]>,
    is_complete: bool,
}

/// The number of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Id(pub usize);

impl Id {
    pub const UNKNOWN: Self = Self(0);
    pub const ROOT: Self = Self(1);
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Node {
    Unknown,
    Unit,
    Bool,
    F32,
    F64,
    Char,
    Text,
    Bytes,
    Integer(Integer),
    Option(Id),
    /// A type whose text form is unknown.
    Compact(Id),
    Sequence(Id),
    Map(Id, Id),
    /// The elements, and how many of them are known to have no default.
    Tuple(Vec<Id>, usize),
    Struct(Vec<Member>, Fields),
    Enum(Vec<Member>),
    /// A map whose node depends on the variant in the field of this name.
    Tagged(String, Vec<Member>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Integer {
    pub bytes: usize,
    pub is_signed: bool,
    pub has_zero: bool,
}

impl Integer {
    pub fn max(self) -> u128 {
        u128::MAX >> (128 - 8 * self.bytes + usize::from(self.is_signed))
    }
}

/// How much is known about the fields of a struct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fields {
    Closed,
    /// The type may accept further fields.
    Open,
    /// The type may also accept values that are not maps.
    Buffered,
}

/// A field or a variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    /// The name that is written, if that is known, and then the aliases.
    pub names: Vec<String>,
    /// Whether the field has no default, or the variant has content.
    pub is_required: bool,
    pub node: Id,
}

impl Member {
    pub fn new(name: impl Into<String>, is_required: bool) -> Self {
        Self { names: vec![name.into()], is_required, node: Id::UNKNOWN }
    }

    pub fn name(&self) -> &str {
        &self.names[0]
    }

    pub fn has(&self, name: impl AsRef<[u8]>) -> bool {
        self.names.iter().any(|it| it.as_bytes() == name.as_ref())
    }

    /// Returns the position in a former tuple that an alias gives this field.
    pub fn position(&self) -> Option<usize> {
        self.names.iter().find_map(|it| it.parse().ok())
    }

    pub fn shares_name(&self, other: &Self) -> bool {
        self.names.iter().any(|it| other.has(it))
    }
}

pub(super) fn find(members: &[Member], name: impl AsRef<[u8]>) -> Option<&Member> {
    members.iter().find(|it| it.has(&name))
}

/// Returns the position of a member, which is probably `expected` or soon after it.
#[inline]
pub(super) fn position(members: &[Member], name: &[u8], expected: usize) -> Option<usize> {
    (expected..members.len())
        .chain(0..expected.min(members.len()))
        .find(|at| members[*at].has(name))
}

/// Returns whether the aliases of these fields are the positions in a former tuple.
pub(super) fn was_tuple(fields: &[Member]) -> bool {
    find(fields, "1").is_some()
}

impl Shape {
    /// Returns the shape of `T`. Each thread traces a type only once.
    pub fn of<T: Serialize + DeserializeOwned>() -> Self {
        Self::of_subject(probe::round_trip::<T>)
    }

    pub(super) fn of_subject(subject: Subject) -> Self {
        thread_local! {
            /// Functions with the same address behave alike, and a program has only so many.
            static TRACED: RefCell<BTreeMap<usize, Shape>> = const { RefCell::new(BTreeMap::new()) };
        }
        let key = subject as usize;
        TRACED.try_with(|it| it.borrow().get(&key).cloned()).ok().flatten().unwrap_or_else(|| {
            let shape = Self::new(trace(subject));
            let _ = TRACED.try_with(|it| it.borrow_mut().insert(key, shape.clone()));
            shape
        })
    }

    /// Returns the shape of a type in another language, given the list of the integers and strings of its
    /// nodes. Returns `None` if that is invalid or too large.
    #[must_use]
    pub fn from_list(nodes: &AnyValue) -> Option<Self> {
        let items = nodes.items();
        match items.take() {
            Item::List(0) => Some(Self::default()),
            Item::List(_) => Self::decode(&[&[VERSION], items.rest()].concat()),
            _ => None,
        }
    }

    fn new(nodes: Vec<Node>) -> Self {
        if nodes.is_empty() {
            return Self::default();
        }
        let mut encoded = vec![VERSION];
        nodes.iter().for_each(|node| node.put(&mut encoded));
        let is_complete = nodes.iter().all(Node::is_complete);
        Self { nodes: nodes.into(), encoded: encoded.into(), is_complete }
    }

    /// Returns whether no part is unknown.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns a node as it applies to a value in the text form or in the compact one.
    #[inline]
    pub(super) fn node(&self, id: Id, is_text: bool) -> &Node {
        let get = |id: Id| self.nodes.get(id.0.wrapping_sub(1)).unwrap_or(&Node::Unknown);
        match get(id) {
            Node::Compact(_) if is_text => &Node::Unknown,
            Node::Compact(inner) => get(*inner),
            node => node,
        }
    }

    /// Returns whether any field has the alias [`CONTENT`].
    pub(super) fn has_content_field(&self) -> bool {
        self.nodes.iter().any(|it| matches!(it, Node::Struct(it, _) if find(it, CONTENT).is_some()))
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.get(1..).filter(|it| it.len() < SHAPE_BYTES_MAX).unwrap_or_default();
        let mut parser = Parser { input: Decoder::new(rest, Dialect::of(PLAIN), 0), id_max: 0 };
        let mut nodes = Vec::new();
        while parser.input.offset() < rest.len() {
            nodes.push(parser.node()?);
        }
        // A shape has only one encoding, so this also checks the version, the size and the flags.
        Some(Self::new(nodes)).filter(|it| parser.id_max <= it.nodes.len() && *it.encoded == *bytes)
    }
}

impl PartialEq for Shape {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Node {
    fn is_complete(&self) -> bool {
        let is_known = |id: &Id| *id != Id::UNKNOWN;
        match self {
            Self::Option(id) | Self::Compact(id) | Self::Sequence(id) => is_known(id),
            Self::Map(key, value) => is_known(key) && is_known(value),
            Self::Tuple(elements, _) => elements.iter().all(is_known),
            Self::Struct(fields, Fields::Closed) => fields.iter().all(|it| is_known(&it.node)),
            Self::Enum(variants) => variants.iter().all(|it| !it.is_required || is_known(&it.node)),
            Self::Unknown | Self::Struct(..) | Self::Tagged(..) => false,
            _ => true,
        }
    }

    /// Returns the size of the encoding, whichever nodes this one will refer to.
    pub fn bytes_max(&self) -> usize {
        let references = match self {
            Self::Tuple(elements, _) => elements.len(),
            Self::Struct(members, _) | Self::Enum(members) | Self::Tagged(_, members) => {
                members.len()
            }
            _ => 2,
        };
        let mut bytes = Vec::new();
        self.put(&mut bytes);
        bytes.len() + 2 * references
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Unknown => unreachable!("an unknown part has no node"),
            Self::Unit => out.push(0),
            Self::Bool => out.push(1),
            Self::F32 => out.push(2),
            Self::F64 => out.push(3),
            Self::Char => out.push(4),
            Self::Text => out.push(5),
            Self::Bytes => out.push(6),
            Self::Integer(it) => put(out, [7, it.bytes, it.is_signed.into(), it.has_zero.into()]),
            Self::Option(id) => put(out, [8, id.0]),
            Self::Compact(id) => put(out, [9, id.0]),
            Self::Sequence(id) => put(out, [10, id.0]),
            Self::Map(key, value) => put(out, [11, key.0, value.0]),
            Self::Tuple(elements, required) => {
                put(out, [12, *required, elements.len()]);
                put(out, elements.iter().map(|id| id.0));
            }
            Self::Struct(_, Fields::Closed) => out.push(13),
            Self::Struct(_, Fields::Open) => out.push(14),
            Self::Struct(_, Fields::Buffered) => out.push(15),
            Self::Enum(_) => out.push(16),
            Self::Tagged(tag, _) => {
                out.push(17);
                put_name(out, tag);
            }
        }
        if let Self::Struct(members, _) | Self::Enum(members) | Self::Tagged(_, members) = self {
            put(out, [members.len()]);
            for Member { names, is_required, node } in members {
                put(out, [2 * names.len() + usize::from(*is_required)]);
                names.iter().for_each(|name| put_name(out, name));
                put(out, [node.0]);
            }
        }
    }
}

fn put(out: &mut Vec<u8>, numbers: impl IntoIterator<Item = usize>) {
    numbers.into_iter().for_each(|number| out.header(Header::Positive(number as u64)));
}

pub(super) fn put_name(out: &mut Vec<u8>, name: impl AsRef<[u8]>) {
    out.header(Header::Text(Some(name.as_ref().len())));
    out.extend_from_slice(name.as_ref());
}

struct Parser<'a> {
    input: Decoder<'a>,
    id_max: usize,
}

impl Parser<'_> {
    fn node(&mut self) -> Option<Node> {
        Some(match self.number()? {
            0 => Node::Unit,
            1 => Node::Bool,
            2 => Node::F32,
            3 => Node::F64,
            4 => Node::Char,
            5 => Node::Text,
            6 => Node::Bytes,
            7 => Node::Integer(Integer {
                bytes: self.number().filter(|it| (1..=16).contains(it))?,
                is_signed: self.number()? == 1,
                has_zero: self.number()? == 1,
            }),
            8 => Node::Option(self.id()?),
            9 => Node::Compact(self.id()?),
            10 => Node::Sequence(self.id()?),
            11 => Node::Map(self.id()?, self.id()?),
            12 => {
                let required = self.number()?;
                Node::Tuple(self.list(Self::id).filter(|it| required <= it.len())?, required)
            }
            13 => Node::Struct(self.list(Self::member)?, Fields::Closed),
            14 => Node::Struct(self.list(Self::member)?, Fields::Open),
            15 => Node::Struct(self.list(Self::member)?, Fields::Buffered),
            16 => Node::Enum(self.list(Self::member)?),
            17 => Node::Tagged(self.name()?, self.list(Self::member)?),
            _ => return None,
        })
    }

    fn member(&mut self) -> Option<Member> {
        let head = self.number().filter(|it| *it >= 2)?;
        let names = (0..head / 2).map(|_| self.name()).collect::<Option<_>>()?;
        Some(Member { names, is_required: head % 2 == 1, node: self.id()? })
    }

    fn list<T>(&mut self, each: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| each(self)).collect()
    }

    fn id(&mut self) -> Option<Id> {
        self.number().inspect(|id| self.id_max = self.id_max.max(*id)).map(Id)
    }

    fn number(&mut self) -> Option<usize> {
        usize::deserialize(&mut self.input).ok()
    }

    fn name(&mut self) -> Option<String> {
        String::deserialize(&mut self.input).ok()
    }
}

impl Serialize for Shape {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encoded)
    }
}

impl<'de> Deserialize<'de> for Shape {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Encoded;

        impl Visitor<'_> for Encoded {
            type Value = Shape;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("the shape of a type")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Shape, E> {
                Shape::decode(bytes).ok_or_else(|| E::custom("the shape of a type is invalid"))
            }
        }

        deserializer.deserialize_byte_buf(Encoded)
    }
}
