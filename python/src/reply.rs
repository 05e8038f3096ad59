//! The encoding of a refusal in the reply of a machine on bytes.
//!
//! A refusal is a reply, so that a session keeps it for retries. Other replies stay as they are,
//! unless they start with [`PREFIX`] themselves.

use coracle::bytes::BytesMut;
use pyo3::prelude::*;

use crate::call::Value;
use crate::error::Refused;

const PREFIX: &[u8] = b"\xffcoracle.reply\xff";
/// Follows the prefix, before a reply.
const ESCAPED: u8 = 0;
/// Follows the prefix, before a message in UTF-8.
const REFUSED: u8 = 1;

pub(crate) fn put(answer: &[u8], reply: &mut BytesMut) {
    if answer.starts_with(PREFIX) {
        reply.extend_from_slice(&[PREFIX, &[ESCAPED]].concat());
    }
    reply.extend_from_slice(answer);
}

pub(crate) fn put_refusal(message: &str, reply: &mut BytesMut) {
    reply.extend_from_slice(&[PREFIX, &[REFUSED], message.as_bytes()].concat());
}

/// Returns the machine's answer, or the message of its refusal.
pub(crate) fn decode(reply: &[u8]) -> Result<Vec<u8>, String> {
    match reply.strip_prefix(PREFIX) {
        Some([REFUSED, message @ ..]) => Err(String::from_utf8_lossy(message).into_owned()),
        Some([ESCAPED, answer @ ..]) => Ok(answer.to_vec()),
        _ => Ok(reply.to_vec()),
    }
}

/// Returns the message of a refusal.
pub(crate) fn refusal(reply: &[u8]) -> Option<String> {
    decode(reply).err()
}

/// Returns the machine's answer, or raises its refusal.
pub(crate) fn result(reply: &[u8]) -> PyResult<Value> {
    decode(reply).map(Value::Bytes).map_err(Refused::new_err)
}
