//! LEB128 varints: seven bits per byte, least significant first. Each number has exactly one valid
//! encoding.

use bytes::BufMut;

/// Maximum length of an encoded number, in bytes.
pub(crate) const VARINT_BYTES_MAX: usize = 10;

/// Appends a number.
pub fn put(out: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// Appends several numbers.
pub fn put_all<const N: usize>(out: &mut impl BufMut, numbers: [u64; N]) {
    numbers.into_iter().for_each(|number| put(out, number));
}

/// The result of decoding a varint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Taken {
    /// A valid number. The input has been advanced past it.
    Number(u64),
    /// The input ends in the middle of a number.
    Truncated,
    /// The encoding is not the shortest form, or exceeds 64 bits.
    Invalid,
}

/// Consumes a number from the front of `bytes`.
#[inline]
pub(crate) fn take(bytes: &mut &[u8]) -> Taken {
    if let [byte @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Taken::Number((*byte).into());
    }
    let mut number = 0_u64;
    for (place, byte) in bytes.iter().enumerate().take(VARINT_BYTES_MAX) {
        let bits = u64::from(byte & 0x7f);
        if place == VARINT_BYTES_MAX - 1 && *byte > 1 {
            return Taken::Invalid;
        }
        number |= bits << (7 * place);
        if byte & 0x80 == 0 {
            if *byte == 0 && place > 0 {
                return Taken::Invalid;
            }
            *bytes = &bytes[place + 1..];
            return Taken::Number(number);
        }
    }
    Taken::Truncated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_round_trip_and_have_one_encoding() {
        for number in [0, 1, 127, 128, 300, 1 << 35, u64::MAX - 1, u64::MAX] {
            let mut bytes = Vec::new();
            put(&mut bytes, number);
            assert!(bytes.len() <= VARINT_BYTES_MAX);
            for cut in 0..bytes.len() {
                assert_eq!(take(&mut &bytes[..cut]), Taken::Truncated);
            }
            bytes.push(7);
            let mut rest = &bytes[..];
            assert_eq!(take(&mut rest), Taken::Number(number));
            assert_eq!(rest, [7]);
        }
        assert_eq!(take(&mut &[0x80, 0][..]), Taken::Invalid, "longer than it has to be");
        assert_eq!(take(&mut &[0xff; 11][..]), Taken::Invalid, "longer than 64 bits");
    }
}
