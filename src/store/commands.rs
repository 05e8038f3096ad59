//! The built-in commands, as a [`Logic`].

use bytes::{BufMut, Bytes, BytesMut};
use coracle_shard::Apply;
use coracle_tables::row_map::Order;

use super::codec::{self, Action, Control, EXTENDED, NO, Operation, Query, SKIPPED, YES, YES_AT};
use super::error::{LogicError, Refusal};
use super::keys::{KeyRange, Space};
use super::limits::{REMOVAL_BYTES, REMOVAL_KEYS, SCAN_REPLY_BYTES, SCAN_SKIPPED_BYTES};
use super::logic::{Logic, Reader, Transaction};
use super::metadata::{self, Metadata};
use super::{buffer, changes, expiry};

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
        let skipped = &mut 0;
        let Some(queries) = codec::members(request) else {
            return answer(request, keys, skipped, reply);
        };
        reply.put_u8(YES);
        for query in queries {
            reply.put_u32_le(0);
            let start = reply.len();
            answer(query?, keys, skipped, reply)?;
            let length = ((reply.len() - start) as u32).to_le_bytes();
            reply[start - length.len()..start].copy_from_slice(&length);
            if reply.len() >= SCAN_REPLY_BYTES || *skipped >= SCAN_SKIPPED_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        codec::encode_refusal(refusal, reply);
    }

    fn has_own_events(&self) -> bool {
        false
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
    if holds && keys.metadata().head.expired_ms > 0 {
        for operation in codec::operations(command)? {
            keys.remove_if_expired(operation?.key);
        }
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
        Control::Watch(_) if !coracle_shard::services::effects::takes_events() => {
            return Err(Refusal::NoFeed.into());
        }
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
    let head = keys.metadata().head;
    reply.put_u64_le(found.iter().filter(|it| !head.hides(it.1)).count() as u64);
    if let Some(next) = next {
        codec::put_field(reply, &next);
    }
    found.iter().for_each(|(key, stamp)| keys.remove(key, *stamp, head.hides(*stamp)));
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
    keys.store(&Metadata::boundaries_key(), Some(boundaries));
    keys.set_ranges(|it| it.owned = range);
    Ok(())
}

/// Appends the answer to a query to `reply`. Adds the size of the expired pairs that it has read to
/// `skipped`.
fn answer(
    request: &[u8],
    keys: &Reader,
    skipped: &mut usize,
    reply: &mut BytesMut,
) -> Result<(), LogicError> {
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
        Query::Scan(range, limit) => {
            return scan(&range, Order::Ascending, limit, keys, None, reply);
        }
        Query::Page(range, limit, order) => {
            return scan(&range, order, limit, keys, Some(skipped), reply);
        }
        Query::Boundaries => {
            keys.stored(&Metadata::boundaries_key())?.map(|it| reply.put_slice(&it)).is_some()
        }
    };
    reply[status] = if is_yes { YES } else { NO };
    Ok(())
}

/// Appends up to `limit` pairs to `reply`, and sets the status at its end. Without `skipped`, it steps
/// over any number of expired keys, so that an empty reply means an empty range.
fn scan(
    range: &KeyRange,
    order: Order,
    mut limit: u32,
    keys: &Reader,
    mut skipped: Option<&mut usize>,
    reply: &mut BytesMut,
) -> Result<(), LogicError> {
    let (metadata, start) = (keys.metadata(), reply.len());
    let mut pairs = keys.stored_pairs(&Space::Data.range(range), order);
    let mut status = if range.is_empty() { NO } else { YES };
    while limit > 0 && reply.len() < start + SCAN_REPLY_BYTES {
        let Some((key, stored)) = pairs.next().transpose()? else {
            status = NO;
            break;
        };
        if let Some((value, _)) = metadata.visible(&stored) {
            codec::encode_pair(reply, Space::strip(&key), value);
            limit -= 1;
        } else if let Some(skipped) = skipped.as_deref_mut() {
            *skipped += buffer::cost(&key, Some(&stored));
            if *skipped >= SCAN_SKIPPED_BYTES {
                if reply.len() == start {
                    status = SKIPPED;
                    reply.put_slice(Space::strip(&key));
                }
                break;
            }
        }
    }
    reply[start - 1] = status;
    Ok(())
}
