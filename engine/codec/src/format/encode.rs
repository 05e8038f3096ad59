//! A serializer that turns a value into CBOR items, for a buffer or a hash.
//!
//! In [`Form::Original`], it writes the same bytes as ciborium, except for [`SOME_TAG`].
//!
//! Inlining turns names and headers into constants. It is not forced in debug builds, where it
//! would only enlarge the stack frames.

use std::cell::Cell;
use std::mem::take;

use bytes::BytesMut;
use ciborium_ll::{Header, simple, tag};
use serde::ser::{self, Serialize, Serializer};

use super::limits::{
    BUFFER_LEVELS, Depth, Level, SHALLOW_DEPTH, STATE_LEVELS_MIN, STEP_WORK, deeper,
};
use super::stack::{descend, has_stack, with_stack};
use super::{Form, Reason, SOME_TAG, TAG_ENUM, TAGGED, UNTAGGED, legacy, pauses};

type Done = Result<(), Reason>;
type Name = &'static str;

/// With its feature `arbitrary_precision`, `serde_json` writes a number as a struct of this name,
/// whose only field has the same name and holds the digits.
const JSON_NUMBER: Name = "$serde_json::private::Number";

/// A receiver of CBOR items.
pub(super) trait Sink {
    /// False if the sink is used on a stack of a fixed size, which [`Sink::reach`] guards.
    const GROWS_STACK: bool = true;

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn header(&mut self, header: Header) {
        // This is several times faster than ciborium, which gets the rare headers.
        let (major, number) = match header {
            Header::Positive(number) => (0, number),
            Header::Negative(number) => (1 << 5, number),
            Header::Bytes(Some(length)) => (2 << 5, length as u64),
            Header::Text(Some(length)) => (3 << 5, length as u64),
            Header::Array(Some(length)) => (4 << 5, length as u64),
            Header::Map(Some(length)) => (5 << 5, length as u64),
            Header::Simple(simple) => (7 << 5, simple.into()),
            _ => return self.bytes(rare_header(header, &mut [0; 9])),
        };
        if number < 24 {
            self.bytes(&[major | number as u8])
        } else {
            self.long_header(major, number)
        }
    }

    /// Writes a header whose number does not fit into its first byte.
    #[inline]
    fn long_header(&mut self, major: u8, number: u64) {
        let [a, b, c, d, e, f, g, h] = number.to_be_bytes();
        match number {
            ..=0xff => self.bytes(&[major | 24, h]),
            0x100..=0xffff => self.bytes(&[major | 25, g, h]),
            0x1_0000..=0xffff_ffff => self.bytes(&[major | 26, e, f, g, h]),
            _ => self.bytes(&[major | 27, a, b, c, d, e, f, g, h]),
        }
    }

    fn bytes(&mut self, bytes: &[u8]);

    /// Returns the current position, if the sink [grows the stack](Self::GROWS_STACK).
    fn mark(&self) -> u64 {
        0
    }

    /// Forgets the items since a [`Sink::mark`].
    fn rewind(&mut self, _mark: u64) {}

    /// Is called on entering a deep level. Fails if the stack has no room for it.
    fn reach(&mut self, _depth: usize) -> Done {
        Ok(())
    }

    /// Returns the hash of the items so far, and starts a new one.
    #[inline]
    fn take_hash(&mut self) -> u64 {
        0
    }

    /// Returns true if the hash depends on the order of the elements of a collection of type `I`.
    #[inline]
    fn orders<I>(&self) -> bool {
        false
    }

    /// Adds a word to the hash.
    #[inline]
    fn mix(&mut self, _word: u64) {}

    /// Is called before each element or field. Fails if the rest is no longer wanted.
    #[inline]
    fn proceed(&mut self) -> Done {
        Ok(())
    }
}

fn rare_header(header: Header, buffer: &mut [u8; 9]) -> &[u8] {
    let mut rest = &mut buffer[..];
    ciborium_ll::Encoder::from(&mut rest).push(header).expect("a header has at most 9 bytes");
    let unused = rest.len();
    &buffer[..buffer.len() - unused]
}

impl Sink for Vec<u8> {
    #[inline]
    fn mark(&self) -> u64 {
        self.len() as u64
    }

    fn rewind(&mut self, mark: u64) {
        self.truncate(mark as usize);
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn proceed(&mut self) -> Done {
        if self.len() > STEP_WORK {
            pauses::count_item();
        }
        Ok(())
    }
}

impl Sink for BytesMut {
    #[inline]
    fn mark(&self) -> u64 {
        self.len() as u64
    }

    fn rewind(&mut self, mark: u64) {
        self.truncate(mark as usize);
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn bytes(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// The parts of a value that decide its format version, and the stack that it needs.
#[derive(Default)]
pub(super) struct Found {
    pub some_tag: bool,
    pub long_key: bool,
    /// A long string, a unit or deep nesting, which [`legacy`] reads only in some types.
    pub maybe_extended: bool,
    /// A type with two forms, or a key that is not a name in what may be a flattened map.
    pub may_need_text: Cell<bool>,
    /// An array whose order matters.
    pub tuple: bool,
    /// An array that may be a set of several elements.
    pub sequence: bool,
    /// A collection of several elements whose order the sink [notices](Sink::orders).
    pub list: bool,
    /// How many times a decoder has to make room for [`deeper`] nesting.
    deepenings: u8,
}

impl Found {
    /// Returns the nesting to reserve stack space for.
    pub fn depth(&self) -> usize {
        (0..self.deepenings).fold(SHALLOW_DEPTH, |depth, _| deeper(depth))
    }
}

/// Writes `value` to `sink`.
#[inline]
pub(super) fn encode(
    value: &impl Serialize,
    sink: &mut impl Sink,
    form: Form,
    depth_max: usize,
) -> Result<Found, Reason> {
    let (mark, mut encoder) = (sink.mark(), Encoder::new(sink, form, depth_max));
    match value.serialize(&mut encoder) {
        Ok(()) => Ok(encoder.found),
        Err(_) if encoder.needs_stack => encode_again(value, sink, mark, form, depth_max),
        Err(reason) => Err(reason),
    }
}

/// Starts again at `mark`, on the stack of a whole state.
#[cold]
#[inline(never)]
fn encode_again(
    value: &impl Serialize,
    sink: &mut impl Sink,
    mark: u64,
    form: Form,
    depth_max: usize,
) -> Result<Found, Reason> {
    sink.rewind(mark);
    let mut encoder = Encoder { needs_stack: true, ..Encoder::new(sink, form, depth_max) };
    with_stack(BUFFER_LEVELS.max(STATE_LEVELS_MIN), || value.serialize(&mut encoder))
        .map(|()| encoder.found)
}

struct Encoder<'s, S> {
    sink: &'s mut S,
    form: Form,
    depth: Depth,
    found: Found,
    next: Next,
    /// Whether a string was written since the start of the last key of a map.
    has_name: bool,
    /// Whether the first attempt had too little stack space for serde's buffer.
    needs_stack: bool,
}

/// The context of the next item.
#[derive(Default)]
struct Next {
    /// How many `Some`s are directly around it.
    somes: u32,
    is_key: bool,
    is_tag: bool,
    is_json_number: bool,
}

impl<'s, S: Sink> Encoder<'s, S> {
    #[inline]
    fn new(sink: &'s mut S, form: Form, depth_max: usize) -> Self {
        let (found, next, has_name, needs_stack) = Default::default();
        Self { sink, form, depth: Depth::new(depth_max), found, next, has_name, needs_stack }
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn put(&mut self, header: Header) -> Done {
        self.next = Next::default();
        self.sink.header(header);
        Ok(())
    }

    #[cold]
    fn tag(&mut self, tag: u64) -> Done {
        self.put(Header::Tag(tag))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn string(&mut self, header: Header, bytes: &[u8]) -> Done {
        if bytes.len() > legacy::STRING_BYTES_MAX {
            self.found.maybe_extended = true;
            self.found.long_key |= self.next.is_key;
        }
        self.has_name = true;
        self.put(header)?;
        self.sink.bytes(bytes);
        Ok(())
    }

    /// Writes a [`JSON_NUMBER`] as a build without that feature does, unless digits would be lost.
    #[cold]
    fn json_number(&mut self, digits: &str) -> Done {
        self.next.is_json_number = false;
        let is_exact = |number: serde_json::Number| number.to_string() == digits;
        if let Some(number) = digits.parse().ok().filter(|it: &u64| is_exact((*it).into())) {
            return self.serialize_u64(number);
        }
        if let Some(number) = digits.parse().ok().filter(|it: &i64| is_exact((*it).into())) {
            return self.serialize_i64(number);
        }
        match digits.parse() {
            Ok(number) if serde_json::Number::from_f64(number).is_some_and(is_exact) => {
                self.serialize_f64(number)
            }
            _ => self.collect_map([(JSON_NUMBER, digits)]),
        }
    }

    fn integer(&mut self, magnitude: u128, small: fn(u64) -> Header, big_tag: u64) -> Done {
        if let Ok(magnitude) = magnitude.try_into() {
            return self.put(small(magnitude));
        }
        self.tag(big_tag)?;
        self.serialize_bytes(&magnitude.to_be_bytes()[magnitude.leading_zeros() as usize / 8..])
    }

    /// Returns whether the new level is deep.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn enter(&mut self, level: Level) -> Result<bool, Reason> {
        self.depth.enter(level)?;
        if self.depth.is_deep() { self.note_depth().map(|()| true) } else { Ok(false) }
    }

    #[cold]
    fn note_depth(&mut self) -> Done {
        self.found.maybe_extended |= self.depth.containers >= legacy::STATE_DEPTH_MAX;
        self.found.deepenings += u8::from(self.depth.levels() > self.found.depth());
        self.sink.reach(self.depth.levels())
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn child(&mut self, value: &(impl Serialize + ?Sized), is_deep: bool) -> Done {
        /// Without this hint, the compiler expects an error before the later fields of a struct,
        /// and does not inline their code.
        #[cold]
        #[inline(never)]
        fn unlikely(reason: Reason) -> Reason {
            reason
        }
        let result = if S::GROWS_STACK && is_deep {
            descend(move || value.serialize(self))
        } else {
            value.serialize(self)
        };
        if let Err(reason) = result { Err(unlikely(reason)) } else { Ok(()) }
    }

    #[inline]
    fn nest(&mut self, level: Level, value: &(impl Serialize + ?Sized)) -> Done {
        let is_deep = self.enter(level)?;
        self.child(value, is_deep)?;
        self.depth.leave(level);
        Ok(())
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn variant(&mut self, name: Name) -> Done {
        self.put(Header::Map(Some(1)))?;
        self.string(Header::Text(Some(name.len())), name.as_bytes())
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn open(
        &mut self,
        variant: Option<Name>,
        header: Option<Header>,
    ) -> Result<Items<'_, 's, S>, Reason> {
        let outer_depth = self.depth.containers;
        if let Some(name) = variant {
            self.enter(Level::Container)?;
            self.variant(name)?;
        }
        let is_deep = self.enter(Level::Container)?;
        if let Some(header) = header {
            self.put(header)?;
        }
        let needs_break = matches!(header, Some(Header::Array(None) | Header::Map(None)));
        let outer_hash = self.sink.take_hash();
        Ok(Items {
            encoder: self,
            outer_depth,
            outer_hash,
            sum: 0,
            needs_break,
            is_deep,
            is_json_number: false,
        })
    }
}

macro_rules! widen {
    ($wide:ident: $($method:ident($narrow:ty)),*) => {$(
        #[inline]
        fn $method(self, number: $narrow) -> Done {
            self.$wide(number.into())
        }
    )*};
}

impl<'a, 's, S: Sink> Serializer for &'a mut Encoder<'s, S> {
    type Ok = ();
    type Error = Reason;
    type SerializeSeq = Items<'a, 's, S>;
    type SerializeTuple = Items<'a, 's, S>;
    type SerializeTupleStruct = Items<'a, 's, S>;
    type SerializeTupleVariant = Items<'a, 's, S>;
    type SerializeMap = Items<'a, 's, S>;
    type SerializeStruct = Items<'a, 's, S>;
    type SerializeStructVariant = Items<'a, 's, S>;

    widen!(serialize_i64: serialize_i8(i8), serialize_i16(i16), serialize_i32(i32));
    widen!(serialize_u64: serialize_u8(u8), serialize_u16(u16), serialize_u32(u32));
    widen!(serialize_f64: serialize_f32(f32));

    #[inline]
    fn serialize_bool(self, value: bool) -> Done {
        self.put(Header::Simple(if value { simple::TRUE } else { simple::FALSE }))
    }

    #[inline]
    fn serialize_u64(self, number: u64) -> Done {
        if self.next.is_tag { self.tag(number) } else { self.put(Header::Positive(number)) }
    }

    #[inline]
    fn serialize_i64(self, number: i64) -> Done {
        self.put(number.try_into().map_or(Header::Negative(!number as u64), Header::Positive))
    }

    fn serialize_u128(self, number: u128) -> Done {
        self.integer(number, Header::Positive, tag::BIGPOS)
    }

    fn serialize_i128(self, number: i128) -> Done {
        match number.try_into() {
            Ok(number) => self.serialize_u128(number),
            Err(_) => self.integer(!number as u128, Header::Negative, tag::BIGNEG),
        }
    }

    fn serialize_f64(self, number: f64) -> Done {
        self.put(Header::Float(number))
    }

    fn serialize_char(self, value: char) -> Done {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    #[inline]
    fn serialize_str(self, text: &str) -> Done {
        if self.next.is_json_number {
            return self.json_number(text);
        }
        self.string(Header::Text(Some(text.len())), text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Done {
        self.string(Header::Bytes(Some(bytes.len())), bytes)
    }

    #[inline]
    fn serialize_none(self) -> Done {
        for _ in 0..take(&mut self.next.somes) {
            self.found.some_tag = true;
            self.tag(SOME_TAG)?;
        }
        self.put(Header::Simple(simple::NULL))
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Done {
        self.next.somes += 1;
        self.nest(Level::Wrapper, value)
    }

    #[inline]
    fn serialize_unit(self) -> Done {
        self.found.maybe_extended = true;
        self.serialize_none()
    }

    fn serialize_unit_struct(self, _: Name) -> Done {
        self.serialize_unit()
    }

    #[inline]
    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Done {
        self.serialize_str(variant)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Done {
        self.nest(Level::Wrapper, value)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Done {
        if (name, variant) != (TAG_ENUM, UNTAGGED) {
            self.variant(variant)?;
        }
        self.nest(Level::Container, value)
    }

    #[inline]
    fn serialize_seq(self, len: Option<usize>) -> Result<Items<'a, 's, S>, Reason> {
        self.found.sequence |= len.is_none_or(|len| len > 1);
        self.open(None, Some(Header::Array(len)))
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, collection: I) -> Done {
        let elements = collection.into_iter();
        let (len_min, len_max) = elements.size_hint();
        let is_ordered = self.sink.orders::<I>() && len_min > 1;
        self.found.list |= is_ordered;
        let mut items = self.serialize_seq(len_max.filter(|len| *len == len_min))?;
        for element in elements {
            items.ordered(&element)?;
            if !is_ordered {
                items.add_to_sum();
            }
        }
        items.close()
    }

    #[inline]
    fn serialize_tuple(self, len: usize) -> Result<Items<'a, 's, S>, Reason> {
        self.found.tuple = true;
        self.open(None, Some(Header::Array(Some(len))))
    }

    fn serialize_tuple_struct(self, _: Name, len: usize) -> Result<Items<'a, 's, S>, Reason> {
        self.serialize_tuple(len)
    }

    fn serialize_tuple_variant(
        self,
        name: Name,
        _: u32,
        variant: Name,
        len: usize,
    ) -> Result<Items<'a, 's, S>, Reason> {
        if (name, variant) == (TAG_ENUM, TAGGED) {
            self.next.is_tag = true;
            return self.open(None, None);
        }
        self.found.tuple = true;
        self.open(Some(variant), Some(Header::Array(Some(len))))
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Result<Items<'a, 's, S>, Reason> {
        self.open(None, Some(Header::Map(len)))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn serialize_struct(self, name: Name, len: usize) -> Result<Items<'a, 's, S>, Reason> {
        if name == JSON_NUMBER && self.form != Form::Original {
            let (outer_depth, outer_hash, sum) = Default::default();
            return Ok(Items {
                encoder: self,
                outer_depth,
                outer_hash,
                sum,
                needs_break: false,
                is_deep: true,
                is_json_number: true,
            });
        }
        self.open(None, Some(Header::Map(Some(len))))
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        len: usize,
    ) -> Result<Items<'a, 's, S>, Reason> {
        self.open(Some(variant), Some(Header::Map(Some(len))))
    }

    fn is_human_readable(&self) -> bool {
        self.found.may_need_text.set(true);
        self.form == Form::Text
    }
}

/// An array or map that is being written.
struct Items<'a, 's, S> {
    encoder: &'a mut Encoder<'s, S>,
    outer_depth: usize,
    outer_hash: u64,
    /// The sum of the hashes of unordered elements.
    sum: u64,
    needs_break: bool,
    is_deep: bool,
    /// Whether this is a [`JSON_NUMBER`], for which no map is open.
    is_json_number: bool,
}

impl<S: Sink> Items<'_, '_, S> {
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn ordered(&mut self, value: &(impl Serialize + ?Sized)) -> Done {
        self.encoder.sink.proceed()?;
        self.encoder.child(value, self.is_deep)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn unordered(&mut self, value: &(impl Serialize + ?Sized)) -> Done {
        self.ordered(value)?;
        self.add_to_sum();
        Ok(())
    }

    /// Makes the position of the last element irrelevant to the hash.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn add_to_sum(&mut self) {
        self.sum = self.sum.wrapping_add(self.encoder.sink.take_hash());
    }

    #[inline]
    fn key(&mut self, key: &(impl Serialize + ?Sized)) -> Done {
        (self.encoder.next.is_key, self.encoder.has_name) = (true, false);
        self.ordered(key)?;
        if self.needs_break && !self.encoder.has_name {
            self.encoder.found.may_need_text.set(true);
        }
        Ok(())
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn field(&mut self, name: Name, value: &(impl Serialize + ?Sized)) -> Done {
        if self.is_json_number {
            self.encoder.next.is_json_number = true;
            return self.ordered(value);
        }
        self.encoder.string(Header::Text(Some(name.len())), name.as_bytes())?;
        self.unordered(value)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn close(self) -> Done {
        if self.is_json_number {
            return Ok(());
        }
        self.encoder.depth.containers = self.outer_depth;
        self.encoder.sink.mix(self.outer_hash);
        self.encoder.sink.mix(self.sum);
        if self.needs_break { self.encoder.put(Header::Break) } else { Ok(()) }
    }
}

macro_rules! items {
    ($trait:ident: $($method:ident($($name:ident)?) => $target:ident),*) => {
        impl<S: Sink> ser::$trait for Items<'_, '_, S> {
            type Ok = ();
            type Error = Reason;

            $(#[cfg_attr(not(debug_assertions), inline(always))]
            fn $method<T: Serialize + ?Sized>(&mut self, $($name: Name,)? value: &T) -> Done {
                self.$target($($name,)? value)
            })*

            #[cfg_attr(not(debug_assertions), inline(always))]
            fn end(self) -> Done {
                self.close()
            }
        }
    };
}

items!(SerializeSeq: serialize_element() => unordered);
items!(SerializeTuple: serialize_element() => ordered);
items!(SerializeTupleStruct: serialize_field() => ordered);
items!(SerializeTupleVariant: serialize_field() => ordered);
items!(SerializeStruct: serialize_field(name) => field);
items!(SerializeStructVariant: serialize_field(name) => field);

impl<S: Sink> ser::SerializeMap for Items<'_, '_, S> {
    type Ok = ();
    type Error = Reason;

    /// Serde writes the name of a flattened variant by itself. It then copies all levels of the
    /// content into a buffer without calling the encoder, so the stack must have room for them now.
    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Done {
        if S::GROWS_STACK
            && self.needs_break
            && !self.encoder.needs_stack
            && !has_stack(BUFFER_LEVELS)
        {
            self.encoder.needs_stack = true;
            return Err(Reason::new("it needs a larger stack"));
        }
        self.key(key)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Done {
        self.unordered(value)
    }

    #[inline]
    fn serialize_entry<K, V>(&mut self, key: &K, value: &V) -> Done
    where
        K: Serialize + ?Sized,
        V: Serialize + ?Sized,
    {
        self.key(key)?;
        self.unordered(value)
    }

    #[cfg_attr(not(debug_assertions), inline(always))]
    fn end(self) -> Done {
        self.close()
    }
}
