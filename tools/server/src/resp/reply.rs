//! Finds the elements of a reply that this server has written.

use super::parse_i64;

/// Returns the elements of an array reply, or `None` for any other reply, including a null array.
pub(crate) fn array_elements(mut reply: &[u8]) -> Option<Vec<&[u8]>> {
    let count = usize::try_from(parse_i64(line(&mut reply)?.strip_prefix(b"*")?)?).ok()?;
    (0..count).map(|_| element(&mut reply)).collect()
}

/// Takes one value, including nested values, from the front of `rest`.
fn element<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (start, mut missing) = (*rest, 1_usize);
    while missing > 0 {
        missing -= 1;
        let (kind, text) = line(rest)?.split_first()?;
        match (kind, parse_i64(text).and_then(|length| usize::try_from(length).ok())) {
            (b'$' | b'=', Some(bytes)) => *rest = rest.get(bytes + 2..)?,
            (b'*' | b'~', Some(count)) => missing += count,
            (b'%', Some(count)) => missing += 2 * count,
            _ => {}
        }
    }
    Some(&start[..start.len() - rest.len()])
}

fn line<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = memchr::memmem::find(rest, b"\r\n")?;
    Some(&rest.split_off(..end + 2)?[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_and_binary_elements_stay_whole() {
        let elements: [&[u8]; 6] = [
            b"$4\r\n\r\n*1\r\n",
            b"$-1\r\n",
            b"*2\r\n_\r\n*1\r\n:5\r\n",
            b"-ERR 3\r\n",
            b"%1\r\n+a\r\n$0\r\n\r\n",
            b":7\r\n",
        ];
        let reply = [b"*6\r\n", &elements.concat()[..]].concat();
        assert_eq!(array_elements(&reply), Some(elements.to_vec()));
        for other in [&reply[..reply.len() - 1], b"*-1\r\n", b"_\r\n", b"-OOM 1\r\n", b""] {
            assert_eq!(array_elements(other), None);
        }
    }
}
