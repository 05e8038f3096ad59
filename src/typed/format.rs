//! Encoding of requests, replies and snapshots. The [parent module](super) describes the format.

use std::io::Write;
use std::panic::catch_unwind;

use bytes::{BufMut, Bytes, BytesMut};
use ciborium::de::{self, from_reader_with_recursion_limit};
use ciborium::ser;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::error::Error;

const VERSION: u8 = 1;

const OK: u8 = 0;
const ERR: u8 = 1;
const UNDECODABLE: u8 = 2;
const UNENCODABLE: u8 = 3;

/// Maximum nesting of a command or query. This limit decides which commands are applied, so
/// changing it would change the result of replaying a log.
const REQUEST_DEPTH_MAX: usize = 64;

/// Maximum nesting of a state or reply, which leaves room to store any command inside one.
const STATE_DEPTH_MAX: usize = 128;

/// Maximum length of a decoder's message, which may quote its input.
const REASON_CHARS_MAX: usize = 256;

/// Encodes a command, query or state.
pub(super) fn encode(value: &impl Serialize) -> Result<Vec<u8>, String> {
    let mut bytes = vec![VERSION];
    write_value(value, &mut bytes)?;
    Ok(bytes)
}

/// Decodes a command or query.
pub(super) fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    read_value(strip_version(bytes)?, REQUEST_DEPTH_MAX)
}

/// Decodes a snapshot.
pub(super) fn decode_state<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    read_value(strip_version(bytes)?, STATE_DEPTH_MAX)
}

/// Writes the machine's result into the empty `reply`.
pub(super) fn put_result(result: &Result<impl Serialize, impl Serialize>, reply: &mut BytesMut) {
    reply.put_slice(&[VERSION, if result.is_ok() { OK } else { ERR }]);
    let written = match result {
        Ok(value) => write_value(value, reply.writer()),
        Err(error) => write_value(error, reply.writer()),
    };
    if written.is_err() {
        reply.clear();
        reply.put_slice(&[VERSION, UNENCODABLE]);
    }
}

/// Writes the reply to a request that could not be decoded.
pub(super) fn put_undecodable(reason: &str, reply: &mut BytesMut) {
    reply.put_slice(&[VERSION, UNDECODABLE]);
    reply.put_slice(reason.as_bytes());
}

/// Decodes a reply into the result for the caller.
pub(super) fn decode_reply<T, E>(reply: &Bytes) -> Result<T, Error<E>>
where
    T: DeserializeOwned,
    E: DeserializeOwned,
{
    match strip_version(reply).map_err(Error::ReplyLost)? {
        [OK, value @ ..] => read_value(value, STATE_DEPTH_MAX).map_err(Error::ReplyLost),
        [ERR, value @ ..] => {
            Err(read_value(value, STATE_DEPTH_MAX).map_or_else(Error::ReplyLost, Error::Machine))
        }
        [UNDECODABLE] => Err(Error::Undecodable("the nodes log the reason".into())),
        [UNDECODABLE, reason @ ..] => {
            Err(Error::Undecodable(String::from_utf8_lossy(reason).into_owned()))
        }
        [UNENCODABLE] => Err(Error::ReplyLost("the node could not encode it".into())),
        _ => Err(Error::ReplyLost("it is not from a typed state machine".into())),
    }
}

fn strip_version(bytes: &[u8]) -> Result<&[u8], String> {
    match bytes {
        [VERSION, rest @ ..] => Ok(rest),
        [version, ..] => Err(format!("its format version is {version}, not {VERSION}")),
        [] => Err("it is empty".into()),
    }
}

fn write_value(value: &impl Serialize, out: impl Write) -> Result<(), String> {
    ciborium::into_writer(value, out).map_err(|error| match error {
        ser::Error::Io(error) => error.to_string(),
        ser::Error::Value(reason) => reason,
    })
}

fn read_value<T: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<T, String> {
    // Collections reserve memory for the length that the input claims. To prevent a huge
    // allocation, a first pass that builds nothing checks that the claimed elements are present.
    read_once::<IgnoredAny>(bytes, depth_max)?;
    read_once(bytes, depth_max)
}

fn read_once<T: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<T, String> {
    // A panic in an application's `Deserialize` would otherwise stop every replica of the shard.
    let read = catch_unwind(|| {
        let mut rest = bytes;
        from_reader_with_recursion_limit(&mut rest, depth_max).map(|value| (value, rest.len()))
    });
    Err(match read {
        Ok(Ok((value, 0))) => return Ok(value),
        Ok(Ok(_)) => "it has more data than the type takes".into(),
        Ok(Err(de::Error::Io(_))) => "it is truncated".into(),
        Ok(Err(de::Error::Syntax(offset))) => format!("its CBOR is invalid at byte {offset}"),
        Ok(Err(de::Error::Semantic(_, reason))) => reason.chars().take(REASON_CHARS_MAX).collect(),
        Ok(Err(de::Error::RecursionLimitExceeded)) => {
            format!("it is nested more than {depth_max} levels deep")
        }
        Err(_) => "its `Deserialize` implementation panicked".into(),
    })
}
