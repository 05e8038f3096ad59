//! The fields of entries and replies: a first byte that identifies the layer and the kind,
//! followed by numbers.

use bytes::{BufMut, BytesMut};
use thiserror::Error;

use crate::machine::layers::varint::{self, Taken, VARINT_BYTES_MAX};

/// Error for bytes that are not a valid entry or reply of the state machine that received them.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("malformed: {0}")]
#[non_exhaustive]
pub struct Malformed(pub &'static str);

/// Returns `true` if the high nibble of the first byte matches `version`.
#[inline]
pub(crate) fn has_version(version: u8, bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|byte| byte & 0xf0 == version)
}

/// Appends an entry: its first byte, its numbers and its payload.
pub(crate) fn put<const N: usize>(
    out: &mut BytesMut,
    first: u8,
    numbers: [u64; N],
    payload: &[u8],
) {
    out.reserve(1 + N * VARINT_BYTES_MAX + payload.len());
    out.put_u8(first);
    varint::put_all(out, numbers);
    out.put_slice(payload);
}

/// Consumes the first byte and returns its low nibble.
pub(crate) fn head(
    version: u8,
    rest: &mut &[u8],
    otherwise: &'static str,
) -> Result<u8, Malformed> {
    match rest.split_first() {
        Some((byte, after)) if byte & 0xf0 == version => {
            *rest = after;
            Ok(byte & 0x0f)
        }
        _ => Err(Malformed(otherwise)),
    }
}

/// Consumes a varint.
#[inline]
pub fn number(rest: &mut &[u8]) -> Result<u64, Malformed> {
    match varint::take(rest) {
        Taken::Number(number) => Ok(number),
        Taken::Truncated => Err(Malformed("a field is truncated")),
        Taken::Invalid => Err(Malformed("a number is not in its shortest form")),
    }
}

/// Consumes a nonzero id.
#[inline]
pub(crate) fn positive(rest: &mut &[u8]) -> Result<u64, Malformed> {
    match number(rest)? {
        0 => Err(Malformed("an id is 0")),
        number => Ok(number),
    }
}

/// Fails if any bytes remain.
pub(crate) fn ended(rest: &[u8]) -> Result<(), Malformed> {
    match rest.is_empty() {
        true => Ok(()),
        false => Err(Malformed("unexpected trailing bytes")),
    }
}
