//! The decoder of Coracle 0.2. It defines what that release's log entries mean.

use std::panic::catch_unwind;

use ciborium::de::{self, from_reader_with_recursion_limit};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::limits::{REASON_CHARS_MAX, SHALLOW_DEPTH};
use super::stack::with_stack;

/// Maximum nesting of a state.
pub(super) const STATE_DEPTH_MAX: usize = 128;

/// Maximum length of a string that a type does not take ownership of, such as a JSON key.
pub(super) const STRING_BYTES_MAX: usize = 4096;

/// Decodes `bytes`, ignoring unknown fields.
pub(super) fn read<T: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<T, String> {
    // Collections reserve memory for the length that the input claims. To prevent a huge
    // allocation, a first pass that builds nothing checks that the claimed elements are present.
    with_stack(SHALLOW_DEPTH, || {
        read_once::<IgnoredAny>(bytes, depth_max)?;
        read_once(bytes, depth_max)
    })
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
