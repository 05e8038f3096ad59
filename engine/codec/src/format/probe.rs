//! A deserializer that gives a type a made-up value, and reports how the type reacts.

use std::any::type_name;
use std::cell::Cell;
use std::fmt::Display;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::discriminant;
use std::rc::Rc;

use serde::Serialize;
use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, Expected, Unexpected, Visitor,
};

use super::Form;
use super::encode::encode;
use super::limits::{STATE_DEPTH_MAX, TRACE_DEPTH_MAX, TRACE_WORK_MAX};
use super::shape::Integer;
use super::stack::descend;

pub(super) type Name = &'static str;
pub(super) type Result<T = ()> = std::result::Result<T, Refusal>;

/// Decodes a type, and returns the encoding of the result if it can.
pub(super) type Subject = fn(Input<'_>) -> Option<Vec<u8>>;

pub(super) fn round_trip<T: Serialize + DeserializeOwned>(input: Input<'_>) -> Option<Vec<u8>> {
    let (value, mut bytes) = (input.pass(T::deserialize).ok()?, Vec::new());
    encode(&value, &mut bytes, Form::Compact, STATE_DEPTH_MAX).ok().map(|_| bytes)
}

pub(super) fn read_only<T: DeserializeOwned>(input: Input<'_>) -> Option<Vec<u8>> {
    input.pass(T::deserialize).ok().and(None)
}

/// A made-up value.
#[derive(Clone)]
pub(super) enum Value {
    /// Ends the probe with the type's [`Question`].
    Hole,
    /// Ends the probe with the type's verdict on this value.
    Watched(Rc<Value>),
    Null,
    Bool,
    Integer(u64),
    Float,
    Text(Rc<str>),
    /// A byte string of this length.
    Bytes(usize),
    Parts(Container, Rc<[Value]>),
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Container {
    Some,
    Array,
    /// Keys and values in turn.
    Map,
    /// Like `Map`, but a value is read before its key if possible, so that the key may be wrong.
    MapValue,
    /// Names and values in turn.
    Struct,
    /// A name and the content.
    Variant,
}

impl Container {
    pub fn of(self, parts: &[Value]) -> Value {
        Value::Parts(self, parts.into())
    }
}

/// The kind of value that a type asks for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Wanted {
    Any,
    Identifier,
    /// The content of a unit variant.
    Nothing,
    Unit,
    Bool,
    F32,
    F64,
    Char,
    Text,
    Bytes,
    Integer(Integer),
    Option,
    Sequence,
    Map,
    Tuple(usize),
    Struct(Name, &'static [Name]),
    Enum(Name, &'static [Name]),
}

/// Identifies a type within a trace, together with what it wants. `TypeId` would need `'static`.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Identity([Name; 3], usize);

fn identity<'de, V: Visitor<'de>>(name: Name) -> Option<Identity> {
    Some(Identity([name, type_name::<V>(), type_name::<V::Value>()], size_of::<V::Value>()))
}

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Question {
    pub wanted: Wanted,
    pub identity: Option<Identity>,
    pub has_two_forms: bool,
}

/// Why a type refuses a value.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("Coracle made up this value to learn the names that the type reads")]
pub(super) enum Refusal {
    Missing(Name),
    Duplicate(Name),
    Variant(&'static [Name]),
    Length,
    Type,
    Other,
    /// The type panicked or did not get to the value.
    NoVerdict,
}

impl de::Error for Refusal {
    fn custom<T: Display>(_: T) -> Self {
        Self::Other
    }

    fn invalid_type(_: Unexpected<'_>, _: &dyn Expected) -> Self {
        Self::Type
    }

    fn invalid_length(_: usize, _: &dyn Expected) -> Self {
        Self::Length
    }

    fn unknown_variant(_: &str, expected: &'static [Name]) -> Self {
        Self::Variant(expected)
    }

    fn missing_field(name: Name) -> Self {
        Self::Missing(name)
    }

    fn duplicate_field(name: Name) -> Self {
        Self::Duplicate(name)
    }
}

/// The findings of one probe.
#[derive(Default)]
pub(super) struct Report {
    pub question: Cell<Option<Question>>,
    pub verdict: Cell<Option<Result>>,
    /// Is the same for all aliases of the last field or variant, if its type was derived.
    pub member: Cell<Option<u64>>,
    pub work: Cell<usize>,
    has_two_forms: Cell<bool>,
    newtype: Cell<Option<Identity>>,
}

#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    value: &'a Value,
    report: &'a Report,
    newtypes: usize,
}

impl<'a> Input<'a> {
    pub fn new(value: &'a Value, report: &'a Report) -> Self {
        Self { value, report, newtypes: 0 }
    }

    /// Passes the value to its type.
    fn pass<T>(self, read: impl FnOnce(Self) -> Result<T>) -> Result<T> {
        let (mut read, mut result) = (Some(read), None);
        self.watch(&mut |input| {
            result = Some(read.take().expect("a value is read once")(input)?);
            Ok(())
        })?;
        Ok(result.expect("the value was read"))
    }

    fn watch(self, read: &mut dyn FnMut(Self) -> Result) -> Result {
        self.report.work.update(|work| work + 1);
        match self.value {
            _ if self.report.work.get() > TRACE_WORK_MAX => {}
            Value::Watched(value) => self.report.verdict.set(Some(read(Self { value, ..self }))),
            _ => return descend(|| read(self)),
        }
        Err(Refusal::NoVerdict)
    }

    fn name<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        let name = self.pass(|it| seed.deserialize(it))?;
        // Serde lists aliases like any other names, but derives one enum with a variant per member.
        let is_derived = type_name::<S::Value>().ends_with("::__Field");
        let member = BuildHasherDefault::<DefaultHasher>::new().hash_one(discriminant(&name));
        self.report.member.set(is_derived.then_some(member));
        Ok(name)
    }

    fn ask(self, wanted: Wanted, identity: Option<Identity>) -> Result {
        let (Value::Hole, report) = (self.value, self.report) else { return Ok(()) };
        let (identity, has_two_forms) =
            (identity.or(report.newtype.get()), report.has_two_forms.get());
        report.question.set(Some(Question { wanted, identity, has_two_forms }));
        Err(Refusal::NoVerdict)
    }

    fn parts(self, wanted: Wanted, identity: Option<Identity>) -> Result<Parts<'a>> {
        self.ask(wanted, identity)?;
        let (container, rest) = match (self.value, wanted) {
            (Value::Parts(container, parts), _) => (*container, &**parts),
            (Value::Text(_), Wanted::Enum(..)) => {
                (Container::Variant, std::slice::from_ref(self.value))
            }
            _ => return Err(Refusal::Type),
        };
        Ok(Parts { container, rest, report: self.report })
    }

    fn scalar<'de, V: Visitor<'de>>(self, wanted: Wanted, visitor: V) -> Result<V::Value> {
        self.ask(wanted, None)?;
        match self.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool => visitor.visit_bool(false),
            Value::Integer(number) => visitor.visit_u64(*number),
            Value::Float => visitor.visit_f64(1.0),
            Value::Text(text) => visitor.visit_str(text),
            Value::Bytes(len) => visitor.visit_byte_buf(vec![1; *len]),
            _ => Err(Refusal::Type),
        }
    }
}

macro_rules! scalars {
    ($($method:ident => $wanted:expr,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            self.scalar($wanted, visitor)
        }
    )*};
}

fn integer(bytes: usize, is_signed: bool) -> Wanted {
    Wanted::Integer(Integer { bytes, is_signed, has_zero: true })
}

impl<'de> Deserializer<'de> for Input<'_> {
    type Error = Refusal;

    scalars! {
        deserialize_unit => Wanted::Unit,
        deserialize_bool => Wanted::Bool,
        deserialize_u8 => integer(1, false),
        deserialize_u16 => integer(2, false),
        deserialize_u32 => integer(4, false),
        deserialize_u64 => integer(8, false),
        deserialize_u128 => integer(16, false),
        deserialize_i8 => integer(1, true),
        deserialize_i16 => integer(2, true),
        deserialize_i32 => integer(4, true),
        deserialize_i64 => integer(8, true),
        deserialize_i128 => integer(16, true),
        deserialize_f32 => Wanted::F32,
        deserialize_f64 => Wanted::F64,
        deserialize_char => Wanted::Char,
        deserialize_str => Wanted::Text,
        deserialize_string => Wanted::Text,
        deserialize_bytes => Wanted::Bytes,
        deserialize_byte_buf => Wanted::Bytes,
        deserialize_identifier => Wanted::Identifier,
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.parts(Wanted::Any, None) {
            Ok(parts) if parts.container == Container::Array => visitor.visit_seq(parts),
            Ok(parts) => visitor.visit_map(parts),
            Err(_) => self.scalar(Wanted::Any, visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.ask(Wanted::Any, None)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: Name, visitor: V) -> Result<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.value {
            Value::Null => visitor.visit_none(),
            _ => self.parts(Wanted::Option, None)?.take().pass(|it| visitor.visit_some(it)),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: Name,
        visitor: V,
    ) -> Result<V::Value> {
        if self.newtypes == TRACE_DEPTH_MAX {
            return Err(Refusal::NoVerdict);
        } else if let (Value::Hole, 0) = (self.value, self.newtypes) {
            self.report.newtype.set(identity::<V>(name));
        }
        visitor.visit_newtype_struct(Self { newtypes: self.newtypes + 1, ..self })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.parts(Wanted::Sequence, None)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        let is_array = type_name::<V::Value>().starts_with('[');
        visitor.visit_seq(self.parts(Wanted::Tuple(len), identity::<V>("").filter(|_| is_array))?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: Name,
        len: usize,
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_seq(self.parts(Wanted::Tuple(len), identity::<V>(name))?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        // A struct with a flattened field asks for a map, and may be recursive. So does such a
        // variant, but its visitor has the same name as those of the other variants.
        let is_struct = type_name::<V>().contains("::__Visitor")
            && !type_name::<V>().contains("::visit_enum::");
        visitor.visit_map(self.parts(Wanted::Map, identity::<V>("").filter(|_| is_struct))?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_map(self.parts(Wanted::Struct(name, fields), identity::<V>(name))?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(self.parts(Wanted::Enum(name, variants), identity::<V>(name))?)
    }

    fn is_human_readable(&self) -> bool {
        self.report.has_two_forms.update(|it| it || matches!(self.value, Value::Hole));
        false
    }
}

/// The unread parts of a container.
struct Parts<'a> {
    container: Container,
    rest: &'a [Value],
    report: &'a Report,
}

impl<'a> Parts<'a> {
    fn take(&mut self) -> Input<'a> {
        Input::new(self.rest.split_off_first().unwrap_or(&Value::Null), self.report)
    }

    fn read<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        self.take().pass(|it| seed.deserialize(it))
    }
}

impl<'de> de::SeqAccess<'de> for Parts<'_> {
    type Error = Refusal;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        Ok(if self.rest.is_empty() { None } else { Some(self.read(seed)?) })
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_> {
    type Error = Refusal;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        Ok(if self.rest.is_empty() { None } else { Some(self.take().name(seed)?) })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        self.read(seed)
    }

    fn next_entry_seed<K, V>(&mut self, key: K, value: V) -> Result<Option<(K::Value, V::Value)>>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        if self.rest.is_empty() {
            return Ok(None);
        } else if self.container != Container::MapValue {
            return Ok(Some((self.read(key)?, self.read(value)?)));
        }
        let mut keys = Parts { ..*self };
        self.take();
        let value = self.read(value)?;
        Ok(Some((keys.read(key)?, value)))
    }
}

impl<'de, 'a> de::EnumAccess<'de> for Parts<'a> {
    type Error = Refusal;
    type Variant = Input<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(mut self, seed: S) -> Result<(S::Value, Input<'a>)> {
        Ok((self.take().name(seed)?, self.take()))
    }
}

impl<'de> de::VariantAccess<'de> for Input<'_> {
    type Error = Refusal;

    fn unit_variant(self) -> Result {
        self.pass(|it| it.ask(Wanted::Nothing, None))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        self.pass(|it| seed.deserialize(it))
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.pass(|it| visitor.visit_seq(it.parts(Wanted::Tuple(len), None)?))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        self.pass(|it| visitor.visit_map(it.parts(Wanted::Struct("", fields), None)?))
    }
}
