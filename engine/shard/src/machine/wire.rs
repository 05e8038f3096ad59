//! [`Wire`]: the encoding of reserved rows, and of the requests that concern them.
//!
//! A number is LEB128. Bytes, text and lists follow their length. An `Option` is 0, or 1 and its content.
//! A struct is its fields in order, and an enum is its tag and the fields of its variant.

use bytes::Bytes;
use coracle_base::{NodeId, ShardId};

use crate::machine::layers::varint::{self, Taken};

/// A value with a compact encoding.
pub trait Wire: Sized {
    /// Appends the encoding.
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes a value from the front of `input`.
    fn take(input: &mut &[u8]) -> Option<Self>;

    /// Returns the encoding.
    fn encode(&self) -> Bytes {
        self.encode_after(&[])
    }

    /// Returns `prefix`, followed by the encoding.
    fn encode_after(&self, prefix: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(64);
        out.extend_from_slice(prefix);
        self.put(&mut out);
        Bytes::copy_from_slice(&out)
    }

    /// Decodes a value that nothing follows.
    #[must_use]
    fn decode(mut input: &[u8]) -> Option<Self> {
        Self::take(&mut input).filter(|_| input.is_empty())
    }
}

impl Wire for u64 {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        varint::put(out, *self);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Self> {
        if let Taken::Number(number) = varint::take(input) { Some(number) } else { None }
    }
}

impl Wire for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u64::take(input).filter(|it| *it <= 1).map(|it| it == 1)
    }
}

impl Wire for ShardId {
    fn put(&self, out: &mut Vec<u8>) {
        u64::from(self.0).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u64::take(input)?.try_into().ok().map(Self)
    }
}

impl Wire for NodeId {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u64::take(input).map(Self)
    }
}

pub(crate) fn put_slice(bytes: &[u8], out: &mut Vec<u8>) {
    (bytes.len() as u64).put(out);
    out.extend_from_slice(bytes);
}

pub(crate) fn take_slice<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u64::take(input)?.try_into().ok()?;
    input.split_off(..length)
}

impl Wire for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(self, out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        take_slice(input).map(Self::copy_from_slice)
    }
}

impl Wire for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(self.as_bytes(), out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        str::from_utf8(take_slice(input)?).ok().map(str::to_owned)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|it| it.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        if bool::take(input)? { T::take(input).map(Some) } else { Some(None) }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        self.iter().for_each(|it| it.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        (0..u64::take(input)?).map(|_| T::take(input)).collect()
    }
}

/// Declares structs or an enum, and implements [`Wire`].
macro_rules! wire {
    ($(
        $(#[$meta:meta])*
        $vis:vis struct $name:ident { $($(#[$doc:meta])* $field_vis:vis $field:ident: $type:ty,)+ }
    )+) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis struct $name { $($(#[$doc])* $field_vis $field: $type,)+ }

        impl $crate::machine::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $($crate::machine::wire::Wire::put(&self.$field, out);)+
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: $crate::machine::wire::Wire::take(input)?,)+ })
            }
        }
    )+};
    (
        $(#[$meta:meta])*
        $vis:vis enum $name:ident {
            $($(#[$doc:meta])* $tag:literal => $variant:ident $(($($field:ident: $type:ty),+))?,)+
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis enum $name { $($(#[$doc])* $variant $(($($type),+))?,)+ }

        impl $crate::machine::wire::Wire for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $(($($field),+))? => {
                        out.push($tag);
                        $($($crate::machine::wire::Wire::put($field, out);)+)?
                    })+
                }
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                Some(match input.split_off_first()? {
                    $($tag => Self::$variant $((
                        $(<$type as $crate::machine::wire::Wire>::take(input)?),+
                    ))?,)+
                    _ => return None,
                })
            }
        }
    };
}

pub(crate) use wire;
