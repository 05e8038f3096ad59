//! [`Image`]: the content of a snapshot, in a form that is equal for equal states.

use std::collections::BTreeMap;

use bytes::Buf;

use super::hash_bytes;

/// Starts a chunk with rows of tables. See `docs/snapshot-format.md`.
const ROWS_MAGIC: &[u8] = b"CTB1";

/// The chunks of a snapshot. Replicas cut them in different places, and write rows in another order
/// if commands change them meanwhile.
#[derive(Default)]
pub(super) struct Image {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// All chunks that are not rows, concatenated.
    rest: Vec<u8>,
    /// The total length of the chunks.
    pub(super) bytes: usize,
}

impl Image {
    pub(super) fn add(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len();
        match decode_rows(chunk) {
            Some(rows) => self.rows.extend(rows),
            None => self.rest.extend_from_slice(chunk),
        }
    }

    pub(super) fn hash(&self) -> u64 {
        let mut hashes = vec![hash_bytes(&self.rest).to_le_bytes()];
        for (key, value) in &self.rows {
            hashes.push(hash_bytes(key).to_le_bytes());
            hashes.push(hash_bytes(value).to_le_bytes());
        }
        hash_bytes(hashes.as_flattened())
    }
}

fn decode_rows(chunk: &[u8]) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut rest = chunk.strip_prefix(ROWS_MAGIC)?;
    let mut rows = Vec::new();
    while !rest.is_empty() {
        let key = take_field(&mut rest)?;
        let value = take_field(&mut rest)?;
        rows.push((key, value));
    }
    Some(rows)
}

fn take_field(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let length = rest.try_get_u32_le().ok()?;
    Some(rest.split_off(..length as usize)?.to_vec())
}
