//! Decodes the server replies that these clients expect.

use coracle_resp::resp;
use coracle_testkit::history::Reply;

use super::values::excerpt;

/// Decodes one RESP2 reply.
///
/// # Errors
/// Fails if the bytes are not a reply, or not one that these clients' commands can produce.
pub fn decode(reply: &[u8]) -> Result<Reply, String> {
    match resp::parse(reply) {
        Ok(Some((resp::Reply::Array(_), _))) => {}
        Ok(Some((resp::Reply::Simple(text), _))) if text != "OK" => {}
        Ok(Some((found, length))) if length == reply.len() => return Ok(Reply::from(&found)),
        _ => {}
    }
    Err(format!("not a valid reply: {}", excerpt(reply)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn replies_are_read() {
        assert_eq!(decode(b"+OK\r\n"), Ok(Reply::Ok));
        assert_eq!(decode(b"$-1\r\n"), Ok(Reply::Nil));
        assert_eq!(decode(b"$3\r\na\r\n\r\n"), Ok(Reply::Value(Bytes::from("a\r\n"))));
        assert_eq!(decode(b":-7\r\n"), Ok(Reply::Int(-7)));
        assert_eq!(decode(b"-ERR no\r\n"), Ok(Reply::Error));
        for wrong in [&b""[..], b"\x01", b"$3\r\nab\r\n", b":1\r\n:2\r\n", b"+NO\r\n", b":x\r\n"] {
            assert!(decode(wrong).is_err());
        }
    }
}
