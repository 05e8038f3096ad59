//! The built-in commands, as a [`Logic`].

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{self, Action, Control, EXTENDED, NO, Operation, Query, YES, YES_AT};
use super::error::{LogicError, Refusal};
use super::keys::{KeyRange, Order, Space};
use super::limits::{REMOVAL_BYTES, REMOVAL_KEYS, SCAN_REPLY_BYTES};
use super::logic::{Logic, Reader, Transaction};
use super::metadata::{self, Metadata};
use super::{changes, expiry};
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
        if command == codec::EXPIRE || Control::decode(command).is_some() {
            return true;
        }
        let puts_nothing =
            |next: Operation<'_>| !matches!(next.action, Action::Set(Some(_)) | Action::SetFor(..));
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
        if let Some(control) = Control::decode(entry.payload) {
            return run_control(control, entry, keys, reply);
        }
        for command in codec::commands(entry.payload) {
            let command = command?;
            let is_extended = command.starts_with(EXTENDED);
            if is_extended {
                keys.start_revisions(entry)?;
            }
            match run(command, keys)? {
                true if is_extended => {
                    reply.put_u8(YES_AT);
                    reply.put_u64_le(keys.metadata().head.revision);
                }
                holds => reply.put_u8(if holds { YES } else { NO }),
            }
            keys.end_revision();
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
        for query in queries {
            reply.put_u32_le(0);
            let start = reply.len();
            answer(query?, keys, reply)?;
            let length = ((reply.len() - start) as u32).to_le_bytes();
            reply[start - length.len()..start].copy_from_slice(&length);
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
        let Operation { key, action } = operation?;
        keys.metadata().check_owner(key)?;
        holds = holds
            && match action {
                Action::Expect(value) => {
                    keys.read(key, |found, _| Some(found) == value)?.unwrap_or(value.is_none())
                }
                Action::ExpectRevision(revision) => {
                    keys.read(key, |_, it| it.revision)?.unwrap_or(0) == revision
                }
                Action::Set(_) | Action::SetFor(..) => true,
            };
    }
    for operation in codec::operations(command)?.take_while(|_| holds) {
        let Operation { key, action } = operation?;
        match action {
            Action::Set(value) => keys.write(key, value, None)?,
            Action::SetFor(value, ttl_ms) => expiry::put(keys, key, value, ttl_ms)?,
            Action::Expect(_) | Action::ExpectRevision(_) => {}
        }
    }
    Ok(holds)
}

fn run_control(
    control: Control<'_>,
    entry: Apply<'_>,
    keys: &mut Transaction,
    reply: &mut BytesMut,
) -> Result<(), LogicError> {
    metadata::now_ms()?;
    reply.put_u8(YES);
    match control {
        Control::DeleteRange(range) => delete_range(&range, keys, reply)?,
        Control::Place(range, boundaries) => place(range, boundaries, keys)?,
        Control::Watch(_) if !crate::effects::takes_events() => return Err(Refusal::NoFeed.into()),
        Control::Watch(range) if range.is_empty() => {}
        Control::Watch(range) => {
            if let Some(key) = range.only_key() {
                keys.metadata().check_owner(key)?;
            }
            keys.start_revisions(entry)?;
            let watched = changes::with_range(&keys.metadata().watched, range);
            if watched != keys.metadata().watched {
                changes::emit_start()?;
                keys.set_ranges(|it| it.watched = watched);
            }
        }
        Control::StopWatches => stop_watches(keys)?,
    }
    Ok(())
}

fn stop_watches(keys: &mut Transaction) -> Result<(), LogicError> {
    if !keys.metadata().watched.is_empty() {
        changes::emit_stop()?;
        keys.set_ranges(|it| it.watched.clear());
    }
    Ok(())
}

/// Deletes the first keys of `range`. Replies with their number, and with the next key if one is left.
fn delete_range(
    range: &KeyRange,
    keys: &mut Transaction,
    reply: &mut BytesMut,
) -> Result<(), LogicError> {
    let (mut found, mut bytes, mut next) = (Vec::new(), 0, None);
    for pair in keys.stored_pairs(&Space::Data.range(range), Order::Ascending) {
        let (key, stored) = pair?;
        // A key from the tree may keep its whole block in memory.
        let key = Space::strip(&key).to_vec();
        if found.len() == REMOVAL_KEYS || bytes >= REMOVAL_BYTES {
            next = Some(key);
            break;
        }
        bytes += key.len() + stored.len();
        found.push((key, keys.metadata().split(&stored).1));
    }
    reply.put_u64_le(found.len() as u64);
    if let Some(next) = next {
        codec::put_field(reply, &next);
    }
    found.iter().for_each(|(key, stamp)| keys.remove(key, *stamp, false));
    Ok(())
}

/// Gives an empty shard its range. Repeating the command changes nothing.
fn place(range: KeyRange, boundaries: &[u8], keys: &mut Transaction) -> Result<(), LogicError> {
    Refusal::check(&[], Some(boundaries))?;
    let fits = match keys.stored(&Metadata::boundaries_key())? {
        Some(stored) => *stored == *boundaries && keys.metadata().owned == range,
        None => keys.scan(&KeyRange::all()).next().transpose()?.is_none(),
    };
    if !fits {
        return Err(Refusal::AlreadyPlaced.into());
    }
    if keys.metadata().owned != range {
        // A watched key may belong to another shard from now on.
        stop_watches(keys)?;
    }
    keys.store(Metadata::boundaries_key(), Some(boundaries.into()));
    keys.set_ranges(|it| it.owned = range);
    Ok(())
}

/// Appends the answer to a query to `reply`.
fn answer(request: &[u8], keys: &Reader, reply: &mut BytesMut) -> Result<(), LogicError> {
    let (query, status) = (Query::decode(request)?, reply.len());
    reply.put_u8(NO);
    if let Query::Get(key) | Query::GetItem(key) = query {
        keys.metadata().check_owner(key)?;
    }
    let is_yes = match query {
        Query::Get(key) => keys.read(key, |value, _| reply.put_slice(value))?.is_some(),
        Query::GetItem(key) => {
            let found = keys.read(key, |value, stamp| {
                reply.put_u64_le(stamp.revision);
                reply.put_u64_le(stamp.deadline_ms.unwrap_or(0));
                reply.put_slice(value);
            });
            found?.is_some()
        }
        Query::Scan(range, limit) => scan(&range, Order::Ascending, limit, keys, reply)?,
        Query::ScanRev(range, limit) => scan(&range, Order::Descending, limit, keys, reply)?,
        Query::Boundaries => {
            keys.stored(&Metadata::boundaries_key())?.map(|it| reply.put_slice(&it)).is_some()
        }
    };
    reply[status] = if is_yes { YES } else { NO };
    Ok(())
}

/// Appends up to `limit` pairs to `reply`, and returns whether more may follow.
fn scan(
    range: &KeyRange,
    order: Order,
    limit: u32,
    keys: &Reader,
    reply: &mut BytesMut,
) -> Result<bool, LogicError> {
    let (metadata, full) = (keys.metadata(), reply.len() + SCAN_REPLY_BYTES);
    let mut pairs = keys.stored_pairs(&Space::Data.range(range), order);
    for _ in 0..limit {
        let Some((key, stored)) = pairs.next().transpose()? else { return Ok(false) };
        codec::encode_pair(reply, Space::strip(&key), metadata.split(&stored).0);
        if reply.len() >= full {
            break;
        }
    }
    Ok(!range.is_empty())
}
