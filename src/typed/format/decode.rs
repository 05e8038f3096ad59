//! A CBOR deserializer that notes where a type may have dropped a part of its input.
//!
//! It converts between CBOR and serde types as ciborium does, so stored values keep their meaning.

use std::borrow::Cow;
use std::mem::take;

use ciborium_ll::{Header, simple, tag};
use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, Unexpected, Visitor};

use super::limits::{Depth, Level, descend};
use super::{PLAIN, Reason, SOME_TAG, TAG_ENUM, TAGGED, TEXT, UNTAGGED};

type Result<T> = std::result::Result<T, Reason>;
type Name = &'static str;

const TRUNCATED: &str = "it is truncated";
const SURPLUS: &str = "it has more data than the type takes";
const OUT_OF_RANGE: &str = "an integer is out of range for its type";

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
        if self.depth.was_exceeded {
            return Err(self.depth.exceeded());
        }
        if self.rest.is_empty() { Ok(value) } else { Err(Reason::new(SURPLUS)) }
    }

    pub fn offset(&self) -> usize {
        self.input.len() - self.rest.len()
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
        let (number, rest) = match first & 31 {
            small @ ..24 => (small.into(), rest),
            24 => rest.split_first().map(|(it, rest)| ((*it).into(), rest))?,
            25 => {
                rest.split_first_chunk().map(|(it, rest)| (u16::from_be_bytes(*it).into(), rest))?
            }
            26 => {
                rest.split_first_chunk().map(|(it, rest)| (u32::from_be_bytes(*it).into(), rest))?
            }
            27 => rest.split_first_chunk().map(|(it, rest)| (u64::from_be_bytes(*it), rest))?,
            _ => return None,
        };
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

    fn peek(&mut self) -> Result<Header> {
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

    #[inline(always)]
    fn next_integer<N: TryFrom<u128> + TryFrom<i128>>(&mut self) -> Result<N> {
        let header = match self.common_header() {
            Some(Header::Positive(number)) => {
                return N::try_from(u128::from(number)).map_err(|_| Reason::new(OUT_OF_RANGE));
            }
            Some(header) => header,
            None => self.tagged_item()?,
        };
        self.integer(header)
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

    fn integer<N: TryFrom<u128> + TryFrom<i128>>(&mut self, header: Header) -> Result<N> {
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

    fn nest<T>(&mut self, level: Level, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.depth.enter(level)?;
        let result = descend(|| read(self));
        self.depth.leave(level);
        result
    }

    fn items<T>(
        &mut self,
        len: Option<usize>,
        visit: impl FnOnce(&mut Items<'_, 'de>) -> Result<T>,
    ) -> Result<T> {
        let elements_left = self.elements_left.checked_sub(len.unwrap_or(0));
        self.elements_left = elements_left.ok_or_else(|| Reason::new(TRUNCATED))?;
        self.nest(Level::Container, |decoder| {
            let mut items = Items { decoder, left: len };
            let value = visit(&mut items)?;
            if items.decoder.has_next(&mut items.left) {
                Err(Reason::new(SURPLUS))
            } else {
                Ok(value)
            }
        })
    }

    fn variant<V: Visitor<'de>>(
        &mut self,
        name: &str,
        content: Content,
        visitor: V,
    ) -> Result<V::Value> {
        self.nest(Level::Container, |decoder| {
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

fn invalid(offset: usize) -> Reason {
    Reason::new(format_args!("its CBOR is invalid at byte {offset}"))
}

fn mismatch(found: Header, expected: &str) -> Reason {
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
    ($visit:ident: $($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.next_integer()?)
        }
    )*};
}

macro_rules! forward {
    ($method:ident($($unused:ty),*) => $target:ident) => {
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value> {
            self.$target(visitor)
        }
    };
}

macro_rules! accept {
    ($method:ident, $expected:literal, $headers:pat) => {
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

    integers!(visit_i64: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    integers!(visit_u64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    integers!(visit_i128: deserialize_i128);
    integers!(visit_u128: deserialize_u128);
    accept!(deserialize_bool, "bool", Header::Simple(simple::FALSE | simple::TRUE));
    accept!(deserialize_f64, "float", Header::Float(_));
    accept!(deserialize_str, "string", Header::Text(_));
    accept!(deserialize_bytes, "bytes", Header::Bytes(_) | Header::Array(_));
    forward!(deserialize_unit_struct(Name) => deserialize_unit);
    forward!(deserialize_tuple(usize) => deserialize_seq);
    forward!(deserialize_tuple_struct(Name, usize) => deserialize_seq);
    forward!(deserialize_struct(Name, &'static [Name]) => deserialize_map);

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

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            header @ (Header::Text(_) | Header::Bytes(_)) => self.visit(header, visitor),
            // The key of a flattened map.
            header if self.dialect.is_text => self.visit(header, visitor),
            other => Err(mismatch(other, "a name")),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let was_skipping = std::mem::replace(&mut self.is_skipping, true);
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

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            header @ Header::Text(_) => visitor.visit_string(self.text(header)?.into()),
            other => Err(mismatch(other, "string")),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            header @ Header::Bytes(_) => visitor.visit_byte_buf(self.string(header)?.into()),
            Header::Array(len) => self.items(len, |items| visitor.visit_seq(items)),
            other => Err(mismatch(other, "bytes")),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let start = self.rest;
        match self.header()? {
            Header::Simple(simple::NULL | simple::UNDEFINED) => return visitor.visit_none(),
            Header::Tag(tag) if self.is_some(tag) => {}
            _ => self.rest = start,
        }
        self.nest(Level::Wrapper, |decoder| visitor.visit_some(decoder))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            Header::Simple(simple::NULL | simple::UNDEFINED) => visitor.visit_unit(),
            other => Err(mismatch(other, "unit")),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: Name, visitor: V) -> Result<V::Value> {
        self.nest(Level::Wrapper, |decoder| visitor.visit_newtype_struct(decoder))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            Header::Array(len) => self.items(len, |items| visitor.visit_seq(items)),
            header @ Header::Bytes(_) => {
                SeqDeserializer::new(self.string(header)?.iter().copied()).deserialize_any(visitor)
            }
            other => Err(mismatch(other, "array")),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.item()? {
            Header::Map(len) => self.items(len, |items| visitor.visit_map(items)),
            other => Err(mismatch(other, "map")),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        if name == TAG_ENUM {
            return match self.peek()? {
                Header::Tag(tag) if !self.is_some(tag) => {
                    self.variant(TAGGED, Content::Tagged, visitor)
                }
                _ => self.variant(UNTAGGED, Content::Value, visitor),
            };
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
        self.variant(&variant, content, visitor)
    }

    fn is_human_readable(&self) -> bool {
        self.dialect.is_text
    }
}

/// An array or map that is being read.
struct Items<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: Option<usize>,
}

impl<'de> de::SeqAccess<'de> for Items<'_, 'de> {
    type Error = Reason;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if !self.decoder.has_next(&mut self.left) {
            return Ok(None);
        }
        seed.deserialize(&mut *self.decoder).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        self.left
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, 'de> {
    type Error = Reason;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(&mut *self.decoder)
    }

    fn size_hint(&self) -> Option<usize> {
        self.left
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

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(StrDeserializer::<Reason>::new(self.name))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Reason;

    fn unit_variant(self) -> Result<()> {
        if self.content == Content::Absent {
            return Ok(());
        }
        Err(Reason::new(format_args!("variant `{}` has more data than the type takes", self.name)))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.value()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        if self.content == Content::Tagged {
            self.decoder.wants_tag = true;
            return visitor.visit_seq(Items { decoder: self.decoder, left: Some(2) });
        }
        self.struct_variant(&[], visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [Name], visitor: V) -> Result<V::Value> {
        let decoder = self.value()?;
        let header = decoder.header()?;
        decoder.visit(header, visitor)
    }
}
