//! Gives the fuzz targets access to private parsers. This may change in any release.

use coracle_codec::format;
use coracle_shard::StateMachine;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::InMemory;
use super::machine::Machine;

/// Decodes a command, and returns the encoding of the result.
#[must_use]
pub fn reencode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    format::encode_request(&format::decode_request::<T>(bytes).ok()?).ok()
}

/// Decodes `bytes` in each way that ignores unknown fields. Returns true if one succeeds.
#[must_use]
pub fn decode_leniently<T: DeserializeOwned>(bytes: &[u8]) -> bool {
    let _ = format::digest_stored(bytes);
    let _ = format::decode_event(bytes).and_then(|shape| format::fits(bytes, &shape));
    format::decode_unchecked::<T>(bytes).is_ok()
        | format::decode_event::<T>(bytes).is_ok()
        | format::decode_reply::<T, String>(bytes).is_ok()
}

/// Returns an empty machine without sessions.
#[must_use]
pub fn in_memory<M: Machine>() -> impl StateMachine {
    InMemory::<M>::default()
}
