//! `WATCH`: keys that must not change before a connection's transaction.
//!
//! The core that leads a shard proposes all writes to it, in log order. It stamps each watched key
//! when it proposes a write to that key, and `EXEC` compares the stamps with the time at which the
//! key was watched. A write counts even if it changes nothing.
//!
//! The core cannot see two kinds of changes: writes under another leader, and expiry. The
//! transaction's log entry therefore carries a [`Fence`] that rules out both when it is applied.
//!
//! Entries that an embedding program proposes to these shards directly, without commands, are not
//! tracked.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use bytes::Bytes;
use coracle::{ShardId, Term};

use super::commands::CommandError;
use super::kv::FirstDeadline;
use super::kv::op::{Fence, Op, Payload, Write};
use super::limits::WATCHED_BYTES_PER_CORE_MAX;
use super::refusal;

/// Memory that a watched key takes besides its bytes.
const KEY_COST_BYTES: usize = 128;

/// A logical timestamp: the number of writes that the core has proposed while any key was watched.
type Stamp = u64;

/// The `WATCH` state of a connection.
#[derive(Debug, Default)]
pub(super) enum Watching {
    #[default]
    Nothing,
    Keys(Box<Watch>),
    /// A `WATCH` has failed. The client may not have noticed, so the next `EXEC` fails too.
    Failed,
}

/// The keys that one connection watches, all in one shard.
#[derive(Debug)]
pub(super) struct Watch {
    pub(super) shard: ShardId,
    pub(super) slot: u16,
    /// When each key was first watched.
    keys: HashMap<Bytes, Stamp>,
    /// When the connection first watched a key that existed. `FLUSHALL` aborts the transaction only
    /// if there is such a key.
    present_since: Option<Stamp>,
    pub(super) fence: Fence,
}

#[derive(Debug, Default)]
struct WatchedKey {
    watchers: u32,
    written: Stamp,
}

/// All watched keys of a core. Each operation takes time in proportion to the keys that it names.
#[derive(Debug, Default)]
pub(super) struct Watches {
    keys: RefCell<HashMap<Bytes, WatchedKey>>,
    flushed: RefCell<HashMap<ShardId, Stamp>>,
    now: Cell<Stamp>,
    bytes: Cell<usize>,
}

impl Watches {
    /// Records a write that is about to be proposed to `shard`.
    pub(super) fn touch(&self, shard: ShardId, payload: &[u8]) {
        let mut keys = self.keys.borrow_mut();
        if keys.is_empty() {
            return;
        }
        let now = self.now.get() + 1;
        self.now.set(now);
        match Payload::decode(payload).map(|payload| payload.op) {
            Some(Op::Write(Write::Flush)) => drop(self.flushed.borrow_mut().insert(shard, now)),
            Some(Op::Write(write)) => write.for_each_key(&mut |key| {
                if let Some(watched) = keys.get_mut(key) {
                    watched.written = now;
                }
            }),
            _ => {}
        }
    }

    /// Returns whether a write to one of the keys was proposed after that key was watched.
    pub(super) fn has_changed(&self, watch: &Watch) -> bool {
        let flushed = self.flushed.borrow().get(&watch.shard).copied().unwrap_or(0);
        let keys = self.keys.borrow();
        watch.present_since.is_some_and(|since| flushed > since)
            || watch.keys.iter().any(|(key, since)| keys[key].written > *since)
    }

    /// Adds `new` to a connection's watched keys. Returns the current stamp or an error reply.
    pub(super) fn register(
        &self,
        watching: &mut Watching,
        (shard, slot): (ShardId, u16),
        new: &[Bytes],
    ) -> Result<Stamp, Bytes> {
        if matches!(watching, Watching::Nothing) {
            let (keys, fence) = (HashMap::new(), Fence::OPEN);
            *watching =
                Watching::Keys(Box::new(Watch { shard, slot, keys, present_since: None, fence }));
        }
        let Watching::Keys(watch) = watching else { return Ok(self.now.get()) };
        if watch.shard != shard {
            return Err(refusal::error(&CommandError::CrossSlot.to_string()));
        }
        let mut keys = self.keys.borrow_mut();
        for key in new {
            let Entry::Vacant(vacant) = watch.keys.entry(key.clone()) else { continue };
            let bytes = self.bytes.get() + key.len() + KEY_COST_BYTES;
            if bytes > WATCHED_BYTES_PER_CORE_MAX {
                return Err(refusal::overloaded("too many keys are watched on this core"));
            }
            self.bytes.set(bytes);
            vacant.insert(self.now.get());
            keys.entry(key.clone()).or_default().watchers += 1;
        }
        Ok(self.now.get())
    }

    /// Records the leader's term and the state of the keys that were registered at `since`.
    pub(super) fn confirm(
        &self,
        watching: &mut Watching,
        since: Stamp,
        term: Term,
        found: &FirstDeadline,
    ) {
        let Watching::Keys(watch) = watching else { return };
        // Keep the earliest term, because another node may have led the shard since then.
        if watch.fence.term == Fence::OPEN.term {
            watch.fence.term = term.0;
        }
        watch.fence.until_ms = watch.fence.until_ms.min(found.at_ms);
        if found.any_present {
            watch.present_since.get_or_insert(since);
        }
    }

    /// Releases the keys that a connection watches and puts it into the state `next`.
    pub(super) fn reset(&self, watching: &RefCell<Watching>, next: Watching) {
        let Watching::Keys(watch) = watching.replace(next) else { return };
        let mut keys = self.keys.borrow_mut();
        for key in watch.keys.into_keys() {
            self.bytes.set(self.bytes.get() - key.len() - KEY_COST_BYTES);
            if let Entry::Occupied(mut watched) = keys.entry(key) {
                watched.get_mut().watchers -= 1;
                if watched.get().watchers == 0 {
                    watched.remove();
                }
            }
        }
        if keys.is_empty() {
            keys.shrink_to(64);
        }
    }
}
