//! [`WriteBatch`], which builds a command.

use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};

use super::codec::{Action, EXTENDED, Operation, VERSION};
use super::error::Refusal;
use super::limits::BATCH_BYTES_MAX;

/// Writes that are applied together or not at all. See
/// [`StoreClient::write`](super::StoreClient::write).
///
/// All conditions are checked first, against the state before the batch. The writes then apply in
/// order. All keys must be in one shard. In a hashed store, keys with the same `{tag}` always are.
#[derive(Clone, Debug)]
#[must_use = "a batch does nothing until it is written"]
pub struct WriteBatch {
    /// Empty until the first operation, so that a single one takes a single allocation.
    command: Result<BytesMut, Refusal>,
    /// Whether the command keeps its [`EXTENDED`] prefix.
    is_extended: bool,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self { command: Ok(BytesMut::new()), is_extended: false }
    }

    /// Sets `key` to `value`.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.add(key.as_ref(), Action::Set(Some(value.as_ref())))
    }

    /// Sets `key` to `value`, and removes it after `ttl` unless it is written again.
    pub fn put_expiring(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Self {
        let ttl_ms = ttl.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX);
        self.extended().add(key.as_ref(), Action::SetFor(value.as_ref(), ttl_ms))
    }

    /// Removes `key`, if it exists.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.add(key.as_ref(), Action::Set(None))
    }

    /// Applies the batch only if `key` has `value`.
    pub fn if_equal(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.add(key.as_ref(), Action::Expect(Some(value.as_ref())))
    }

    /// Applies the batch only if `key` does not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Self {
        self.add(key.as_ref(), Action::Expect(None))
    }

    /// Applies the batch only if `key` has this [revision](super::Item::revision). An absent key has
    /// revision 0.
    pub fn if_revision(self, key: impl AsRef<[u8]>, revision: u64) -> Self {
        self.extended().add(key.as_ref(), Action::ExpectRevision(revision))
    }

    pub(super) fn extended(self) -> Self {
        Self { is_extended: true, ..self }
    }

    pub(super) fn add(self, key: &[u8], action: Action<'_>) -> Self {
        let command = self.command.and_then(|mut command| {
            let operation = Operation { key, action }.check()?;
            prepare(&mut command, operation.encoded_bytes());
            operation.encode(&mut command);
            Ok(command)
        });
        Self { command, ..self }
    }

    pub(super) fn into_command(self) -> Result<BytesMut, Refusal> {
        let mut command = self.command?;
        prepare(&mut command, 0);
        if !self.is_extended {
            command.advance(EXTENDED.len());
        }
        match command.len() {
            ..=BATCH_BYTES_MAX => Ok(command),
            bytes => Err(Refusal::BatchTooLarge(bytes)),
        }
    }

    #[cfg(test)]
    pub(super) fn encode(self) -> Result<bytes::Bytes, Refusal> {
        self.into_command().map(BytesMut::freeze)
    }
}

/// Writes the header unless `command` has one, and makes room for further `bytes`.
fn prepare(command: &mut BytesMut, bytes: usize) {
    if command.is_empty() {
        *command = BytesMut::with_capacity(EXTENDED.len() + 1 + bytes);
        command.put_slice(EXTENDED);
        command.put_u8(VERSION);
    }
    command.reserve(bytes);
}

impl Default for WriteBatch {
    fn default() -> Self {
        Self::new()
    }
}
