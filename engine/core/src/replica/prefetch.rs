//! Loads the next replicas into the CPU's cache while the event loop works on one.
//!
//! With many active shards, that work mostly waits for memory. A part can be requested only once the part that
//! points to it has arrived, so each replica passes through several stages, one for each replica ahead of it.
//! `upcoming(n)` returns the replica whose turn comes `n` places after the next.

use coracle_wal::prefetch;

use super::Replica;

/// Precedes a visit.
#[inline]
pub(crate) fn for_visits<'a>(upcoming: impl Fn(usize) -> Option<&'a Replica>) {
    if let Some(replica) = upcoming(1) {
        replica.prefetch_session();
    }
    if let Some(replica) = upcoming(2) {
        replica.prefetch_work();
    }
    if let Some(replica) = upcoming(3) {
        replica.prefetch_parts();
    }
    if let Some(replica) = upcoming(4) {
        replica.prefetch_fields();
    }
}

/// Precedes a peer's message, which needs only Raft.
#[inline]
pub(crate) fn for_messages<'a>(upcoming: impl Fn(usize) -> Option<&'a Replica>) {
    if let Some(replica) = upcoming(1) {
        replica.raft.prefetch_followers();
    }
    if let Some(replica) = upcoming(2) {
        replica.raft.prefetch_parts();
    }
    if let Some(replica) = upcoming(3) {
        replica.prefetch_fields();
    }
}

impl Replica {
    #[inline]
    fn prefetch_fields(&self) {
        prefetch::all(std::slice::from_ref(self));
    }

    /// Loads the parts that its fields point to.
    #[inline]
    fn prefetch_parts(&self) {
        self.machine.prefetch_applier();
        self.raft.prefetch_parts();
        self.markers.prefetch();
        if let Some(hook) = self.hook.as_deref() {
            prefetch::start_of(hook);
        }
        if let Some(first) = self.incoming.first() {
            prefetch::start_of(first);
        }
        if let Some(oldest) = self.waiting.front() {
            prefetch::start_of(oldest);
        }
    }

    /// Loads the first entries to apply and to propose, and the machine.
    #[inline]
    fn prefetch_work(&self) {
        if self.applied < self.raft.commit() {
            self.raft.log().prefetch_entries(self.applied.next());
        }
        if let Some(first) = self.incoming.first() {
            first.prefetch();
            self.raft.prefetch_followers();
        }
        self.machine.prefetch_parts();
    }

    #[inline]
    fn prefetch_session(&self) {
        if self.applied < self.raft.commit() {
            self.machine.prefetch_session();
        }
    }
}
