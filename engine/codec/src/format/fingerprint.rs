//! The hash by which a shard tells whether a request id is used again for the same command.
//!
//! It is stored, so it must not change. Another process may repeat the command, so the hash ignores the
//! order within maps and sets, and the fields of a struct that are empty or zero. Unlike a digest, it
//! respects the order of a list. A release that renames a field or adds another default changes the hash,
//! so a shard that finds two different ones hashes both commands again, with its own types.

use std::any::type_name;

use serde::ser::{self, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Reason;

/// Returns the fingerprint of a value that can be encoded.
pub fn fingerprint(value: &impl Serialize) -> u64 {
    value.serialize(Fingerprint).unwrap_or(EMPTY)
}

/// The hash of zero, `false`, `None`, and all that has no content.
const EMPTY: u64 = 0;

type Hashed = Result<u64, Reason>;

fn of_bytes(kind: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, kind)
}

fn join(first: u64, second: u64) -> u64 {
    of_bytes(first, &second.to_le_bytes())
}

fn of_name(name: &str) -> u64 {
    of_bytes(0, name.as_bytes())
}

struct Fingerprint;

/// The hash of a collection so far.
#[derive(Default)]
struct Parts {
    variant: Option<&'static str>,
    is_set: bool,
    hash: u64,
    key: u64,
}

impl Parts {
    fn item(&mut self, item: &(impl Serialize + ?Sized)) -> Result<(), Reason> {
        let item = item.serialize(Fingerprint)?;
        self.hash = match self.is_set {
            true => self.hash.wrapping_add(join(0, item)),
            false => join(self.hash, item),
        };
        Ok(())
    }

    fn field(&mut self, name: &str, value: &(impl Serialize + ?Sized)) -> Result<(), Reason> {
        let value = value.serialize(Fingerprint)?;
        if value != EMPTY {
            self.hash = self.hash.wrapping_add(join(of_name(name), value));
        }
        Ok(())
    }

    fn finish(self) -> u64 {
        self.variant.map_or(self.hash, |name| join(of_name(name), self.hash))
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty as $wide:ty,)+) => {$(
        fn $method(self, number: $type) -> Hashed {
            let bytes = <$wide>::from(number).to_le_bytes();
            Ok(if bytes.iter().all(|it| *it == 0) { EMPTY } else { of_bytes(1, &bytes) })
        }
    )+};
}

impl ser::Serializer for Fingerprint {
    type Ok = u64;
    type Error = Reason;
    type SerializeSeq = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeMap = Parts;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    numbers! {
        serialize_bool: bool as u128, serialize_char: char as u128,
        serialize_u8: u8 as u128, serialize_u16: u16 as u128, serialize_u32: u32 as u128,
        serialize_u64: u64 as u128, serialize_u128: u128 as u128,
        serialize_i8: i8 as i128, serialize_i16: i16 as i128, serialize_i32: i32 as i128,
        serialize_i64: i64 as i128, serialize_i128: i128 as i128,
        serialize_f32: f32 as f64, serialize_f64: f64 as f64,
    }

    fn serialize_str(self, text: &str) -> Hashed {
        self.serialize_bytes(text.as_bytes())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Hashed {
        Ok(if bytes.is_empty() { EMPTY } else { of_bytes(2, bytes) })
    }

    fn serialize_none(self) -> Hashed {
        Ok(EMPTY)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        Ok(join(3, value.serialize(self)?))
    }

    fn serialize_unit(self) -> Hashed {
        Ok(EMPTY)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Hashed {
        Ok(EMPTY)
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Hashed {
        Ok(join(of_name(variant), EMPTY))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Hashed {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Hashed {
        Ok(join(of_name(variant), value.serialize(self)?))
    }

    /// Serde has no notion of a set, but the type that it iterates over shows one.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Hashed {
        let outer = type_name::<I>().split('<').next().unwrap_or_default();
        let is_set = outer.ends_with("Set") || outer.ends_with("BinaryHeap");
        let mut parts = Parts { is_set, ..Parts::default() };
        items.into_iter().try_for_each(|item| parts.item(&item))?;
        Ok(parts.finish())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts, Reason> {
        Ok(Parts::default())
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts, Reason> {
        Ok(Parts::default())
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Parts, Reason> {
        Ok(Parts::default())
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts, Reason> {
        Ok(Parts { variant: Some(variant), ..Parts::default() })
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts, Reason> {
        Ok(Parts::default())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Parts, Reason> {
        Ok(Parts::default())
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Parts, Reason> {
        self.serialize_tuple_variant(name, index, variant, len)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

macro_rules! collections {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident,)+) => {$(
        impl ser::$trait for Parts {
            type Ok = u64;
            type Error = Reason;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Result<(), Reason> {
                self.$add($($name,)? value)
            }

            fn end(self) -> Hashed {
                Ok(self.finish())
            }
        }
    )+};
}

collections! {
    SerializeSeq::serialize_element() => item,
    SerializeTuple::serialize_element() => item,
    SerializeTupleStruct::serialize_field() => item,
    SerializeTupleVariant::serialize_field() => item,
    SerializeStruct::serialize_field(name) => field,
    SerializeStructVariant::serialize_field(name) => field,
}

impl ser::SerializeMap for Parts {
    type Ok = u64;
    type Error = Reason;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Reason> {
        key.serialize(Fingerprint).map(|key| self.key = key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Reason> {
        self.hash = self.hash.wrapping_add(join(self.key, value.serialize(Fingerprint)?));
        Ok(())
    }

    fn end(self) -> Hashed {
        Ok(self.finish())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    enum Old {
        Pay { to: &'static str, cents: u32 },
        Close,
    }

    #[derive(Serialize)]
    enum New {
        Close { force: bool },
        Pay { note: Option<u8>, cents: u64, to: &'static str },
    }

    #[test]
    fn the_same_command_has_one_fingerprint_in_all_processes_and_releases() {
        let pairs = || (0..50).map(|it| (it, it * 2));
        let (map, set) = (HashMap::<_, _>::from_iter(pairs()), HashSet::<_>::from_iter(pairs()));
        let ordered = (BTreeMap::from_iter(pairs()), BTreeSet::from_iter(pairs()));
        assert_eq!(fingerprint(&(map, set)), fingerprint(&ordered));
        let pay = fingerprint(&Old::Pay { to: "ann", cents: 5 });
        assert_eq!(pay, fingerprint(&New::Pay { note: None, cents: 5, to: "ann" }));
        assert_eq!(fingerprint(&Old::Close), fingerprint(&New::Close { force: false }));
        assert_eq!(pay, 7_642_230_355_417_858_166, "fingerprints are stored");
    }

    #[test]
    fn other_commands_have_other_fingerprints() {
        let all = [
            fingerprint(&vec![1, 2]),
            fingerprint(&vec![2, 1]),
            fingerprint(&vec![1, 2, 0]),
            fingerprint(&vec![0]),
            fingerprint(&Vec::<u8>::new()),
            fingerprint(&BTreeMap::from([(1, 0)])),
            fingerprint(&BTreeMap::from([(0, 1)])),
            fingerprint(&New::Pay { note: None, cents: 5, to: "ann" }),
            fingerprint(&New::Pay { note: Some(0), cents: 5, to: "ann" }),
            fingerprint(&New::Pay { note: None, cents: 0, to: "ann" }),
            fingerprint(&New::Pay { note: None, cents: 5, to: "bob" }),
            fingerprint(&New::Close { force: true }),
            fingerprint(&Old::Close),
        ];
        assert_eq!(BTreeSet::from(all).len(), all.len());
    }
}
