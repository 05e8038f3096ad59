//! Single-pass fast path for the common case of a complete, well-formed request.

use std::ops::Range;

/// Maximum digits of a count or length. Longer numbers are left to the [decoder](super::Decoder).
const DIGITS_MAX: usize = 5;

/// Returns the length of the request at the start of `buffer`, and calls `each` with the range of
/// each argument. Returns `None` for incomplete, unusual or invalid input, possibly after some
/// calls to `each`.
#[inline]
pub(super) fn scan(buffer: &[u8], mut each: impl FnMut(Range<usize>)) -> Option<usize> {
    let (count, mut at) = number(buffer, 0, b'*')?;
    for _ in 0..count {
        let (bytes, start) = number(buffer, at, b'$')?;
        at = line_end(buffer, start + bytes)?;
        each(start..start + bytes);
    }
    Some(at)
}

/// Parses the positive number that follows `mark` at `at`. Returns the number and the start of the
/// next line.
#[inline]
fn number(buffer: &[u8], at: usize, mark: u8) -> Option<(usize, usize)> {
    let [found, first @ b'1'..=b'9', rest @ ..] = buffer.get(at..)? else { return None };
    let (mut number, mut end) = (usize::from(first - b'0'), at + 2);
    for digit in rest.iter().take(DIGITS_MAX - 1).take_while(|byte| byte.is_ascii_digit()) {
        (number, end) = (number * 10 + usize::from(digit - b'0'), end + 1);
    }
    (*found == mark).then_some((number, line_end(buffer, end)?))
}

#[inline]
fn line_end(buffer: &[u8], at: usize) -> Option<usize> {
    (buffer.get(at..at + 2)? == b"\r\n").then_some(at + 2)
}

/// Returns the key of the next `GET` in `rest` and advances past it. Stops at the first request
/// that the fast path cannot parse.
pub(crate) fn next_get<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    loop {
        let (request, mut count, mut name, mut key) = (*rest, 0, 0..0, 0..0);
        let bytes = scan(request, |arg| {
            name = std::mem::replace(&mut key, arg);
            count += 1;
        })?;
        *rest = &request[bytes..];
        if count == 2 && request[name].eq_ignore_ascii_case(b"get") {
            return Some(&request[key]);
        }
    }
}
