//! A CBOR deserializer that notes where a type may have dropped a part of its input.
//!
//! It converts between CBOR and serde types as ciborium does, so stored values keep their meaning.
//!
//! Each method first looks for the item that the encoder writes for its type, and leaves all others
//! to a general function that is not inlined.

use std::borrow::Cow;
use std::mem::{replace, take};

use ciborium_ll::{Header, simple, tag};
use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, Unexpected, Visitor};

use super::ascii::{to_ascii, to_text};
use super::limits::{Depth, Level, STEP_WORK, UNCHECKED_TYPE_BYTES_MAX};
use super::shape::CONTENT;
use super::stack::descend;
use super::{PLAIN, Reason, SOME_TAG, TAG_ENUM, TAGGED, TEXT, UNTAGGED, pauses};

type Result<T> = std::result::Result<T, Reason>;
type Name = &'static str;

// The major types of CBOR, as the first byte of a header has them.
const POSITIVE: u8 = 0;
const NEGATIVE: u8 = 1 << 5;
const STRING: u8 = 3 << 5;
const ARRAY: u8 = 4 << 5;
const MAP: u8 = 5 << 5;
const TAG: u8 = 6 << 5;
const SIMPLE: u8 = 7 << 5;

const TRUNCATED: &str = "it is truncated";
const SURPLUS: &str = "it has more data than the type takes";
pub(super) const OUT_OF_RANGE: &str = "an integer is out of range for its type";

/// How to read the items that have more than one meaning.
#[derive(Clone, Copy)]
pub(super) struct Dialect {
    pub has_some_tags: bool,
    pub is_text: bool,
    /// Whether a null of unknown type is `()` rather than `None`. Serde can decode both from a
    /// buffered `()`, but `None` is tried first, so that untagged enums keep their meaning.
    pub null_is_unit: bool,
}

impl Dialect {
    #[inline]
    pub fn of(version: u8) -> Self {
        Self { has_some_tags: version != PLAIN, is_text: version == TEXT, null_is_unit: false }
    }
}

/// Notes on how a type read its input.
#[derive(Default)]
pub(super) struct Seen {
    /// The type took an item that it may not have kept, for example into serde's buffer.
    pub possible_loss: bool,
    /// The offsets of the values that the type skipped, in ascending order.
    pub skipped: Vec<usize>,
    /// A number that was rounded to `f32`.
    pub rounded: Option<f64>,
    pub untyped_null: bool,
}

pub(super) struct Decoder<'de> {
    pub input: &'de [u8],
    pub dialect: Dialect,
    pub depth: Depth,
    pub seen: Seen,
    rest: &'de [u8],
    /// How many more elements the input can hold. Collections reserve memory for the lengths that
    /// the input claims, so their sum must not exceed its size.
    elements_left: usize,
    is_skipping: bool,
    /// Whether the type asked for the number of the next tag.
    wants_tag: bool,
}

impl<'de> Decoder<'de> {
    #[inline]
    pub fn new(input: &'de [u8], dialect: Dialect, depth_max: usize) -> Self {
        Self {
            input,
            dialect,
            depth: Depth::new(depth_max),
            seen: Seen::default(),
            rest: input,
            elements_left: input.len(),
            is_skipping: false,
            wants_tag: false,
        }
    }

    /// Decodes the whole input.
    #[inline]
    pub fn read<T: Deserialize<'de>>(&mut self) -> Result<T> {
        let value = T::deserialize(&mut *self)?;
        self.finish().map(|()| value)
    }

    /// Checks that the type has read the whole input, and has not ignored an error.
    #[inline]
    pub fn finish(&mut self) -> Result<()> {
        if self.depth.was_exceeded {
            return Err(self.depth.exceeded());
        }
        if self.rest.is_empty() { Ok(()) } else { Err(Reason::new(SURPLUS)) }
    }

    #[inline]
    pub fn offset(&self) -> usize {
        self.input.len() - self.rest.len()
    }

    /// Continues at an offset within the input.
    pub fn seek(&mut self, offset: usize) {
        self.rest = &self.input[offset..];
    }

    #[inline]
    pub fn header(&mut self) -> Result<Header> {
        self.common_header().map_or_else(|| self.any_header(), Ok)
    }

    /// Reads the header of an integer, a boolean, a null, or a string or collection with a length.
    /// This is several times faster than ciborium.
    #[inline(always)]
    fn common_header(&mut self) -> Option<Header> {
        let (&first, rest) = self.rest.split_first()?;
        let (number, rest) = split_number(first & 31, rest)?;
        let length = Some(usize::try_from(number).ok()?);
        let header = match first >> 5 {
            0 => Header::Positive(number),
            1 => Header::Negative(number),
            2 => Header::Bytes(length),
            3 => Header::Text(length),
            4 => Header::Array(length),
            5 => Header::Map(length),
            7 if first & 31 < 24 => Header::Simple(first & 31),
            _ => return None,
        };
        self.rest = rest;
        Some(header)
    }

    /// Reads the next byte if it is `byte`.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn skip(&mut self, byte: u8) -> bool {
        match self.rest {
            [first, rest @ ..] if *first == byte => self.rest = rest,
            _ => return false,
        }
        true
    }

    /// Reads the next header if it has the type `major` and a number that fits `N`.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn number<N: TryFrom<u64>>(&mut self, major: u8) -> Option<N> {
        let (first, rest) = self.rest.split_first()?;
        let (number, rest) = split_number(first ^ major, rest)?;
        let number = number.try_into().ok()?;
        self.rest = rest;
        Some(number)
    }

    /// Reads the next item if it is a short string in ASCII, as most names are.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn short_name(&mut self) -> Option<&'de str> {
        let (first, rest) = self.rest.split_first()?;
        let len = Some(usize::from(*first).wrapping_sub(STRING.into())).filter(|len| *len < 24)?;
        let (text, rest) = rest.split_at_checked(len)?;
        to_ascii(text).inspect(|_| self.rest = rest)
    }

    fn any_header(&mut self) -> Result<Header> {
        let offset = self.offset();
        ciborium_ll::Decoder::from(&mut self.rest).pull().map_err(|error| match error {
            ciborium_ll::Error::Io(_) => Reason::new(TRUNCATED),
            ciborium_ll::Error::Syntax(_) => invalid(offset),
        })
    }

    /// Counts off an element of a collection. `left` is `None` if a break ends the collection.
    #[inline]
    pub fn has_next(&mut self, left: &mut Option<usize>) -> bool {
        if self.rest.len() > STEP_WORK {
            pauses::count_item();
        }
        match (*left, self.rest) {
            (Some(0), _) => return false,
            (Some(count), _) => *left = Some(count - 1),
            (None, [0xff, rest @ ..]) => {
                (*left, self.rest) = (Some(0), rest);
                return false;
            }
            (None, _) => {}
        }
        true
    }

    /// Reads the content of the text or byte string that starts with `header`.
    pub fn string(&mut self, header: Header) -> Result<Cow<'de, [u8]>> {
        if let Header::Text(Some(len)) | Header::Bytes(Some(len)) = header {
            return self.rest.split_off(..len).map(Cow::from).ok_or_else(|| Reason::new(TRUNCATED));
        }
        let mut whole = Vec::new();
        while self.has_next(&mut None) {
            match (header, self.header()?) {
                (Header::Text(_), part @ Header::Text(Some(_)))
                | (Header::Bytes(_), part @ Header::Bytes(Some(_))) => {
                    whole.extend_from_slice(&self.string(part)?);
                }
                _ => return Err(invalid(self.offset())),
            }
        }
        Ok(whole.into())
    }

    fn text(&mut self, header: Header) -> Result<Cow<'de, str>> {
        let offset = self.offset();
        let text = match self.string(header)? {
            Cow::Borrowed(bytes) => str::from_utf8(bytes).ok().map(Cow::from),
            Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::from),
        };
        text.ok_or_else(|| invalid(offset))
    }

    #[inline]
    pub fn peek(&mut self) -> Result<Header> {
        let rest = self.rest;
        let header = self.header();
        self.rest = rest;
        header
    }

    /// Reads a header, after any tags with which other encoders annotate values.
    #[inline]
    fn item(&mut self) -> Result<Header> {
        self.common_header().map_or_else(|| self.tagged_item(), Ok)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn unsigned<N: From<u64> + TryFrom<u128> + TryFrom<i128>>(&mut self) -> Result<N> {
        match self.number::<u64>(POSITIVE) {
            Some(number) => Ok(number.into()),
            None => self.any_integer(),
        }
    }

    #[inline]
    fn signed<N: From<i64> + TryFrom<u128> + TryFrom<i128>>(&mut self) -> Result<N> {
        match self.number(POSITIVE).or_else(|| self.number(NEGATIVE).map(|it: i64| !it)) {
            Some(number) => Ok(number.into()),
            None => self.any_integer(),
        }
    }

    #[cold]
    fn any_integer<N: TryFrom<u128> + TryFrom<i128>>(&mut self) -> Result<N> {
        let header = self.item()?;
        self.integer(header)
    }

    #[cold]
    fn any_bool(&mut self) -> Result<bool> {
        match self.item()? {
            Header::Simple(value @ (simple::FALSE | simple::TRUE)) => Ok(value == simple::TRUE),
            other => Err(mismatch(other, "bool")),
        }
    }

    #[cold]
    fn any_map(&mut self) -> Result<Option<usize>> {
        match self.item()? {
            Header::Map(len) => Ok(len),
            other => Err(mismatch(other, "map")),
        }
    }

    fn next_text(&mut self) -> Result<Cow<'de, str>> {
        match self.number(STRING) {
            Some(len) => {
                let offset = self.offset();
                let bytes = self.rest.split_off(..len).ok_or_else(|| Reason::new(TRUNCATED))?;
                to_text(bytes).map(Cow::from).ok_or_else(|| invalid(offset))
            }
            None => match self.item()? {
                header @ Header::Text(_) => self.text(header),
                other => Err(mismatch(other, "string")),
            },
        }
    }

    #[cold]
    #[inline(never)]
    fn any_identifier<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            header @ (Header::Text(_) | Header::Bytes(_)) => self.visit(header, visitor),
            // The key of a flattened map.
            header if self.dialect.is_text => self.visit(header, visitor),
            other => Err(mismatch(other, "a name")),
        }
    }

    /// Reads a null or the tag of a `Some`, if there is one. Returns whether a value follows.
    #[inline]
    fn option(&mut self) -> Result<bool> {
        match self.rest {
            // An integer, string or collection, whose header is complete.
            [first @ ..TAG, rest @ ..] if split_number(first & 31, rest).is_some() => Ok(true),
            _ => Ok(!self.skip(SIMPLE | simple::NULL) && self.any_option()?),
        }
    }

    fn any_option(&mut self) -> Result<bool> {
        let start = self.rest;
        match self.header()? {
            Header::Simple(simple::NULL | simple::UNDEFINED) => return Ok(false),
            Header::Tag(tag) if self.is_some(tag) => {}
            _ => self.rest = start,
        }
        Ok(true)
    }

    /// Reads the start of a variant if it has a short name, which the type cannot lose.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn known_variant(&mut self, variants: &'static [Name]) -> Option<(&'de str, Content)> {
        let start = self.rest;
        let content = if self.skip(MAP | 1) { Content::Value } else { Content::Absent };
        // Only a unit variant can be `#[serde(other)]`, which accepts any name.
        let is_known = |name: &&str| content == Content::Value || variants.contains(name);
        let Some(name) = self.short_name().filter(is_known) else {
            self.rest = start;
            return None;
        };
        Some((name, content))
    }

    #[cold]
    fn any_variant(&mut self, name: Name, variants: &[Name]) -> Result<(Cow<'de, str>, Content)> {
        if name == TAG_ENUM {
            return Ok(match self.peek()? {
                Header::Tag(tag) if !self.is_some(tag) => (TAGGED.into(), Content::Tagged),
                _ => (UNTAGGED.into(), Content::Value),
            });
        }
        let (header, content) = match self.item()? {
            Header::Map(Some(1)) => (self.item()?, Content::Value),
            header @ Header::Text(_) => (header, Content::Absent),
            other => return Err(mismatch(other, "enum")),
        };
        if !matches!(header, Header::Text(_) | Header::Bytes(_)) {
            return Err(mismatch(header, "a name"));
        }
        let variant = self.text(header)?;
        // `#[serde(other)]` accepts any name for a variant without content.
        self.seen.possible_loss |= content == Content::Absent && !variants.contains(&&*variant);
        Ok((variant, content))
    }

    fn tagged_item(&mut self) -> Result<Header> {
        for _ in self.depth.containers..=self.depth.max {
            match self.header()? {
                Header::Tag(tag) if take(&mut self.wants_tag) => return Ok(Header::Positive(tag)),
                Header::Tag(tag)
                    if !matches!(tag, tag::BIGPOS | tag::BIGNEG) && !self.is_some(tag) => {}
                header => return Ok(header),
            }
        }
        Err(self.depth.exceeded())
    }

    fn is_some(&self, tag: u64) -> bool {
        tag == SOME_TAG && self.dialect.has_some_tags
    }

    pub fn integer<N: TryFrom<u128> + TryFrom<i128>>(&mut self, header: Header) -> Result<N> {
        let magnitude = match header {
            Header::Positive(magnitude) | Header::Negative(magnitude) => Some(magnitude.into()),
            Header::Tag(tag::BIGPOS | tag::BIGNEG) => match self.header()? {
                digits @ Header::Bytes(_) => self
                    .string(digits)?
                    .iter()
                    .try_fold(0u128, |sum, digit| Some(sum.checked_mul(256)? | u128::from(*digit))),
                other => return Err(mismatch(other, "bytes")),
            },
            other => return Err(mismatch(other, "integer")),
        };
        let number = magnitude.and_then(|magnitude| match header {
            Header::Positive(_) | Header::Tag(tag::BIGPOS) => N::try_from(magnitude).ok(),
            _ => N::try_from(!i128::try_from(magnitude).ok()?).ok(),
        });
        number.ok_or_else(|| Reason::new(OUT_OF_RANGE))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn nest<T>(&mut self, level: Level, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.depth.enter(level)?;
        let needs_check = self.depth.is_deep() || size_of::<T>() > UNCHECKED_TYPE_BYTES_MAX;
        let result = if needs_check { descend(|| read(self)) } else { read(self) };
        self.depth.leave(level);
        result
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn items<T>(
        &mut self,
        len: Option<usize>,
        visit: impl FnOnce(&mut Items<'_, 'de>) -> Result<T>,
    ) -> Result<T> {
        let elements_left = self.elements_left.checked_sub(len.unwrap_or(0));
        self.elements_left = elements_left.ok_or_else(|| Reason::new(TRUNCATED))?;
        self.nest(Level::Container, move |decoder| {
            let mut items = Items { decoder, left: len.unwrap_or(0), needs_break: len.is_none() };
            let mut result = visit(&mut items);
            if result.is_ok() && items.has_next() {
                result = Err(Reason::new(SURPLUS));
            }
            result
        })
    }

    #[inline]
    fn variant<V: Visitor<'de>>(
        &mut self,
        name: &str,
        content: Content,
        visitor: V,
    ) -> Result<V::Value> {
        self.nest(Level::Container, move |decoder| {
            visitor.visit_enum(Variant { decoder, name, content })
        })
    }

    /// Passes the item that starts with `header` to `visitor`.
    fn visit<V: Visitor<'de>>(&mut self, header: Header, visitor: V) -> Result<V::Value> {
        match header {
            Header::Positive(number) => visitor.visit_u64(number),
            Header::Negative(magnitude) => match i64::try_from(magnitude) {
                Ok(magnitude) => visitor.visit_i64(!magnitude),
                Err(_) => visitor.visit_i128(!i128::from(magnitude)),
            },
            Header::Tag(tag::BIGPOS) => visitor.visit_u128(self.integer(header)?),
            Header::Tag(tag::BIGNEG) => visitor.visit_i128(self.integer(header)?),
            Header::Float(number) => visitor.visit_f64(number),
            Header::Simple(simple::FALSE) => visitor.visit_bool(false),
            Header::Simple(simple::TRUE) => visitor.visit_bool(true),
            Header::Simple(simple::NULL | simple::UNDEFINED) => {
                self.seen.untyped_null = true;
                if self.dialect.null_is_unit { visitor.visit_unit() } else { visitor.visit_none() }
            }
            Header::Text(_) => visitor.visit_str(&self.text(header)?),
            Header::Bytes(_) => visitor.visit_bytes(&self.string(header)?),
            Header::Array(len) => self.items(len, |items| visitor.visit_seq(items)),
            Header::Map(len) => self.items(len, |items| visitor.visit_map(items)),
            Header::Simple(_) | Header::Tag(_) | Header::Break => Err(mismatch(header, "a value")),
        }
    }
}

/// Splits off the header at the start of `bytes`.
#[inline]
pub(super) fn split_header(bytes: &[u8]) -> Option<(Header, &[u8])> {
    let mut decoder = Decoder::new(bytes, Dialect::of(PLAIN), 0);
    match decoder.common_header() {
        Some(header) => Some((header, decoder.rest)),
        None => split_rare_header(bytes),
    }
}

fn split_rare_header(mut bytes: &[u8]) -> Option<(Header, &[u8])> {
    let header = ciborium_ll::Decoder::from(&mut bytes).pull().ok()?;
    Some((header, bytes))
}

/// Splits off the number of a header whose first byte has `size` in its low bits.
#[cfg_attr(not(debug_assertions), inline(always))]
fn split_number(size: u8, rest: &[u8]) -> Option<(u64, &[u8])> {
    if size < 24 {
        return Some((size.into(), rest));
    }
    match size {
        24 => rest.split_first().map(|(it, rest)| ((*it).into(), rest)),
        25 => rest.split_first_chunk().map(|(it, rest)| (u16::from_be_bytes(*it).into(), rest)),
        26 => rest.split_first_chunk().map(|(it, rest)| (u32::from_be_bytes(*it).into(), rest)),
        27 => rest.split_first_chunk().map(|(it, rest)| (u64::from_be_bytes(*it), rest)),
        _ => None,
    }
}

fn invalid(offset: usize) -> Reason {
    Reason::new(format_args!("its CBOR is invalid at byte {offset}"))
}

pub(super) fn mismatch(found: Header, expected: &str) -> Reason {
    let found = match found {
        Header::Positive(_) | Header::Negative(_) => "integer",
        Header::Float(_) => "float",
        Header::Simple(simple::FALSE | simple::TRUE) => "boolean",
        Header::Simple(simple::NULL | simple::UNDEFINED) => "null",
        Header::Simple(_) => "simple value",
        Header::Tag(_) => "tag",
        Header::Break => "break",
        Header::Bytes(_) => "bytes",
        Header::Text(_) => "string",
        Header::Array(_) => "array",
        Header::Map(_) => "map",
    };
    de::Error::invalid_type(Unexpected::Other(found), &expected)
}

macro_rules! integers {
    ($read:ident, $visit:ident: $($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.$read()?)
        }
    )*};
}

macro_rules! forward {
    ($method:ident($($unused:ty),*) => $target:ident) => {
        #[inline]
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value> {
            self.$target(visitor)
        }
    };
}

macro_rules! accept {
    ($method:ident, $expected:literal, $headers:pat) => {
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            match self.item()? {
                header @ $headers => self.visit(header, visitor),
                other => Err(mismatch(other, $expected)),
            }
        }
    };
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Reason;

    integers!(signed, visit_i64: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    integers!(unsigned, visit_u64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    integers!(signed, visit_i128: deserialize_i128);
    integers!(unsigned, visit_u128: deserialize_u128);
    accept!(deserialize_f64, "float", Header::Float(_));
    accept!(deserialize_bytes, "bytes", Header::Bytes(_) | Header::Array(_));
    forward!(deserialize_unit_struct(Name) => deserialize_unit);
    forward!(deserialize_tuple(usize) => deserialize_seq);
    forward!(deserialize_tuple_struct(Name, usize) => deserialize_seq);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.seen.possible_loss = true;
        let start = self.rest;
        let header = self.header()?;
        let Header::Tag(tag) = header else { return self.visit(header, visitor) };
        match (tag, self.peek()?) {
            (tag::BIGPOS | tag::BIGNEG, Header::Bytes(Some(..=16))) => self.visit(header, visitor),
            _ if self.is_some(tag) => self.nest(Level::Wrapper, |it| visitor.visit_some(it)),
            _ => {
                self.rest = start;
                self.variant(TAGGED, Content::Tagged, visitor)
            }
        }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.short_name() {
            Some(name) => visitor.visit_str(name),
            None => self.any_identifier(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let was_skipping = replace(&mut self.is_skipping, true);
        if !was_skipping {
            self.seen.skipped.push(self.offset());
        }
        let result = self.deserialize_any(visitor);
        self.is_skipping = was_skipping;
        result
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let header = self.item()?;
        let Header::Float(number) = header else { return Err(mismatch(header, "float")) };
        if f64::from(number as f32) != number && !number.is_nan() {
            self.seen.rounded = Some(number);
        }
        visitor.visit_f64(number)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            header @ Header::Text(_) => visitor
                .visit_char(self.text(header)?.parse().map_err(|_| mismatch(header, "char"))?),
            other => Err(mismatch(other, "char")),
        }
    }

    #[inline]
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_string(self.next_text()?.into_owned())
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_str(&self.next_text()?)
    }

    #[inline]
    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.skip(SIMPLE | simple::FALSE) {
            return visitor.visit_bool(false);
        }
        visitor.visit_bool(self.skip(SIMPLE | simple::TRUE) || self.any_bool()?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            header @ Header::Bytes(_) => visitor.visit_byte_buf(self.string(header)?.into()),
            Header::Array(len) => self.items(len, |items| visitor.visit_seq(items)),
            other => Err(mismatch(other, "bytes")),
        }
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if !self.option()? {
            return visitor.visit_none();
        }
        self.nest(Level::Wrapper, |decoder| visitor.visit_some(decoder))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            Header::Simple(simple::NULL | simple::UNDEFINED) => visitor.visit_unit(),
            other => Err(mismatch(other, "unit")),
        }
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: Name, visitor: V) -> Result<V::Value> {
        self.nest(Level::Wrapper, |decoder| visitor.visit_newtype_struct(decoder))
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = match self.number(ARRAY) {
            Some(len) => Some(len),
            None => match self.item()? {
                Header::Array(len) => len,
                header @ Header::Bytes(_) => {
                    let bytes = self.string(header)?;
                    return SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor);
                }
                other => return Err(mismatch(other, "array")),
            },
        };
        self.items(len, |items| visitor.visit_seq(items))
    }

    #[inline]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = match self.number(MAP) {
            Some(len) => Some(len),
            None => self.any_map()?,
        };
        self.items(len, |items| visitor.visit_map(items))
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: Name,
        _: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_map(visitor)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        if name != TAG_ENUM
            && let Some((variant, content)) = self.known_variant(variants)
        {
            return self.variant(variant, content, visitor);
        }
        let (variant, content) = self.any_variant(name, variants)?;
        self.variant(&variant, content, visitor)
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        self.dialect.is_text
    }
}

/// An array or map that is being read.
struct Items<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: usize,
    /// Whether the length is unknown, and the end has not been read yet.
    needs_break: bool,
}

impl Items<'_, '_> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn has_next(&mut self) -> bool {
        if self.left > 0 {
            self.left -= 1;
            return true;
        }
        self.needs_break = self.needs_break && self.decoder.has_next(&mut None);
        self.needs_break
    }
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Reason;

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if !self.has_next() {
            return Ok(None);
        }
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        (!self.needs_break).then_some(self.left)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Reason;

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        (!self.needs_break).then_some(self.left)
    }
}

/// The data after the name of a variant.
#[derive(Clone, Copy, PartialEq)]
enum Content {
    Absent,
    Value,
    /// A tag and its value, which ciborium's types read as a pair.
    Tagged,
}

struct Variant<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    name: &'a str,
    content: Content,
}

impl<'a, 'de> Variant<'a, 'de> {
    #[inline]
    fn value(self) -> Result<&'a mut Decoder<'de>> {
        match self.content {
            Content::Absent => {
                Err(Reason::new(format_args!("variant `{}` lacks its content", self.name)))
            }
            Content::Value => Ok(self.decoder),
            Content::Tagged => self.decoder.header().map(|_| self.decoder),
        }
    }
}

impl<'de> de::EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Reason;
    type Variant = Self;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(StrDeserializer::<Reason>::new(self.name))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Reason;

    #[inline]
    fn unit_variant(self) -> Result<()> {
        if self.content == Content::Absent {
            return Ok(());
        }
        Err(Reason::new(format_args!("variant `{}` has more data than the type takes", self.name)))
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.value()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        if self.content == Content::Tagged {
            self.decoder.wants_tag = true;
            return visitor.visit_seq(Items { decoder: self.decoder, left: 2, needs_break: false });
        }
        self.struct_variant(&[], visitor)
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        let decoder = self.value()?;
        if let Some(len) = decoder.number(MAP) {
            return decoder.items(Some(len), |items| visitor.visit_map(items));
        }
        match decoder.header()? {
            // The aliases say where the elements belong, whatever the order of the fields.
            header @ Header::Array(_) if fields.contains(&CONTENT) => Err(mismatch(header, "map")),
            header => decoder.visit(header, visitor),
        }
    }
}
