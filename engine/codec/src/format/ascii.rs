//! Turns bytes into text, several times faster than `str::from_utf8` does for short ASCII.

#![allow(unsafe_code, reason = "the standard library has no stable conversion from ASCII")]

/// Returns `bytes` as text, if they are valid UTF-8.
#[inline]
pub(super) fn to_text(bytes: &[u8]) -> Option<&str> {
    to_ascii(bytes).or_else(|| str::from_utf8(bytes).ok())
}

/// Returns `bytes` as text, if they are ASCII.
#[cfg_attr(not(debug_assertions), inline(always))]
pub(super) fn to_ascii(bytes: &[u8]) -> Option<&str> {
    let is_ascii = match bytes.len() {
        4..=8 => are_ends_ascii(bytes, |end| u32::from_ne_bytes(end).into()),
        9..=16 => are_ends_ascii(bytes, u64::from_ne_bytes),
        ..4 => bytes.iter().all(u8::is_ascii),
        _ => bytes.is_ascii(),
    };
    // SAFETY: ASCII is valid UTF-8.
    is_ascii.then(|| unsafe { str::from_utf8_unchecked(bytes) })
}

/// Checks the first and the last `N` bytes, each as one `word`.
#[cfg_attr(not(debug_assertions), inline(always))]
fn are_ends_ascii<const N: usize>(bytes: &[u8], word: impl Fn([u8; N]) -> u64) -> bool {
    let ends = bytes.first_chunk().zip(bytes.last_chunk());
    ends.is_some_and(|(first, last)| (word(*first) | word(*last)) & word([0x80; N]) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_high_bit_is_found_at_every_place() {
        for len in 0..40 {
            assert_eq!(to_ascii(&vec![b'a'; len]), Some(&*"a".repeat(len)));
            for at in 0..len {
                let mut bytes = vec![b'a'; len];
                bytes[at] = 0x80;
                assert_eq!(to_text(&bytes), None, "byte {at} of {len}");
            }
        }
    }
}
