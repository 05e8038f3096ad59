//! Turns bytes into text, several times faster than `str::from_utf8` does for short ASCII.

#![allow(unsafe_code, reason = "the standard library has no stable conversion from ASCII")]

/// Returns `bytes` as text, if they are valid UTF-8.
#[inline]
pub(super) fn to_text(bytes: &[u8]) -> Option<&str> {
    if bytes.is_ascii() {
        // SAFETY: ASCII is valid UTF-8.
        Some(unsafe { str::from_utf8_unchecked(bytes) })
    } else {
        str::from_utf8(bytes).ok()
    }
}
