//! The usual request, which has arrived whole and has nothing odd about it, in one pass.

use std::ops::Range;

/// Digits of a count or a length. Longer ones are left to the [decoder](super::Decoder).
const DIGITS_MAX: usize = 5;

/// The length of the request at the start of `buffer`; `each` gets the place of each argument. `None` for anything that is
/// incomplete, unusual or wrong, perhaps after some calls.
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

/// The positive number behind `mark` at `at`, and the start of the next line.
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

/// The key of the next `GET` in `rest`, which moves on behind it, or to the first request that is not a usual one.
pub(in crate::server) fn next_get<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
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
