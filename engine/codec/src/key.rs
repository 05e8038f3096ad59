//! [`Key`]: the types that can be keys of a table, and their encoding, which keeps their order.

use memchr::memchr2;

/// A type that can be the key of a `Table`: an integer of a fixed size, `bool`,
/// `String`, `Vec<u8>`, an array of bytes, a tuple of up to four keys, or a
/// [newtype](crate::newtype_key) of a key. Tables order keys as [`Ord`] does.
#[diagnostic::on_unimplemented(
    note = "a key is an integer of a fixed size, `bool`, `String`, `Vec<u8>`, `[u8; N]`, a tuple of them, or a type in `newtype_key!`"
)]
pub trait Key: Decode {}

/// The methods of a [`Key`]. Other crates cannot name this trait, which seals `Key`.
pub trait Decode: Encode + Sized {
    /// Appends a description of the encoding, without any zero byte.
    fn describe(out: &mut Vec<u8>);

    /// Takes a key from the start of `rest`.
    fn decode(rest: &mut &[u8]) -> Option<Self>;
}

/// A key or its borrowed form.
pub trait Encode {
    /// Appends the encoding. No encoding is a prefix of another one of the same type.
    fn encode(&self, out: &mut Vec<u8>);
}

/// An integer is big-endian, with the sign bit flipped.
macro_rules! integers {
    ($($type:ty = $letter:literal),*) => {$(
        impl Encode for $type {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&(*self ^ <$type>::MIN).to_be_bytes());
            }
        }

        impl Key for $type {}

        impl Decode for $type {
            #[inline]
            fn describe(out: &mut Vec<u8>) {
                out.push($letter);
            }

            #[inline]
            fn decode(rest: &mut &[u8]) -> Option<Self> {
                let bytes = rest.split_off(..size_of::<Self>())?.try_into().ok()?;
                Some(Self::from_be_bytes(bytes) ^ Self::MIN)
            }
        }
    )*};
}

integers!(u8 = b'B', u16 = b'H', u32 = b'I', u64 = b'Q', u128 = b'O');
integers!(i8 = b'b', i16 = b'h', i32 = b'i', i64 = b'q', i128 = b'o');

impl Encode for bool {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }
}

impl Key for bool {}

impl Decode for bool {
    #[inline]
    fn describe(out: &mut Vec<u8>) {
        out.push(b'?');
    }

    #[inline]
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        u8::decode(rest).map(|byte| byte != 0)
    }
}

/// Bytes end with a 0. The bytes 0 and 1 are written as 1, 1 and as 1, 2.
impl Encode for [u8] {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        let mut rest = self;
        while let Some(at) = memchr2(0, 1, rest) {
            out.extend_from_slice(&rest[..at]);
            out.extend([1, rest[at] + 1]);
            rest = &rest[at + 1..];
        }
        out.extend_from_slice(rest);
        out.push(0);
    }
}

impl Encode for Vec<u8> {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self[..].encode(out);
    }
}

impl Key for Vec<u8> {}

impl Decode for Vec<u8> {
    #[inline]
    fn describe(out: &mut Vec<u8>) {
        out.push(b'v');
    }

    #[inline]
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let mut bytes = Self::new();
        loop {
            bytes.extend_from_slice(rest.split_off(..memchr2(0, 1, rest)?)?);
            bytes.push(match u8::decode(rest)? {
                0 => return Some(bytes),
                _ => u8::decode(rest)?.checked_sub(1)?,
            });
        }
    }
}

impl<const N: usize> Encode for [u8; N] {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self[..].encode(out);
    }
}

impl<const N: usize> Key for [u8; N] {}

impl<const N: usize> Decode for [u8; N] {
    #[inline]
    fn describe(out: &mut Vec<u8>) {
        out.push(b'a');
        let places = (0..=N.max(1).ilog10()).rev();
        out.extend(places.map(|place| b'0' + (N / 10_usize.pow(place) % 10) as u8));
    }

    #[inline]
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Vec::decode(rest)?.try_into().ok()
    }
}

impl Encode for str {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_bytes().encode(out);
    }
}

impl Encode for String {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_bytes().encode(out);
    }
}

impl Key for String {}

impl Decode for String {
    #[inline]
    fn describe(out: &mut Vec<u8>) {
        out.push(b's');
    }

    #[inline]
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Vec::decode(rest)?).ok()
    }
}

macro_rules! tuple {
    ($($part:ident $at:tt),*) => {
        impl<$($part: Key),*> Encode for ($($part,)*) {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                $(self.$at.encode(out);)*
            }
        }

        impl<$($part: Key),*> Key for ($($part,)*) {}

        impl<$($part: Key),*> Decode for ($($part,)*) {
            #[inline]
            fn describe(out: &mut Vec<u8>) {
                $($part::describe(out);)*
            }

            #[inline]
            fn decode(rest: &mut &[u8]) -> Option<Self> {
                Some(($($part::decode(rest)?,)*))
            }
        }
    };
}

tuple!(A 0, B 1);
tuple!(A 0, B 1, C 2);
tuple!(A 0, B 1, C 2, D 3);

/// Makes a newtype a [`Key`]. It is stored and ordered as the key that it wraps, so a table can
/// change from one to the other without a migration.
///
/// ```
/// # use coracle_codec as coracle;
/// // The key of a `Table<AccountId, i64>`.
/// struct AccountId(u64);
/// coracle::newtype_key!(AccountId(u64));
/// ```
#[macro_export]
macro_rules! newtype_key {
    ($name:ident($inner:ty)) => {
        impl $crate::key::Newtype for $name {
            type Inner = $inner;

            #[inline]
            fn wrap(inner: $inner) -> Self {
                Self(inner)
            }

            #[inline]
            fn inner(&self) -> &$inner {
                &self.0
            }
        }
    };
}

/// The trait that [`newtype_key!`] implements.
pub trait Newtype {
    /// The key that it wraps.
    type Inner: Key;

    /// Wraps a key.
    fn wrap(inner: Self::Inner) -> Self;

    /// Returns the key that it wraps.
    fn inner(&self) -> &Self::Inner;
}

#[diagnostic::do_not_recommend]
impl<T: Newtype> Encode for T {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.inner().encode(out);
    }
}

#[diagnostic::do_not_recommend]
impl<T: Newtype> Key for T {}

#[diagnostic::do_not_recommend]
impl<T: Newtype> Decode for T {
    #[inline]
    fn describe(out: &mut Vec<u8>) {
        T::Inner::describe(out);
    }

    #[inline]
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        T::Inner::decode(rest).map(T::wrap)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(key: &impl Key) -> Vec<u8> {
        let mut bytes = Vec::new();
        key.encode(&mut bytes);
        bytes
    }

    fn keys() -> impl Strategy<Value = (Vec<u8>, i16, String, bool)> {
        (prop::collection::vec(0..3_u8, 0..3), -2..2_i16, "[\0aé]{0,2}", any::<bool>())
    }

    proptest! {
        #[test]
        fn the_encoding_keeps_keys_and_their_order(one in keys(), other in keys()) {
            prop_assert_eq!(encoded(&one).cmp(&encoded(&other)), one.cmp(&other));
            prop_assert_eq!(Decode::decode(&mut &encoded(&one)[..]), Some(one));
        }
    }

    #[test]
    fn a_newtype_is_stored_as_the_key_that_it_wraps() {
        #[derive(Debug, PartialEq)]
        struct Name(String);
        crate::newtype_key!(Name(String));

        let key = (Name("a".to_owned()), 7_u8);
        assert_eq!(encoded(&key), encoded(&("a".to_owned(), 7_u8)));
        assert_eq!(Decode::decode(&mut &encoded(&key)[..]), Some(key));
        let mut description = Vec::new();
        <(Name, u8)>::describe(&mut description);
        assert_eq!(description, b"sB");
    }

    #[test]
    fn the_encoding_does_not_change() {
        let key = (-2_i16, "a\0".to_owned(), [1_u8, 9], 3_u32);
        assert_eq!(encoded(&key), b"\x7f\xfea\x01\x01\0\x01\x02\x09\0\0\0\0\x03");
        let mut description = Vec::new();
        <(i16, String, [u8; 2], u32)>::describe(&mut description);
        <([u8; 0], [u8; 120])>::describe(&mut description);
        assert_eq!(description, b"hsa2Ia0a120");
    }
}
