//! The mapping between stored values and those of programs that lack their Rust types.
//!
//! ```text
//! JSON, Python -- convert, guided by a Shape --> stored -- AnyValue --> JSON, or items for Python
//! ```
//!
//! | stored | JSON, when it is written | JSON, when it is read |
//! |---|---|---|
//! | an integer | a number, or beyond ±(2^53 - 1) its digits as a string | either |
//! | a float | a number, or `"NaN"`, `"inf"` or `"-inf"` | the same |
//! | bytes | a string if they are UTF-8, or else `{"hex": "ff00"}` | either, or a list of numbers |
//! | the key of a map | a string, which holds the JSON of any other value | the same |
//! | all else | as serde_json has it | the same |
//!
//! A shape may be older than the program that reads the value, so it only guides. What does not fit it is
//! passed on as it is, with a description of the mistake for the case that the reader refuses it.

mod any_value;
mod convert;
mod json;
#[cfg(test)]
mod tests;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::any_value::{AnyValue, Item, Items, Scalar};
use self::convert::convert_json;
pub use self::convert::{Converted, convert, from_json};
use self::json::EXACT_INTEGER_MAX;
use super::decode::Decoder;
use super::encode::encode;
use super::limits::{REQUEST_DEPTH_MAX, STATE_DEPTH_MAX};
use super::stack::{catch_no_stack, with_stack};
use super::{Form, Reason, Shape, TEXT, catch_panic, decode_request, split_version};

/// Encodes `value` for people, so that a UUID or an address is text.
pub fn encode_text(value: &impl Serialize) -> Result<Vec<u8>, String> {
    let mut bytes = vec![TEXT];
    catch_no_stack(|| encode(value, &mut bytes, Form::Text, STATE_DEPTH_MAX))??;
    Ok(bytes)
}

/// Reads JSON as a `T`. The error names the field.
pub fn parse_json<T: Serialize + DeserializeOwned>(
    json: &[u8],
    shape: &Shape,
) -> Result<T, String> {
    let Converted { bytes, mistake } = from_json(json, shape)?;
    let decode = |bytes: &[u8]| catch_no_stack(|| decode_request(bytes))?;
    let reason = match decode(&bytes) {
        Ok(value) => return Ok(value),
        Err(reason) => reason,
    };
    // No shape shows the integers in a tagged, untagged or flattened type. Only the type itself can tell.
    for least in [EXACT_INTEGER_MAX + 1, 0] {
        let with_integers = convert_json(json, shape, Some(least))?.bytes;
        if with_integers != bytes
            && let Ok(value) = decode(&with_integers)
        {
            return Ok(value);
        }
    }
    Err(mistake.or_else(|| locate::<T>(&bytes)).unwrap_or(reason))
}

/// Finds the field whose type has refused a value of the right shape, such as a malformed UUID.
#[cold]
fn locate<T: DeserializeOwned>(bytes: &[u8]) -> Option<String> {
    let (dialect, value) = split_version(bytes).ok()?;
    let mut decoder = Decoder::new(value, dialect, REQUEST_DEPTH_MAX);
    let read = || -> Result<_, Reason> {
        Ok(serde_path_to_error::deserialize::<_, T>(&mut decoder).err())
    };
    let error =
        catch_no_stack(|| with_stack(REQUEST_DEPTH_MAX, || catch_panic(read))).ok()?.ok()??;
    let is_root = error.path().iter().next().is_none();
    (!is_root).then(|| format!("`{}`: {}", error.path(), error.inner()))
}
