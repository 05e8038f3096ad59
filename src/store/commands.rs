//! The built-in commands, as a [`Logic`].

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{self, NO, Query, YES};
use super::error::{LogicError, Refusal};
use super::limits::SCAN_REPLY_BYTES;
use super::logic::{Logic, Reader, Transaction};
use crate::Apply;

/// The commands and queries that a [`StoreClient`](super::StoreClient) sends. They all start with
/// the byte 1. Your own [`Logic`] can pass those on to this one, and handle the others itself.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Commands;

impl Commands {
    /// Returns the built-in commands.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Returns true if `command` is a built-in command that puts nothing. See
    /// [`Store::frees_space`](super::Store::frees_space).
    #[must_use]
    pub fn frees_space(command: &[u8]) -> bool {
        codec::operations(command).is_ok_and(|mut operations| {
            operations.all(|next| next.is_ok_and(|next| next.is_condition || next.value.is_none()))
        })
    }
}

impl Logic for Commands {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        let operations = codec::operations(entry.payload)?.collect::<Result<Vec<_>, _>>()?;
        for condition in operations.iter().filter(|operation| operation.is_condition) {
            if keys.get(condition.key)?.as_deref() != condition.value {
                reply.put_u8(NO);
                return Ok(());
            }
        }
        for write in operations.iter().filter(|operation| !operation.is_condition) {
            match write.value {
                Some(value) => keys.put(write.key, value)?,
                None => keys.delete(write.key)?,
            }
        }
        reply.put_u8(YES);
        Ok(())
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Reader,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        match Query::decode(request)? {
            Query::Get(key) => {
                let value = keys.get(key)?;
                reply.put_u8(if value.is_some() { YES } else { NO });
                reply.put_slice(&value.unwrap_or_default());
            }
            Query::Scan(range, limit) => {
                reply.put_u8(NO);
                for (count, pair) in keys.scan(&range).enumerate() {
                    let (key, value) = pair?;
                    if count >= limit as usize || reply.len() >= SCAN_REPLY_BYTES {
                        reply[0] = YES;
                        break;
                    }
                    codec::encode_pair(reply, &key, &value);
                }
            }
        }
        Ok(())
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        codec::encode_refusal(refusal, reply);
    }
}
