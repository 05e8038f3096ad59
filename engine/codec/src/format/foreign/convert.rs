//! Encodes the value of another language in one pass, as the type with a given [`Shape`] would.

use std::fmt::{self, Display, Write as _};

use ciborium_ll::{Header, simple, tag};
use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use serde_json::value::RawValue;

use super::any_value::{AnyValue, Item, Items, Scalar};
use super::json::HEX;
use crate::format::encode::Sink;
use crate::format::limits::{ANY_VALUE_DEPTH_MAX, REASON_CHARS_MAX};
use crate::format::shape::{Fields, Id, Integer, Member, Node, Shape, find, position};
use crate::format::{PLAIN, TEXT};

/// Maximum number of options that are looked through, because a type can be an option of itself.
const NESTED_OPTIONS_MAX: usize = 8;

/// A value in the stored format.
#[derive(Debug)]
pub struct Converted {
    /// The encoding, with its version.
    pub bytes: Vec<u8>,
    /// The first part that does not fit the shape, with its path.
    pub mistake: Option<String>,
}

impl Converted {
    /// Returns the value, without the mistake.
    #[must_use]
    pub fn into_value(mut self) -> AnyValue {
        self.bytes.remove(0);
        AnyValue(self.bytes)
    }
}

/// Converts a value that describes itself.
///
/// A source may present an object as a newtype variant with the name of its class. That name is used where the
/// shape has an enum, and dropped elsewhere.
pub fn convert<'de, D: Deserializer<'de>>(source: D, shape: &Shape) -> Result<Converted, D::Error> {
    let mut output = Output::new(Some(shape), false, vec![TEXT]);
    output.root().deserialize(source)?;
    Ok(output.finish())
}

/// Converts a JSON document. An empty one is null. The error says where it is malformed.
pub fn from_json(json: &[u8], shape: &Shape) -> Result<Converted, String> {
    convert_json(json, shape, None)
}

/// In a part whose shape is unknown, a string of digits is an integer if it reaches `integers_from`.
pub(super) fn convert_json(
    json: &[u8],
    shape: &Shape,
    integers_from: Option<u128>,
) -> Result<Converted, String> {
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    let json = if json.trim_ascii().is_empty() { b"null" } else { json };
    let mut bytes = Vec::with_capacity(json.len() + 1);
    bytes.push(TEXT);
    let mut output = Output { integers_from, ..Output::new(Some(shape), true, bytes) };
    match output.root().parse(json) {
        Ok(()) => Ok(output.finish()),
        Err(error) => {
            let place = output.failed_at.unwrap_or_default();
            Err(format!("{place}it is not valid JSON: {error}"))
        }
    }
}

/// Returns the content of an [`AnyValue`].
pub(super) fn normalize<'de, D: Deserializer<'de>>(source: D) -> Result<Vec<u8>, D::Error> {
    let mut output = Output::new(None, false, Vec::with_capacity(32));
    output.root().deserialize(source)?;
    Ok(output.bytes)
}

struct Output<'s> {
    shape: Option<&'s Shape>,
    is_json: bool,
    integers_from: Option<u128>,
    bytes: Vec<u8>,
    mistake: Option<String>,
    /// The innermost part in which the source has failed.
    failed_at: Option<String>,
    /// Whether a type with two forms, such as a UUID, was given in the one that is not text.
    has_compact_form: bool,
}

/// The way from the whole value to a part.
struct Path<'a> {
    last: Option<(&'a Path<'a>, Step)>,
    depth: usize,
}

#[derive(Clone, Copy)]
enum Step {
    Position(usize),
    /// With the offset of the key in the output.
    Key(usize),
}

impl<'a> Path<'a> {
    const ROOT: Self = Self { last: None, depth: 0 };

    fn then(&'a self, step: Step) -> Self {
        Self { last: Some((self, step)), depth: self.depth + 1 }
    }
}

impl<'s> Output<'s> {
    fn new(shape: Option<&'s Shape>, is_json: bool, bytes: Vec<u8>) -> Self {
        let (integers_from, mistake, failed_at, has_compact_form) = Default::default();
        Self { shape, is_json, integers_from, bytes, mistake, failed_at, has_compact_form }
    }

    fn root(&mut self) -> Part<'_, 's> {
        self.part(Id::ROOT, &Path::ROOT)
    }

    fn finish(mut self) -> Converted {
        if self.has_compact_form {
            self.bytes[0] = PLAIN;
        }
        Converted { bytes: self.bytes, mistake: self.mistake }
    }

    #[inline]
    fn node(&self, id: Id, is_text: bool) -> &'s Node {
        self.shape.map_or(&Node::Unknown, |shape| shape.node(id, is_text))
    }

    #[inline]
    fn part<'a>(&'a mut self, mut id: Id, path: &'a Path<'a>) -> Part<'a, 's> {
        let mut is_optional = false;
        for _ in 0..NESTED_OPTIONS_MAX {
            let Node::Option(inner) = self.node(id, true) else { break };
            (id, is_optional) = (*inner, true);
        }
        Part { node: self.node(id, true), id, is_optional, is_key: false, path, output: self }
    }

    /// Returns the string that was written at `offset`, unless that is another value.
    fn text_at(&self, offset: usize) -> Option<&str> {
        Items::new(&self.bytes[offset..]).take_text()
    }

    /// Returns the start of a message about the part at `path`.
    #[cold]
    fn describe(&self, path: &Path<'_>) -> String {
        let mut steps = Vec::from_iter(std::iter::successors(path.last, |(outer, _)| outer.last));
        let mut text = String::new();
        while let Some((_, step)) = steps.pop() {
            let _ = match step {
                Step::Position(at) => write!(text, "[{at}]"),
                Step::Key(offset) => match Items::new(&self.bytes[offset..]).take() {
                    Item::Scalar(Scalar::Text(name)) => write!(text, ".{}", shortened(name)),
                    Item::Scalar(Scalar::Unsigned(number)) => write!(text, "[{number}]"),
                    _ => write!(text, "[..]"),
                },
            };
        }
        if text.is_empty() { text } else { format!("`{}`: ", text.trim_start_matches('.')) }
    }

    #[cold]
    fn note(&mut self, path: &Path<'_>, mistake: &dyn Display) {
        if self.mistake.is_none() {
            self.mistake = Some(format!("{}{mistake}", self.describe(path)));
        }
    }

    #[inline]
    fn put_text(&mut self, text: &str) {
        self.bytes.header(Header::Text(Some(text.len())));
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.bytes.header(Header::Bytes(Some(bytes.len())));
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes `magnitude`, or its complement if it `is_negative`.
    #[inline]
    fn put_integer(&mut self, is_negative: bool, magnitude: u128) {
        match (u64::try_from(magnitude), is_negative) {
            (Ok(magnitude), false) => self.bytes.header(Header::Positive(magnitude)),
            (Ok(magnitude), true) => self.bytes.header(Header::Negative(magnitude)),
            (Err(_), _) => {
                self.bytes.header(Header::Tag(if is_negative { tag::BIGNEG } else { tag::BIGPOS }));
                self.put_bytes(&magnitude.to_be_bytes()[magnitude.leading_zeros() as usize / 8..]);
            }
        }
    }

    /// Leaves a byte for the header of a collection whose length is not known yet, and returns its offset.
    fn open<E: de::Error>(&mut self, path: &Path<'_>) -> Result<usize, E> {
        if path.depth >= ANY_VALUE_DEPTH_MAX {
            return Err(E::custom(format!(
                "it is nested more than {ANY_VALUE_DEPTH_MAX} levels deep"
            )));
        }
        self.bytes.push(0);
        Ok(self.bytes.len() - 1)
    }

    #[inline]
    fn close(&mut self, start: usize, header: Header) {
        let end = self.bytes.len();
        self.bytes.header(header);
        let header_bytes = self.bytes.len() - end;
        if header_bytes == 1 {
            self.bytes.swap_remove(start);
        } else {
            self.bytes[start..].rotate_right(header_bytes);
            self.bytes.remove(start + header_bytes);
        }
    }
}

/// Converts one part of the value.
struct Part<'a, 's> {
    output: &'a mut Output<'s>,
    path: &'a Path<'a>,
    /// The type within any options, and its node for the text form.
    id: Id,
    node: &'s Node,
    is_optional: bool,
    is_key: bool,
}

impl<'s> Part<'_, 's> {
    fn again(&mut self) -> Part<'_, 's> {
        Part { output: self.output, ..*self }
    }

    fn parse(self, json: &[u8]) -> serde_json::Result<()> {
        let mut source = serde_json::Deserializer::from_slice(json);
        self.deserialize(&mut source)?;
        source.end()
    }

    /// Notes a mistake, unless the value `fits` or the type may take anything.
    #[inline]
    fn check(&mut self, fits: bool, found: &str) {
        if !fits && !matches!(self.node, Node::Unknown | Node::Struct(_, Fields::Buffered)) {
            let expected = expectation(self.node);
            self.output.note(self.path, &format_args!("expected {expected}, not {found}"));
        }
    }

    fn note_compact_form(&mut self) {
        // A shape knows only the compact form of such a type.
        let has_two_forms = matches!(self.node, Node::Unknown)
            && !matches!(self.output.node(self.id, false), Node::Unknown);
        self.output.has_compact_form |= has_two_forms && !self.output.is_json;
    }

    fn null(mut self) {
        self.check(self.is_optional || matches!(self.node, Node::Unit), "null");
        self.output.bytes.header(Header::Simple(simple::NULL));
    }

    #[inline]
    fn integer(mut self, is_negative: bool, magnitude: u128) {
        match self.node {
            Node::F32 | Node::F64 if is_negative => return self.float(-1.0 - magnitude as f64),
            Node::F32 | Node::F64 => return self.float(magnitude as f64),
            Node::Integer(range) => {
                let is_zero = !is_negative && magnitude == 0;
                let fits = magnitude <= range.max()
                    && (range.is_signed || !is_negative)
                    && (range.has_zero || !is_zero);
                if !fits {
                    self.output.note(self.path, &"the integer is out of range");
                }
            }
            _ => {
                self.note_compact_form();
                self.check(false, "an integer");
            }
        }
        self.output.put_integer(is_negative, magnitude);
    }

    fn signed(self, number: i128) {
        let is_negative = number < 0;
        self.integer(is_negative, if is_negative { !number } else { number }.cast_unsigned());
    }

    fn float(mut self, number: f64) {
        self.check(matches!(self.node, Node::F32 | Node::F64), "a float");
        let rounded =
            if matches!(self.node, Node::F32) { f64::from(number as f32) } else { number };
        // A number that is too large stays as it is, so that the type refuses it.
        self.output.bytes.header(Header::Float(if rounded.is_finite() { rounded } else { number }));
    }

    /// Converts the digits of a number, or returns the part if `text` is not what its type takes.
    fn digits(self, text: &str) -> Result<(), Self> {
        match self.node {
            // Digits beyond the range are no way to write infinity.
            Node::F32 | Node::F64
                if let Ok(number) = text.parse::<f64>()
                    && (number.is_finite() || text.ends_with(char::is_alphabetic)) =>
            {
                self.float(number);
            }
            Node::Integer(_) if let Ok(number) = text.parse() => self.integer(false, number),
            Node::Integer(_) if let Ok(number) = text.parse() => self.signed(number),
            Node::Unknown
                if let Some(least) = self.output.integers_from
                    && let Ok(number) = text.parse::<i128>()
                    && number.unsigned_abs() >= least =>
            {
                self.signed(number);
            }
            _ => return Err(self),
        }
        Ok(())
    }

    /// Converts the JSON of a number by its text, because serde_json would round it to 64 bits.
    fn json_number(self, json: &str) -> serde_json::Result<()> {
        match self.digits(json) {
            Ok(()) => Ok(()),
            Err(part) => {
                serde_json::Deserializer::from_slice(json.as_bytes()).deserialize_any(part)
            }
        }
    }

    #[inline]
    fn text(mut self, text: &str) {
        match self.node {
            Node::Enum(variants) => match find(variants, text) {
                Some(variant) if variant.is_required => {
                    self.output
                        .note(self.path, &format_args!("the variant `{text}` lacks its content"));
                }
                Some(_) => {}
                None => self.output.note(self.path, &unknown("variant", text, variants)),
            },
            node => self.check(matches!(node, Node::Text | Node::Char), "a string"),
        }
        self.output.put_text(text);
    }

    /// JSON also uses strings for numbers, for bytes, and for all keys.
    fn json_string(self, text: &str) -> serde_json::Result<()> {
        let is_object = text.starts_with('{');
        let holds_json = match self.node {
            Node::Bool | Node::Unit | Node::Sequence(_) | Node::Tuple(..) => true,
            Node::Map(..) | Node::Struct(..) | Node::Enum(_) | Node::Tagged(..) => is_object,
            Node::Bytes => text.strip_prefix("{\"").is_some_and(|rest| rest.starts_with(HEX)),
            _ => false,
        };
        if self.is_key && holds_json {
            return Part { is_key: false, ..self }.parse(text.as_bytes());
        } else if matches!(self.node, Node::Bytes) {
            self.output.put_bytes(text.as_bytes());
        } else if let Err(part) = self.digits(text) {
            part.text(text);
        }
        Ok(())
    }

    /// Returns the type of the value after the key at `offset`, and notes a key that the map does not take.
    #[inline]
    fn entry(&mut self, members: &mut Members<'s>, offset: usize) -> Id {
        let (list, what) = match members.node {
            Node::Map(_, value) => return *value,
            Node::Struct(fields, _) => (fields, "field"),
            Node::Enum(variants) => (variants, "variant"),
            _ => return Id::UNKNOWN,
        };
        let name = Items::new(&self.output.bytes[offset..]).take_name().unwrap_or_default();
        let Some(at) = position(list, name, members.expected) else {
            if matches!(members.node, Node::Struct(_, Fields::Closed) | Node::Enum(_)) {
                let mistake = unknown(what, &String::from_utf8_lossy(name), list);
                self.output.note(self.path, &mistake);
            }
            return Id::UNKNOWN;
        };
        members.expected = at + 1;
        members.seen |= 1_u128.unbounded_shl(at as u32);
        list[at].node
    }

    /// Completes the map at `start`, which has `len` entries. The last one has its value at `value`.
    fn close_map(mut self, members: &Members<'_>, start: usize, len: usize, value: usize) {
        match members.node {
            Node::Struct(fields, _) => {
                let mut checked = fields.iter().zip(0..u128::BITS);
                let is_missing = |at: u32| members.seen >> at & 1 == 0;
                if let Some((field, _)) = checked.find(|(it, at)| it.is_required && is_missing(*at))
                {
                    self.output
                        .note(self.path, &format_args!("the field `{}` is missing", field.name()));
                }
            }
            Node::Enum(variants) if len == 1 => {
                let has_no_content =
                    variants[..members.expected].last().is_some_and(|it| !it.is_required);
                // Null, or a class without fields.
                if has_no_content && matches!(self.output.bytes[value..], [0xf6 | 0xa0]) {
                    self.output.bytes.truncate(value);
                    self.output.bytes.remove(start);
                    return;
                }
            }
            Node::Bytes
                if self.output.is_json
                    && len == 1
                    && let Some(bytes) = self.hex(start, value) =>
            {
                self.output.bytes.truncate(start);
                return self.output.put_bytes(&bytes);
            }
            Node::Tagged(tag, _) => {
                self.output
                    .note(self.path, &format_args!("the field `{tag}` is missing or unknown"));
            }
            node => self.check(matches!(node, Node::Map(..) | Node::Unknown), "this map"),
        }
        self.output.close(start, Header::Map(Some(len)));
    }

    /// Returns the bytes for which the map at `start` stands.
    fn hex(&self, start: usize, value: usize) -> Option<Vec<u8>> {
        self.output.text_at(start + 1).filter(|name| *name == HEX)?;
        hex::decode(self.output.text_at(value)?).ok()
    }
}

/// The progress through the fields of a struct, or the variant of an enum.
struct Members<'s> {
    node: &'s Node,
    /// The position after that of the last member.
    expected: usize,
    /// A bit for each of the first members.
    seen: u128,
}

impl<'s> Members<'s> {
    fn of(node: &'s Node) -> Self {
        Self { node, expected: 0, seen: 0 }
    }
}

/// Copies the name of a field or a class, which needs none of the checks of a [`Part`].
struct Name<'a, 's>(&'a mut Output<'s>);

impl<'de> DeserializeSeed<'de> for Name<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        source.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<(), E> {
        self.0.put_text(name);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Part<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(mut self, source: D) -> Result<(), D::Error> {
        if !self.output.is_json {
            return source.deserialize_any(self);
        }
        let result = match self.node {
            Node::Integer(Integer { bytes: 9.., .. }) | Node::F32 | Node::F64 if !self.is_key => {
                <&RawValue>::deserialize(source).and_then(|json| {
                    self.again().json_number(json.get()).map_err(de::Error::custom)
                })
            }
            _ => source.deserialize_any(self.again()),
        };
        if result.is_err() && self.output.failed_at.is_none() {
            self.output.failed_at = Some(self.output.describe(self.path));
        }
        result
    }
}

impl<'de> Visitor<'de> for Part<'_, '_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_none<E>(self) -> Result<(), E> {
        self.null();
        Ok(())
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        self.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, source: D) -> Result<(), D::Error> {
        self.deserialize(source)
    }

    fn visit_bool<E>(mut self, flag: bool) -> Result<(), E> {
        self.check(matches!(self.node, Node::Bool), "a boolean");
        self.output.bytes.header(Header::Simple(if flag { simple::TRUE } else { simple::FALSE }));
        Ok(())
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<(), E> {
        self.visit_u128(number.into())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<(), E> {
        self.visit_i128(number.into())
    }

    fn visit_u128<E>(self, number: u128) -> Result<(), E> {
        self.integer(false, number);
        Ok(())
    }

    fn visit_i128<E>(self, number: i128) -> Result<(), E> {
        self.signed(number);
        Ok(())
    }

    fn visit_f64<E>(self, number: f64) -> Result<(), E> {
        self.float(number);
        Ok(())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        if self.output.is_json && !matches!(self.node, Node::Text) {
            return self.json_string(text).map_err(E::custom);
        }
        self.text(text);
        Ok(())
    }

    fn visit_bytes<E>(mut self, bytes: &[u8]) -> Result<(), E> {
        self.note_compact_form();
        self.check(matches!(self.node, Node::Bytes | Node::Sequence(_) | Node::Tuple(..)), "bytes");
        self.output.put_bytes(bytes);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        self.note_compact_form();
        self.check(
            matches!(self.node, Node::Bytes | Node::Sequence(_) | Node::Tuple(..)),
            "a list",
        );
        let (start, mut len) = (self.output.open(self.path)?, 0);
        loop {
            let id = match self.node {
                Node::Sequence(element) => *element,
                Node::Tuple(elements, _) => elements.get(len).copied().unwrap_or(Id::UNKNOWN),
                _ => Id::UNKNOWN,
            };
            let path = self.path.then(Step::Position(len));
            if items.next_element_seed(self.output.part(id, &path))?.is_none() {
                break;
            }
            len += 1;
        }
        if let Node::Tuple(elements, required) = self.node
            && !(*required..=elements.len()).contains(&len)
        {
            self.output
                .note(self.path, &format_args!("expected {} items, not {len}", elements.len()));
        }
        self.output.close(start, Header::Array(Some(len)));
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        self.note_compact_form();
        let start = self.output.open(self.path)?;
        let key_id = if let Node::Map(key, _) = self.node { *key } else { Id::UNKNOWN };
        let key_path = Path { depth: self.path.depth + 1, ..*self.path };
        let (mut members, mut len, mut value) = (Members::of(self.node), 0, start);
        loop {
            let key = self.output.bytes.len();
            let taken = match self.node {
                Node::Struct(_, Fields::Closed) if self.output.is_json => {
                    entries.next_key_seed(Name(self.output))?
                }
                _ => entries
                    .next_key_seed(Part { is_key: true, ..self.output.part(key_id, &key_path) })?,
            };
            if taken.is_none() {
                break;
            }
            let (id, path) = (self.entry(&mut members, key), self.path.then(Step::Key(key)));
            value = self.output.bytes.len();
            entries.next_value_seed(self.output.part(id, &path))?;
            len += 1;
            // The fields after the tag are those of its variant.
            if let Node::Tagged(tag, variants) = members.node
                && self.output.text_at(key) == Some(tag)
                && let Some(variant) = self.output.text_at(value).and_then(|it| find(variants, it))
            {
                let node = self.output.node(variant.node, true);
                members = Members { seen: u128::MAX, ..Members::of(node) };
            }
        }
        self.close_map(&members, start, len, value);
        Ok(())
    }

    fn visit_enum<A: EnumAccess<'de>>(mut self, object: A) -> Result<(), A::Error> {
        if !matches!(self.node, Node::Enum(_)) {
            let (IgnoredAny, content) = object.variant()?;
            return content.newtype_variant_seed(self);
        }
        let (start, mut members) = (self.output.open(self.path)?, Members::of(self.node));
        let key = self.output.bytes.len();
        let ((), content) = object.variant_seed(Name(self.output))?;
        let (id, path) = (self.entry(&mut members, key), self.path.then(Step::Key(key)));
        let value = self.output.bytes.len();
        content.newtype_variant_seed(self.output.part(id, &path))?;
        self.close_map(&members, start, 1, value);
        Ok(())
    }
}

fn expectation(node: &Node) -> &'static str {
    match node {
        Node::Unit => "null",
        Node::Bool => "a boolean",
        Node::F32 | Node::F64 => "a number",
        Node::Integer(_) => "an integer",
        Node::Char | Node::Text => "a string",
        Node::Bytes => "bytes",
        Node::Sequence(_) | Node::Tuple(..) => "a list",
        Node::Enum(_) => "the name of a variant, or a map from that name to its content",
        _ => "a map",
    }
}

#[cold]
fn unknown(what: &str, name: &str, known: &[Member]) -> String {
    let known = Vec::from_iter(known.iter().map(Member::name)).join("`, `");
    format!("there is no {what} `{}`, only `{known}`", shortened(name))
}

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(REASON_CHARS_MAX)]
}
