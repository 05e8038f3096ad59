//! [`SessionTable`]: all sessions of a shard, updated one entry at a time. Its invariants are:
//!
//! ```text
//! first <= id of each reply              every session is in `by_use` once, and nothing else is
//! used_ms <= clock_ms                    `kept_bytes` and `open_requests` are sums over all sessions
//! ```
//!
//! Replicas may run different releases of a program, whose replies differ in size. They may therefore
//! keep different replies, but must admit the same requests. See [`admission_cost`].

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_wal::sometimes;

use crate::limits::{
    SESSION_CALLS_MAX, SESSION_REPLY_COST_BYTES, SESSION_TICKS_PER_TIMEOUT, SESSION_WINDOW_MAX,
    SESSIONS_CROWDED_BYTES_MIN, SESSIONS_SWEPT_MAX,
};
use crate::machine::layers::session::bounds::SessionLimits;
use crate::machine::layers::session::ordered::{CommandHeader, RequestHeader};
use crate::machine::layers::session::replies::Replies;
use crate::machine::layers::session::round::OpenRound;
use crate::machine::layers::session::{KnownIndexes, Owner, RequestId, SessionId};
use crate::machine::versions::{Rules, scope};

/// Returns the room that `requests` unacknowledged requests count as, when another one is admitted. Their
/// replies have `kept_bytes` on this replica, which only the rules of Coracle 0.4 look at.
#[inline]
fn admission_cost(rules: Rules, requests: u64, kept_bytes: u64) -> u64 {
    match rules {
        Rules::V04 => kept_bytes,
        Rules::V05 => requests * SESSION_REPLY_COST_BYTES,
    }
}

/// One session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    /// The session's owner, such as a user. `Some` if and only if the session id is in the range
    /// reserved for owned sessions.
    pub(crate) owner: Option<Owner>,
    /// Index of the last entry that used the session.
    pub(crate) used: LogIndex,
    /// The session clock at the last use.
    pub(crate) used_ms: u64,
    /// The lowest unacknowledged request.
    pub(crate) first: RequestId,
    /// Replies of the applied requests from `first` on.
    pub(crate) replies: Replies,
    /// Where the latest commands were applied, once the client has asked for that.
    pub(crate) indexes: Option<KnownIndexes>,
}

impl Session {
    /// Returns the highest sequence number that is already applied or acknowledged.
    #[inline]
    fn last_in_order(&self) -> RequestId {
        self.replies.last().unwrap_or(RequestId(self.first.0 - 1))
    }

    /// Returns the number of requests from `first` up to the last applied one, whether or not their replies
    /// are kept.
    #[inline]
    fn open_requests(&self) -> u64 {
        (self.last_in_order().0 - (self.first.0 - 1)).min(SESSION_CALLS_MAX)
    }

    /// Returns true if new requests must wait for acknowledgements.
    #[inline]
    fn is_full(&self, limits: &SessionLimits) -> bool {
        let cost = admission_cost(scope::rules(), self.open_requests(), self.replies.cost());
        cost >= limits.session_bytes
    }
}

/// A session that one or more consecutive entries use.
pub(crate) struct InUse<'a> {
    session: &'a mut Session,
    kept_bytes: &'a mut u64,
    open_requests: &'a mut u64,
    limits: &'a SessionLimits,
    /// Only a marker changes them, and that ends the use.
    rules: Rules,
}

impl InUse<'_> {
    /// Records a use by the entry at `index`, and drops the replies below `first`.
    #[inline]
    fn acknowledge(&mut self, index: LogIndex, first: RequestId) {
        self.session.used = index;
        if first > self.session.first {
            *self.open_requests -= self.session.open_requests();
            *self.kept_bytes -= self.session.replies.cost();
            self.session.first = first;
            self.session.replies.remove_before(first);
            *self.kept_bytes += self.session.replies.cost();
            *self.open_requests += self.session.open_requests();
        }
    }

    /// Decides whether to apply the ordered request in the entry at `index`.
    ///
    /// Ordered requests are applied without gaps, so the session need not record each one whose
    /// reply is not cached, only the latest. Their window is therefore larger than the configured one.
    #[inline(always)]
    pub(super) fn admit(&mut self, index: LogIndex, header: RequestHeader) -> Admission {
        self.acknowledge(index, header.first);
        let (session, request) = (&*self.session, header.request);
        let window = if header.is_call { SESSION_CALLS_MAX } else { SESSION_WINDOW_MAX };
        let last = session.last_in_order();
        if session.first > request {
            Admission::Acknowledged
        } else if request <= last {
            Admission::Duplicate(session.replies.get(request).flatten().map(Bytes::copy_from_slice))
        } else if request.0 - last.0 > 1 || request.0 - session.first.0 >= window {
            Admission::WindowFull
        } else if self.lacks_room(request.0 - session.first.0) {
            Admission::RepliesFull
        } else {
            Admission::Apply
        }
    }

    /// Returns true if [`Self::admit`] would accept the call after the one that was just applied, which
    /// acknowledges nothing new.
    #[inline(always)]
    pub(super) fn admits_next(&mut self, index: LogIndex, request: RequestId) -> bool {
        self.session.used = index;
        let ahead = request.0 - self.session.first.0;
        ahead < SESSION_CALLS_MAX && !self.lacks_room(ahead)
    }

    /// Returns true if a request that is `ahead` of the oldest one must wait for acknowledgements. The
    /// large window of calls is available only while the shard has plenty of room for others.
    #[inline]
    fn lacks_room(&self, ahead: u64) -> bool {
        // Ordered requests have no gaps, so all those before this one are open.
        let own_cost = admission_cost(self.rules, ahead, self.session.replies.cost());
        let shard_cost = || admission_cost(self.rules, *self.open_requests, *self.kept_bytes);
        (ahead > 0 && own_cost >= self.limits.session_bytes)
            || (ahead >= SESSION_WINDOW_MAX && shard_cost() > self.limits.shard_bytes / 4)
    }

    /// Records the reply to an ordered request that was admitted.
    #[inline(always)]
    pub(super) fn applied(&mut self, request: RequestId, reply: &[u8]) {
        if let Session { indexes: Some(indexes), used, first, .. } = self.session {
            indexes.note(request.0, *used, first.0);
        }
        if self.session.replies.pop_uncached() {
            *self.kept_bytes -= SESSION_REPLY_COST_BYTES;
        }
        self.keep(request, reply);
        *self.open_requests += 1;
    }

    /// Returns the encoded indexes of the latest commands, and records those of later ones.
    pub(super) fn indexes(self) -> Bytes {
        let mut reply = Vec::new();
        self.session.indexes.get_or_insert_default().put(&mut reply);
        reply.into()
    }

    /// Caches a reply if the shard has room for it.
    #[inline(always)]
    fn keep(&mut self, request: RequestId, reply: &[u8]) {
        *self.kept_bytes += SESSION_REPLY_COST_BYTES;
        let bytes = reply.len() as u64;
        // A session that exceeds its own room leaves half of the shard's to the others.
        let is_borrowing =
            self.session.replies.cost() >= self.limits.session_bytes && self.rules >= Rules::V05;
        let room = if is_borrowing { self.limits.shard_bytes / 2 } else { self.limits.shard_bytes };
        let fits = bytes <= self.limits.reply_bytes && *self.kept_bytes + bytes <= room;
        self.session.replies.insert(request, fits.then_some(reply));
        *self.kept_bytes += if fits { bytes } else { 0 };
    }
}

/// The admission decision for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request is new. Apply it and record its reply with [`SessionTable::applied`].
    Apply,
    /// The request was already applied. Contains its reply, if cached.
    Duplicate(Option<Bytes>),
    UnknownSession,
    Acknowledged,
    WindowFull,
    RepliesFull,
}

/// All sessions of a shard.
#[derive(Clone, Debug, Default)]
pub struct SessionTable {
    limits: SessionLimits,
    /// The highest wall clock value of any tick.
    wall_ms: u64,
    /// The session clock: elapsed time as measured by ticks.
    clock_ms: u64,
    /// The sessions, shared copy-on-write with a snapshot in progress.
    sessions: BTreeMap<SessionId, Arc<Session>>,
    /// The sessions, indexed by their last use. An entry uses at most one session. The key of the
    /// last one may be an earlier use, which keeps its consecutive entries cheap.
    by_use: BTreeMap<LogIndex, SessionId>,
    kept_bytes: u64,
    open_requests: u64,
    pub(super) round: OpenRound,
}

impl PartialEq for SessionTable {
    fn eq(&self, other: &Self) -> bool {
        (self.limits, self.clocks(), &self.sessions, self.round)
            == (other.limits, other.clocks(), &other.sessions, other.round)
    }
}

impl SessionTable {
    /// Creates an empty table with the given limits and clocks.
    pub(crate) fn restored(limits: SessionLimits, wall_ms: u64, clock_ms: u64) -> Self {
        Self { limits, wall_ms, clock_ms, ..Self::default() }
    }

    pub(crate) fn limits(&self) -> SessionLimits {
        self.limits
    }

    /// Returns the number of sessions, including expired ones that are not freed yet.
    pub(crate) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns true if the shard has sessions, or has had one for long enough to start their clock.
    pub(crate) fn was_used(&self) -> bool {
        !self.sessions.is_empty() || self.wall_ms > 0
    }

    /// Returns the size of all cached replies in bytes, including overhead.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.kept_bytes
    }

    /// Returns true if the cached replies take more than half of their room.
    #[inline]
    pub(super) fn is_crowded(&self) -> bool {
        self.kept_bytes > SESSIONS_CROWDED_BYTES_MIN.max(self.limits.shard_bytes / 2)
    }

    /// Returns the index of the last entry that has used a session.
    pub(super) fn last_use(&self) -> LogIndex {
        let last = self.by_use.values().next_back().and_then(|id| self.sessions.get(id));
        last.map_or(LogIndex(0), |session| session.used)
    }

    /// Returns the sessions with large cached replies that no entry after `used` has used.
    pub(super) fn holders_of_replies(
        &self,
        used: LogIndex,
    ) -> impl Iterator<Item = (SessionId, Option<Owner>)> {
        // A live client leaves this much behind, and an ordered session the number of its last request.
        let idle_max = self.limits.shard_bytes / 2 / self.limits.sessions.max(1);
        let idle_max = idle_max.max(SESSION_REPLY_COST_BYTES);
        self.by_use.range(..=used).filter_map(move |(_, id)| {
            let session = self.sessions.get(id).filter(|it| it.used <= used)?;
            (session.replies.cost() > idle_max).then_some((*id, session.owner))
        })
    }

    /// Returns whether a request was applied and is not acknowledged yet.
    pub(crate) fn has_applied(&self, id: SessionId, request: RequestId) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.replies.get(request).is_some())
    }

    /// Returns the latest wall clock and the session clock.
    pub(crate) fn clocks(&self) -> (u64, u64) {
        (self.wall_ms, self.clock_ms)
    }

    /// Returns shared pointers to all current sessions. Later changes are made to copies.
    pub(crate) fn share(&self) -> Vec<(SessionId, Arc<Session>)> {
        self.sessions.iter().map(|(id, session)| (*id, session.clone())).collect()
    }

    /// Adds a session from a snapshot. Returns `false` if it conflicts with an existing session.
    pub(crate) fn insert(&mut self, id: SessionId, session: Session) -> bool {
        self.kept_bytes += session.replies.cost();
        self.open_requests += session.open_requests();
        self.update_last_key();
        self.by_use.insert(session.used, id).is_none()
            && self.sessions.insert(id, Arc::new(session)).is_none()
    }

    /// Opens a session for the entry at `index`.
    pub(crate) fn open(&mut self, index: LogIndex) -> SessionId {
        let id = SessionId(index.0);
        self.add(index, id, None);
        id
    }

    /// Opens the session `id` for `owner`. Returns `false` if the id is in use.
    pub(crate) fn open_owned(&mut self, index: LogIndex, id: SessionId, owner: Owner) -> bool {
        let is_free = !self.sessions.contains_key(&id);
        if is_free {
            self.add(index, id, Some(owner));
        }
        is_free
    }

    /// Returns whether the session `id` exists and belongs to an owner other than `owner`.
    pub(crate) fn is_foreign(&self, id: SessionId, owner: Option<Owner>) -> bool {
        id.is_owned() && self.sessions.get(&id).is_some_and(|session| session.owner != owner)
    }

    fn add(&mut self, index: LogIndex, id: SessionId, owner: Option<Owner>) {
        self.make_room(self.limits.sessions - 1);
        let session = Session {
            owner,
            used: index,
            used_ms: self.clock_ms,
            first: RequestId(1),
            replies: Replies::default(),
            indexes: None,
        };
        let is_new = self.insert(id, session);
        assert!(is_new, "the entry at {index} was already applied");
    }

    /// Decides whether to apply the request in the entry at `index`. A request that is `in_turn`
    /// and is the client's oldest outstanding request is admitted even if the session is full.
    pub(crate) fn admit(
        &mut self,
        index: LogIndex,
        id: SessionId,
        (request, in_turn): (RequestId, bool),
        first: RequestId,
    ) -> Admission {
        let limits = self.limits;
        let Some(session) = self.find_used(index, id, first) else {
            sometimes!(session_unknown);
            return Admission::UnknownSession;
        };
        if request < session.first {
            sometimes!(session_request_acknowledged);
            return Admission::Acknowledged;
        }
        if let Some(reply) = session.replies.get(request) {
            sometimes!(session_reply_gone, reply.is_none());
            return Admission::Duplicate(reply.map(Bytes::copy_from_slice));
        }
        if request.0.saturating_sub(session.first.0) >= limits.window {
            sometimes!(session_window_full);
            return Admission::WindowFull;
        }
        if session.is_full(&limits) && !(in_turn && request == session.first) {
            sometimes!(session_replies_full);
            return Admission::RepliesFull;
        }
        Admission::Apply
    }

    /// Records the reply to an admitted request that has been applied.
    pub(crate) fn applied(&mut self, id: SessionId, request: RequestId, reply: &[u8]) {
        let Some(session) = self.sessions.get_mut(&id).map(Arc::make_mut) else { return };
        let Self { kept_bytes, open_requests, limits, .. } = self;
        *open_requests -= session.open_requests();
        InUse { session, kept_bytes, open_requests, limits, rules: scope::rules() }
            .keep(request, reply);
        *open_requests += session.open_requests();
    }

    /// Returns true if an ordered entry with this number is applied or acknowledged.
    pub(crate) fn is_past(&self, id: SessionId, number: RequestId) -> bool {
        self.sessions.get(&id).is_some_and(|session| number <= session.last_in_order())
    }

    /// Decides whether to apply a command, without modifying the table.
    pub(crate) fn check_command(&self, id: SessionId, sequence: u64) -> Admission {
        let session = self.sessions.get(&id).filter(|it| it.owner.is_none() && !self.is_due(it));
        match session.map(|session| sequence.cmp(&session.first.0)) {
            None => Admission::UnknownSession,
            Some(Ordering::Less) => Admission::Duplicate(None),
            Some(Ordering::Equal) => Admission::Apply,
            Some(Ordering::Greater) => Admission::WindowFull,
        }
    }

    /// Records `count` commands, at least one, in the entries from `index` on.
    pub(super) fn applied_commands(&mut self, index: LogIndex, first: CommandHeader, count: u64) {
        let last = LogIndex(index.0 + (count - 1));
        let Some(mut found) = self.use_at(last, first.session) else { return };
        found.acknowledge(last, RequestId(first.sequence + count));
        if let Some(indexes) = &mut found.session.indexes {
            // A producer does not say which results it has.
            indexes.note(first.sequence, index, 0);
        }
    }

    /// Marks a session as used by the entry at `index`. Returns `false` if the session does not
    /// exist.
    pub(crate) fn keep_alive(&mut self, index: LogIndex, id: SessionId, first: RequestId) -> bool {
        self.find_used(index, id, first).is_some()
    }

    /// Drops a session. Returns `false` if it does not exist.
    pub(crate) fn close(&mut self, id: SessionId) -> bool {
        let was_there = self.sessions.get(&id).is_some_and(|found| !self.is_due(found));
        self.remove(id);
        was_there
    }

    /// Advances the session clock from a reading of the leader's wall clock.
    pub(crate) fn tick(&mut self, now_ms: u64) {
        let passed = now_ms.saturating_sub(self.wall_ms);
        // The first tick only records the wall clock, and does not advance the session clock.
        if self.wall_ms > 0 {
            let step = passed.min(self.limits.step_ms_max());
            self.clock_ms = self.clock_ms.saturating_add(step);
        }
        self.wall_ms = self.wall_ms.max(now_ms);
    }

    /// Returns the interval between ticks, or `None` if there are no sessions.
    pub(crate) fn tick_period(&self) -> Option<Duration> {
        let period_ms = (self.limits.idle_timeout_ms / SESSION_TICKS_PER_TIMEOUT).max(1);
        (!self.sessions.is_empty()).then_some(Duration::from_millis(period_ms))
    }

    /// Returns the wall clock time at which the next tick is due, or `None` if there are no
    /// sessions.
    pub(crate) fn tick_due_ms(&self) -> Option<u64> {
        let period_ms = (self.limits.idle_timeout_ms / SESSION_TICKS_PER_TIMEOUT).max(1);
        // The first tick is due immediately.
        let due = if self.wall_ms == 0 { 0 } else { self.wall_ms.saturating_add(period_ms) };
        (!self.sessions.is_empty()).then_some(due)
    }

    /// Sets new limits, which must be valid. Replies that are already cached are retained.
    pub(crate) fn configure(&mut self, limits: SessionLimits) {
        self.limits = limits;
        self.make_room(limits.sessions);
    }

    /// Frees a few expired sessions.
    pub(crate) fn sweep(&mut self) {
        self.sweep_after(1);
    }

    /// Frees as many sessions as a [sweep](Self::sweep) after each of `entries` entries would.
    pub(crate) fn sweep_after(&mut self, entries: usize) {
        for _ in 0..entries * SESSIONS_SWEPT_MAX {
            let Some(id) = self.next_expired() else { return };
            self.remove(id);
        }
    }

    /// Returns the session that a sweep would free next.
    pub(super) fn next_expired(&self) -> Option<SessionId> {
        let (_, id) = self.by_use.first_key_value()?;
        self.is_due(self.sessions.get(id)?).then_some(*id)
    }

    /// Returns `true` if a session has been idle for the timeout.
    fn is_due(&self, session: &Session) -> bool {
        self.clock_ms - session.used_ms >= self.limits.idle_timeout_ms
    }

    /// Looks up a session, marks it as used by the entry at `index` and acknowledges the replies
    /// below `first`.
    fn find_used(&mut self, index: LogIndex, id: SessionId, first: RequestId) -> Option<&Session> {
        let mut found = self.use_at(index, id)?;
        found.acknowledge(index, first);
        Some(found.session)
    }

    /// Looks up a session for the entry at `index`, and makes it the most recently used one.
    fn use_at(&mut self, index: LogIndex, id: SessionId) -> Option<InUse<'_>> {
        let session = self.sessions.get(&id)?;
        if self.is_due(session) {
            self.remove(id);
        } else if self.by_use.last_key_value().is_none_or(|(_, last)| *last != id) {
            self.by_use.remove(&session.used);
            self.update_last_key();
            self.by_use.insert(index, id);
        }
        let session = Arc::make_mut(self.sessions.get_mut(&id)?);
        (session.used, session.used_ms) = (index, self.clock_ms);
        let Self { kept_bytes, open_requests, limits, .. } = self;
        Some(InUse { session, kept_bytes, open_requests, limits, rules: scope::rules() })
    }

    /// Like [`SessionTable::use_at`], for an ordered request. Owned sessions accept none.
    pub(super) fn use_ordered(&mut self, index: LogIndex, id: SessionId) -> Option<InUse<'_>> {
        if self.is_foreign(id, None) { None } else { self.use_at(index, id) }
    }

    /// Starts to load the newest session into the CPU's cache. A shard among many seldom has another in use.
    #[inline]
    pub(crate) fn prefetch(&self) {
        let newest = self.sessions.last_key_value().zip(self.by_use.last_key_value());
        if let Some(((_, session), (used, _))) = newest {
            coracle_wal::prefetch::start_of(&**session);
            coracle_wal::prefetch::start_of(used);
        }
    }

    fn update_last_key(&mut self) {
        if let Some(last) = self.by_use.last_entry()
            && let Some(session) = self.sessions.get(last.get())
            && session.used != *last.key()
        {
            let id = last.remove();
            self.by_use.insert(session.used, id);
        }
    }

    /// Evicts the least recently used sessions until at most `sessions_max` remain.
    fn make_room(&mut self, sessions_max: u64) {
        while self.sessions.len() as u64 > sessions_max
            && let Some((_, id)) = self.by_use.first_key_value()
        {
            sometimes!(session_evicted);
            self.remove(*id);
        }
    }

    fn remove(&mut self, id: SessionId) {
        self.update_last_key();
        if let Some(session) = self.sessions.remove(&id) {
            self.by_use.remove(&session.used);
            self.kept_bytes -= session.replies.cost();
            self.open_requests -= session.open_requests();
        }
    }

    /// Checks the table's invariants.
    #[cfg(test)]
    pub(crate) fn assert_whole(&self) {
        assert_eq!(self.by_use.len(), self.sessions.len());
        assert!(self.sessions.len() as u64 <= self.limits.sessions);
        for (used, id) in self.by_use.iter().rev().skip(1) {
            assert_eq!(self.sessions[id].used, *used);
        }
        let mut sum = 0;
        for session in self.sessions.values() {
            assert!(session.used_ms <= self.clock_ms);
            assert!(session.replies.nth(0).is_none_or(|(request, _)| request >= session.first));
            sum += session.replies.cost();
        }
        assert_eq!(sum, self.kept_bytes);
        let open_requests = self.sessions.values().map(|session| session.open_requests());
        assert_eq!(open_requests.sum::<u64>(), self.open_requests);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: RequestId = RequestId(1);

    fn table(limits: SessionLimits) -> SessionTable {
        SessionTable::restored(limits, 1000, 0)
    }

    fn small() -> SessionLimits {
        SessionLimits {
            sessions: 2,
            window: 3,
            reply_bytes: 10,
            session_bytes: 2 * SESSION_REPLY_COST_BYTES,
            shard_bytes: 1000,
            idle_timeout_ms: 100,
        }
    }

    fn ask(
        table: &mut SessionTable,
        index: u64,
        id: SessionId,
        request: u64,
        first: u64,
    ) -> Admission {
        let request = (RequestId(request), false);
        let admission = table.admit(LogIndex(index), id, request, RequestId(first));
        table.assert_whole();
        admission
    }

    #[test]
    fn requests_come_in_any_order_within_the_window_and_once() {
        let mut table = table(small());
        let id = table.open(LogIndex(5));
        assert_eq!(id, SessionId(5));
        assert_eq!(ask(&mut table, 6, id, 3, 1), Admission::Apply);
        table.applied(id, RequestId(3), b"three");
        assert_eq!(ask(&mut table, 7, id, 4, 1), Admission::WindowFull);
        assert_eq!(ask(&mut table, 8, id, 1, 1), Admission::Apply);
        table.applied(id, FIRST, b"one");
        let three = Some(Bytes::from_static(b"three"));
        assert_eq!(ask(&mut table, 9, id, 3, 1), Admission::Duplicate(three.clone()));
        assert_eq!(ask(&mut table, 10, id, 2, 1), Admission::RepliesFull);
        assert_eq!(ask(&mut table, 11, id, 2, 2), Admission::Apply, "one is acknowledged");
        assert_eq!(ask(&mut table, 12, id, 1, 1), Admission::Acknowledged);
        assert_eq!(ask(&mut table, 13, id, 3, 1), Admission::Duplicate(three), "first stays");
        assert_eq!(ask(&mut table, 14, id, u64::MAX, u64::MAX), Admission::Apply);
    }

    /// Cached replies of later requests must not block the oldest request, and with it the whole
    /// session, forever.
    #[test]
    fn the_request_that_is_waited_for_longest_is_admitted_in_its_turn() {
        let mut table = table(small());
        let id = table.open(LogIndex(5));
        for request in [2, 3] {
            assert_eq!(ask(&mut table, 5 + request, id, request, 1), Admission::Apply);
            table.applied(id, RequestId(request), b"later");
        }
        assert_eq!(ask(&mut table, 9, id, 1, 1), Admission::RepliesFull);
        let in_turn = |request| (RequestId(request), true);
        assert_eq!(table.admit(LogIndex(10), id, in_turn(1), FIRST), Admission::Apply);
        table.applied(id, FIRST, b"oldest");
        table.assert_whole();
        let kept = Admission::Duplicate(Some(Bytes::from_static(b"oldest")));
        assert_eq!(table.admit(LogIndex(11), id, in_turn(1), FIRST), kept);
        assert_eq!(table.admit(LogIndex(12), id, in_turn(4), RequestId(2)), Admission::RepliesFull);
    }

    #[test]
    fn replies_that_are_too_large_leave_only_that_they_were() {
        let shard_bytes = 3 * SESSION_REPLY_COST_BYTES + 4;
        let mut table = table(SessionLimits { session_bytes: 1 << 20, shard_bytes, ..small() });
        let id = table.open(LogIndex(5));
        table.applied(id, FIRST, &[0; 11]); // exceeds the limit per reply
        assert_eq!(ask(&mut table, 6, id, 1, 1), Admission::Duplicate(None));
        table.applied(id, RequestId(2), &[0; 4]);
        let reply = Some(Bytes::from_static(&[0; 4]));
        assert_eq!(ask(&mut table, 7, id, 2, 1), Admission::Duplicate(reply.clone()));
        table.applied(id, RequestId(3), &[0; 1]); // exceeds the limit per shard
        assert_eq!(ask(&mut table, 8, id, 3, 1), Admission::Duplicate(None));
        assert_eq!(ask(&mut table, 9, id, 4, 4), Admission::Apply);
        table.applied(id, RequestId(4), &[0; 4]); // all others were acknowledged
        assert_eq!(ask(&mut table, 10, id, 4, 4), Admission::Duplicate(reply));
    }

    #[test]
    fn idle_sessions_go_with_the_tick_and_used_ones_stay() {
        let mut table = table(small());
        let (one, two) = (table.open(LogIndex(5)), table.open(LogIndex(6)));
        for (at, now) in [(7, 1025), (8, 1050), (9, 1075)] {
            table.tick(now);
            assert!(table.keep_alive(LogIndex(at), two, FIRST));
        }
        table.tick(1099);
        table.sweep();
        assert_eq!(table.share().len(), 2);
        table.tick(1100);
        assert!(!table.close(one), "not found, swept or not");
        table.tick(900);
        assert_eq!(table.clocks(), (1100, 100), "clocks never go back");
        table.tick(1 << 60);
        assert_eq!(table.clocks(), (1 << 60, 125), "a jump counts as a quarter");
        assert!(table.keep_alive(LogIndex(10), two, FIRST));
        table.assert_whole();
    }

    #[test]
    fn a_clock_is_wanted_while_there_are_sessions() {
        let mut table = SessionTable::default();
        assert_eq!(table.tick_due_ms(), None);
        let id = table.open(LogIndex(1));
        assert_eq!(table.tick_due_ms(), Some(0), "any, for the first time");
        table.configure(small());
        table.tick(5000);
        assert_eq!(table.tick_due_ms(), Some(5000 + 100 / SESSION_TICKS_PER_TIMEOUT));
        table.tick(u64::MAX);
        assert_eq!(table.tick_due_ms(), Some(u64::MAX));
        assert!(table.close(id));
        assert_eq!(table.tick_due_ms(), None);
    }

    #[test]
    fn the_session_unused_for_longest_makes_room() {
        let mut table = table(small());
        let (one, two) = (table.open(LogIndex(5)), table.open(LogIndex(6)));
        assert!(table.keep_alive(LogIndex(7), one, FIRST));
        let three = table.open(LogIndex(8));
        table.assert_whole();
        assert_eq!(ask(&mut table, 9, two, 1, 1), Admission::UnknownSession);
        table.configure(SessionLimits { sessions: 1, ..small() });
        table.assert_whole();
        assert_eq!(ask(&mut table, 10, one, 1, 1), Admission::UnknownSession);
        assert_eq!(ask(&mut table, 11, three, 1, 1), Admission::Apply);
    }

    #[test]
    fn a_snapshot_keeps_what_it_was_given() {
        let mut table = table(small());
        let id = table.open(LogIndex(5));
        table.applied(id, FIRST, b"one");
        let shared = table.share();
        let before = shared[0].1.as_ref().clone();
        assert_eq!(ask(&mut table, 6, id, 2, 2), Admission::Apply);
        table.applied(id, RequestId(2), b"two");
        assert_eq!(*shared[0].1, before);
    }
}
