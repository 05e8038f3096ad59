//! Chooses between the compact and the text form of a value.
//!
//! Types such as `IpAddr` ask the format whether it is human readable. Serde decodes tagged,
//! untagged and flattened types from a buffer that always says yes, and an encoder cannot tell
//! which parts will pass through it. A value that has asked is therefore decoded once. If that does
//! not restore it, the whole value is written in its text form.

use std::cell::Cell;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode::Dialect;
use super::encode::{Found, encode};
use super::limits::REQUEST_DEPTH_MAX;
use super::{EXTENDED, Form, TEXT, digest_in, read, split_version};

/// Returns the text form of `value`, without a version, if that restores it and `compact` does not.
/// The choice depends only on the value, so all replicas make the same.
#[inline(never)]
pub(super) fn better_text<T: Serialize + DeserializeOwned>(
    value: &T,
    compact: &[u8],
    depth_max: usize,
) -> Option<(Vec<u8>, Found)> {
    let is_exact = |bytes: &[u8], version| {
        decode::<T>(bytes, Dialect::of(version), depth_max).is_some_and(|(copy, is_suspect)| {
            // Two untagged variants may look alike in one form.
            let is_same = |form| digest_in(&copy, form) == digest_in(value, form);
            !is_suspect || is_same(Form::Compact) && is_same(Form::Text)
        })
    };
    if is_exact(compact, EXTENDED) {
        return None;
    }
    let mut text = Vec::new();
    let found = encode(value, &mut text, Form::Text, depth_max).ok()?;
    is_exact(&text, TEXT).then_some((text, found))
}

/// Decodes a value if no part of it passes through a buffer or is lost. It then needs no text form,
/// so a caller that reads its value back anyway decodes it only once.
pub(super) fn unbuffered<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (dialect, value) = split_version(bytes).ok()?;
    decode(value, dialect, REQUEST_DEPTH_MAX).filter(|it| !it.1).map(|it| it.0)
}

/// Returns a value, and whether decoding may have changed it.
fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    dialect: Dialect,
    depth_max: usize,
) -> Option<(T, bool)> {
    let is_suspect = Cell::new(false);
    let value = read(bytes, dialect, depth_max, |_, decoder| {
        is_suspect.set(decoder.seen.possible_loss || decoder.seen.rounded.is_some());
        Ok(())
    });
    Some((value.ok()?, is_suspect.get()))
}
