//! The built-in commands, as a [`Logic`].

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{self, NO, Operation, Query, YES};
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
        let puts_nothing = |next: Operation<'_>| next.is_condition || next.value.is_none();
        codec::commands(command).all(|command| {
            let operations = command.and_then(codec::operations);
            operations.is_ok_and(|mut all| all.all(|next| next.is_ok_and(puts_nothing)))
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
        for command in codec::commands(entry.payload) {
            reply.put_u8(if run(command?, keys)? { YES } else { NO });
        }
        Ok(())
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Reader,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        let Some(queries) = codec::members(request) else { return answer(request, keys, reply) };
        reply.put_u8(YES);
        let mut one = BytesMut::new();
        for query in queries {
            one.clear();
            answer(query?, keys, &mut one)?;
            codec::put_field(reply, &one);
            if reply.len() >= SCAN_REPLY_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        codec::encode_refusal(refusal, reply);
    }
}

/// Applies the writes of `command` if its conditions hold, and returns whether they do.
fn run(command: &[u8], keys: &mut Transaction) -> Result<bool, LogicError> {
    let mut holds = true;
    for operation in codec::operations(command)? {
        let Operation { is_condition, key, value } = operation?;
        holds = holds && (!is_condition || keys.get(key)?.as_deref() == value);
    }
    for operation in codec::operations(command)?.take_while(|_| holds) {
        match operation? {
            Operation { is_condition: true, .. } => {}
            Operation { key, value: Some(value), .. } => keys.put(key, value)?,
            Operation { key, value: None, .. } => keys.delete(key)?,
        }
    }
    Ok(holds)
}

/// Answers a get or a scan by writing into the empty `reply`.
fn answer(request: &[u8], keys: &Reader, reply: &mut BytesMut) -> Result<(), LogicError> {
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
