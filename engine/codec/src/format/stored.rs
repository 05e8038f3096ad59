//! The digest of a row's value or a timer's command.

use ciborium_ll::Header;
use coracle_shard::machine::digests::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode::Decoder;
use super::encode::{Sink, encode};
use super::fit::form_of;
use super::hash::Hasher;
use super::limits::{Level, REQUEST_DEPTH_MAX};
use super::stack::descend;
use super::{Form, ORDERED, Reason, read_exact, split_version};

/// Hashes an encoded value. It ignores the order within maps, and within arrays that may be sets.
pub fn digest_stored(bytes: &[u8]) -> Digest {
    let hash = split_version(bytes).ok().and_then(|(dialect, value)| {
        let mut decoder = Decoder::new(value, dialect, 2 * REQUEST_DEPTH_MAX);
        let hash = hash_item(&mut decoder, bytes[0] & ORDERED != 0).ok();
        hash.filter(|_| decoder.offset() == value.len())
    });
    hash.map_or_else(|| Digest::of(bytes), Digest::from)
}

/// Like [`digest_stored`], for the encoding that `T` gives the value, if it can read it.
pub fn digest_stored_as<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Digest {
    let own = read_exact::<T>(bytes, REQUEST_DEPTH_MAX).and_then(|value| {
        let mut own = Vec::with_capacity(2 * bytes.len());
        own.push(bytes[0] & !ORDERED);
        let found = encode(&value, &mut own, form_of(bytes), REQUEST_DEPTH_MAX)?;
        if found.tuple && !found.sequence {
            own[0] |= ORDERED;
        }
        Ok(own)
    });
    digest_stored(own.as_deref().unwrap_or(bytes))
}

/// Hashes an encoded `T` [with its order](super::digest_with_order). Returns `None` if it cannot be read, or has
/// no list of several elements, so that [`digest_stored`] misses nothing.
pub fn digest_of_lists<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<u64> {
    let value = read_exact::<T>(bytes, REQUEST_DEPTH_MAX).ok()?;
    let mut hasher = Hasher::with_order();
    let found = encode(&value, &mut hasher, Form::Compact, REQUEST_DEPTH_MAX).ok()?;
    found.list.then(|| hasher.finish())
}

pub(super) fn hash_item(decoder: &mut Decoder<'_>, orders_arrays: bool) -> Result<u64, Reason> {
    let (header, mut hasher) = (decoder.header()?, Hasher::default());
    hasher.header(header);
    let (mut left, width, is_ordered) = match header {
        Header::Array(len) => (len, 1, orders_arrays),
        Header::Map(len) => (len, 2, false),
        Header::Tag(_) => (Some(1), 1, true),
        Header::Text(_) | Header::Bytes(_) => {
            hasher.bytes(&decoder.string(header)?);
            return Ok(hasher.finish());
        }
        _ => return Ok(hasher.finish()),
    };
    let (outer, mut sum) = (hasher.take_hash(), 0u64);
    decoder.depth.enter(Level::Wrapper)?;
    while decoder.has_next(&mut left) {
        for _ in 0..width {
            let is_deep = decoder.depth.is_deep();
            let mut child = || hash_item(decoder, orders_arrays);
            hasher.mix(if is_deep { descend(child) } else { child() }?);
        }
        if !is_ordered {
            sum = sum.wrapping_add(hasher.take_hash());
        }
    }
    decoder.depth.leave(Level::Wrapper);
    hasher.mix(outer);
    hasher.mix(sum);
    Ok(hasher.finish())
}
