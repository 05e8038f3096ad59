//! [`WriteBatch`], which builds a command.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Operation, VERSION};
use super::error::Refusal;
use super::limits::BATCH_BYTES_MAX;

/// Writes that are applied together or not at all. See
/// [`StoreClient::write`](super::StoreClient::write).
///
/// All conditions are checked first, against the state before the batch. The writes then apply in
/// order. All keys must be in one shard: keys with the same `{tag}` always are.
#[derive(Clone, Debug)]
#[must_use = "a batch does nothing until it is written"]
pub struct WriteBatch {
    /// Empty until the first operation, so that a single one takes a single allocation.
    command: Result<BytesMut, Refusal>,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self { command: Ok(BytesMut::new()) }
    }

    /// Sets `key` to `value`.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.add(false, key.as_ref(), Some(value.as_ref()))
    }

    /// Removes `key`, if it exists.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.add(false, key.as_ref(), None)
    }

    /// Applies the batch only if `key` has `value`.
    pub fn if_equal(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.add(true, key.as_ref(), Some(value.as_ref()))
    }

    /// Applies the batch only if `key` does not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.add(true, key.as_ref(), None)
    }

    pub(super) fn add(self, is_condition: bool, key: &[u8], value: Option<&[u8]>) -> Self {
        let command = self.command.and_then(|mut command| {
            Refusal::check(key, value)?;
            let operation = Operation { is_condition, key, value };
            command.reserve(1 + operation.encoded_bytes());
            if command.is_empty() {
                command.put_u8(VERSION);
            }
            operation.encode(&mut command);
            Ok(command)
        });
        Self { command }
    }

    pub(super) fn encode(self) -> Result<Bytes, Refusal> {
        match self.command? {
            command if command.len() > BATCH_BYTES_MAX => {
                Err(Refusal::BatchTooLarge(command.len()))
            }
            command if command.is_empty() => Ok(Bytes::from_static(&[VERSION])),
            command => Ok(command.freeze()),
        }
    }
}

impl Default for WriteBatch {
    fn default() -> Self {
        Self::new()
    }
}
