//! [`Sessions`]: a wrapper that adds client sessions to a state machine.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};

use crate::limits::SESSION_RUN_ENTRIES_MAX;
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::{HookCall, HookTimes, LeaderHook};
use crate::machine::layers::Layer;
use crate::machine::layers::forward::{Framing, apply_inner, prepend};
use crate::machine::layers::session::codec::{APPLIED_BYTE, Entry, SessionReply, VERSION};
use crate::machine::layers::session::ordered::{
    CommandHeader, Header, OrderedEntry, RequestHeader,
};
use crate::machine::layers::session::table::{Admission, InUse, Table};
use crate::machine::layers::session::{
    Cancellation, KnownIndexes, Owner, RequestId, RoundHeader, SessionId, SessionLimits,
    settles_outcome,
};
use crate::machine::layers::snapshots::Snapshots;
use crate::machine::layers::stack::why_dropped;
use crate::machine::replies::RunReplies;
use crate::machine::versions::{self, Schema, scope};
use crate::{
    Apply, ApplyRun, LogIndex, Restore, SnapshotError, SnapshotStream, StateMachine, Term,
};

/// Adds client sessions to a state machine. See the [module](super) documentation.
///
/// It applies [`Entry`] payloads and replies with a [`SessionReply`]. Queries are passed to the
/// inner machine unchanged. They have no side effects, so a client can always retry them.
#[derive(Debug)]
pub struct Sessions<M> {
    machine: M,
    table: Table,
    framing: Framing<VERSION>,
    snapshots: Snapshots<Table>,
    lag: ClockLag,
    /// The machine version that starts the sessions.
    since: u32,
}

/// Local state of a leader whose wall clock lags behind the latest tick. It is not replicated.
#[derive(Debug, Default)]
struct ClockLag {
    /// The leader's term, and its wall clock time when it last proposed a tick or first noticed
    /// that its clock lags.
    since: Cell<Option<(Term, u64)>>,
}

impl ClockLag {
    /// Returns the timestamp to propose in a tick entry, if the wall clock lags and a tick is due.
    fn tick(&self, call: HookCall, table: &Table) -> Option<u64> {
        let latest_ms = table.clocks().0;
        let period_ms = table.tick_period()?.as_millis() as u64;
        if call.unix_ms >= latest_ms {
            self.since.set(None);
            return None;
        }
        match self.since.get() {
            Some((term, since_ms)) if term == call.term && since_ms <= call.unix_ms => {
                let passed_ms = call.unix_ms - since_ms;
                // Hook calls are scheduled on the monotonic clock, so a full period may look
                // slightly shorter on the wall clock.
                if passed_ms < period_ms / 2 {
                    return None;
                }
                self.since.set(Some((call.term, call.unix_ms)));
                Some(latest_ms.saturating_add(passed_ms))
            }
            _ => {
                self.since.set(Some((call.term, call.unix_ms)));
                None
            }
        }
    }
}

impl<M: StateMachine> Sessions<M> {
    /// Wraps `machine`, which must be empty. Every entry of the shard, from the first one on, must
    /// be an [`Entry`]. Other payloads are rejected as malformed.
    pub fn new(machine: M) -> Self {
        Self::wrap(machine, false)
    }

    /// Wraps a state machine that has already been used without sessions. Payloads and snapshots
    /// that are not in the session format are passed to the machine unchanged, and its replies to
    /// them are returned unchanged.
    ///
    /// The machine's own payloads must not begin with a byte from `0xE0` to `0xEF`, and its
    /// snapshots must not begin with `CSE1`. All nodes must have this layer before the first
    /// session entry is proposed.
    pub fn over_old_log(machine: M) -> Self {
        Self::wrap(machine, true)
    }

    /// Like [`Sessions::over_old_log`], but all payloads pass until `version` is in effect.
    #[doc(hidden)]
    pub fn since(version: u32, machine: M) -> Self {
        Self { since: version, ..Self::over_old_log(machine) }
    }

    fn wrap(machine: M, passes_through: bool) -> Self {
        let (framing, snapshots) = (Framing { passes_through }, Snapshots::new(passes_through));
        Self {
            machine,
            table: Table::default(),
            framing,
            snapshots,
            lag: ClockLag::default(),
            since: 1,
        }
    }

    /// Returns true if all entries still go to the machine unchanged.
    #[inline]
    fn is_off(&self) -> bool {
        self.since > 1 && versions::in_effect() < self.since
    }

    /// Returns the inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    pub(crate) fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Returns the shard's current session limits.
    pub fn limits(&self) -> SessionLimits {
        self.table.limits()
    }

    /// Returns the number of sessions.
    pub fn count(&self) -> usize {
        self.table.len()
    }

    fn apply_entry(
        &mut self,
        entry: Apply<'_>,
        (decoded, owned): (Entry, Option<(Owner, SessionId)>),
        reply: &mut BytesMut,
    ) {
        let owner = owned.map(|(owner, _)| owner);
        if decoded.session().is_some_and(|session| self.table.is_foreign(session, owner)) {
            return SessionReply::UnknownSession.encode(reply);
        }
        let index = entry.index;
        let in_turn = matches!(decoded, Entry::RequestInTurn { .. });
        let done_if = |done: bool| match done {
            true => SessionReply::Done,
            false => SessionReply::UnknownSession,
        };
        let answer = match decoded {
            Entry::Plain(payload) => {
                apply_inner(&mut self.machine, entry, &payload, APPLIED_BYTE, reply);
                return;
            }
            Entry::Request { session, request, first, payload }
            | Entry::RequestInTurn { session, request, first, payload } => {
                match self.table.admit(index, session, (request, in_turn), first) {
                    Admission::Apply => {
                        let inner =
                            apply_inner(&mut self.machine, entry, &payload, APPLIED_BYTE, reply);
                        self.table.applied(session, request, inner);
                        return;
                    }
                    refused => refusal(refused),
                }
            }
            Entry::Open => {
                let session = match owned {
                    None => Some(self.table.open(index)),
                    Some((owner, id)) => self.table.open_owned(index, id, owner).then_some(id),
                };
                let limits = self.table.limits();
                session.map_or(SessionReply::Malformed, |session| SessionReply::Opened {
                    session,
                    limits,
                })
            }
            Entry::KeepAlive { session, first } => {
                done_if(self.table.keep_alive(index, session, first))
            }
            Entry::Close { session } => done_if(self.table.close(session)),
            Entry::Tick { now_ms } => {
                self.table.tick(now_ms);
                SessionReply::Done
            }
            Entry::Configure(limits) => {
                self.table.configure(limits);
                SessionReply::Done
            }
        };
        answer.encode(reply);
    }

    fn apply_command(&mut self, entry: Apply<'_>, header: CommandHeader, reply: &mut BytesMut) {
        let CommandHeader { session, sequence, bytes } = header;
        if self.table.is_foreign(session, None) {
            return SessionReply::UnknownSession.encode(reply);
        }
        let admission = self.table.check_command(session, sequence);
        if admission != Admission::Apply {
            self.table.keep_alive(entry.index, session, RequestId(1));
            return refusal(admission).encode(reply);
        }
        self.table.applied_commands(entry.index, header, 1);
        apply_inner(&mut self.machine, entry, &entry.payload.slice(bytes..), APPLIED_BYTE, reply);
    }

    fn apply_request(&mut self, entry: Apply<'_>, header: RequestHeader, reply: &mut BytesMut) {
        let Some(mut session) = self.table.use_ordered(entry.index, header.session) else {
            return SessionReply::UnknownSession.encode(reply);
        };
        match session.admit(entry.index, header) {
            Admission::Apply => {
                let payload = entry.payload.slice(header.bytes..);
                let inner = apply_inner(&mut self.machine, entry, &payload, APPLIED_BYTE, reply);
                session.applied(header.request, inner);
            }
            refused => refusal(refused).encode(reply),
        }
    }

    fn cancel(&mut self, index: LogIndex, cancellation: Cancellation) -> SessionReply {
        let Cancellation { session, request, first, token } = cancellation;
        let header = RequestHeader { session, request, first, is_call: true, bytes: 0 };
        let Some(mut session) = self.table.use_ordered(index, session) else {
            return SessionReply::UnknownSession;
        };
        match session.admit(index, header) {
            Admission::Apply => {
                session.applied(request, &token);
                SessionReply::Applied(Bytes::copy_from_slice(&token))
            }
            refused => refusal(refused),
        }
    }

    /// Applies the leading ordered requests of `run` that belong to one session. `keep` is like
    /// [`RunReplies::offer`]. Returns whether the run may go on, or `None` if the next entry must be
    /// applied alone.
    #[inline]
    fn apply_requests(
        &mut self,
        run: &mut ApplyRun<'_>,
        reply: &mut BytesMut,
        keep: impl FnMut(Option<u8>, &[u8]) -> bool,
    ) -> Option<bool> {
        let (start, head) = (run.next_index(), run.peek().next()?);
        let (header, members) = match self.table.round.peek(start, head, 0) {
            Some((Header::Request(header), members)) => (header, members),
            _ => (RequestHeader::decode(head)?, 0),
        };
        // A sweep makes room for replies, so every replica must sweep between the same entries.
        if self.table.next_expired().is_some() {
            return None;
        }
        let goes_on = self.apply_in_session(header, members, run, reply, keep).is_some();
        self.table.round.advance(members.min((run.next_index().0 - start.0) as usize));
        Some(goes_on)
    }

    /// Applies requests with a single lookup of their session. `header` is that of the first. Up to
    /// `members` entries belong to the open round. Returns `None` if the run must end.
    #[inline]
    fn apply_in_session(
        &mut self,
        mut header: RequestHeader,
        mut members: usize,
        run: &mut ApplyRun<'_>,
        reply: &mut BytesMut,
        mut keep: impl FnMut(Option<u8>, &[u8]) -> bool,
    ) -> Option<()> {
        let (mut index, mut entry) = run.next()?;
        let Some(mut session) = self.table.use_ordered(index, header.session) else {
            SessionReply::UnknownSession.encode(reply);
            return keep(None, reply).then(|| reply.clear());
        };
        loop {
            match session.admit(index, header) {
                Admission::Apply => {
                    self.machine.apply_borrowed(run, &entry[header.bytes..], reply);
                    session.applied(header.request, reply);
                    if !keep(Some(APPLIED_BYTE), reply) {
                        prepend(APPLIED_BYTE, reply);
                        return None;
                    }
                }
                refused => {
                    refusal(refused).encode(reply);
                    keep(None, reply).then_some(())?;
                }
            }
            reply.clear();
            let next = run.peek().next().unwrap_or_default();
            if members > 1 && next.first() == Some(&RoundHeader::CALL) {
                members -= 1;
                header.request.0 += 1;
            } else if members == 0
                && let Some(next) =
                    RequestHeader::decode(next).filter(|it| it.session == header.session)
            {
                header = next;
            } else {
                return Some(());
            }
            (index, entry) = run.next()?;
        }
    }

    /// Applies the leading entries of `run` that can be handled as a group. `head` is the first of
    /// them. Returns `true` if the whole group was consumed.
    fn apply_group(&mut self, head: &[u8], run: &mut ApplyRun<'_>, scratch: &mut BytesMut) -> bool {
        if let Some(goes_on) = self.apply_requests(run, scratch, |_, _| true) {
            return goes_on;
        }
        let entries = run.peek().take(SESSION_RUN_ENTRIES_MAX);
        let (command, members) = match self.table.round.peek(run.next_index(), head, 0) {
            Some((Header::Command(header), members)) => (Some(header), members),
            _ => (CommandHeader::decode(head), 0),
        };
        let command = command
            .filter(|it| self.table.check_command(it.session, it.sequence) == Admission::Apply);
        let (count, header_bytes) = if let Some(command) = command {
            let count = match members {
                0 => command.count_consecutive(entries),
                _ => entries
                    .take(members)
                    .take_while(|it| it.first() == Some(&RoundHeader::COMMAND))
                    .count(),
            };
            (count, command.bytes)
        } else if let header @ Some(bytes) = self.framing.header_bytes(head) {
            (entries.take_while(|entry| self.framing.header_bytes(entry) == header).count(), bytes)
        } else {
            return run.narrow(1, 0, |run| run.apply_each(self, scratch)) == 1;
        };
        let taken = run.narrow(count, header_bytes, |run| self.machine.apply_run(run, scratch));
        scratch.clear();
        if let Some(first) = command.filter(|_| taken > 0) {
            let index = LogIndex(run.next_index().0 - taken as u64);
            self.table.applied_commands(index, first, taken as u64);
            self.table.round.advance(members.min(taken));
        }
        self.table.sweep_after(taken);
        taken == count
    }
}

/// Returns the reply to a request that is not applied.
fn refusal(admission: Admission) -> SessionReply {
    match admission {
        Admission::Apply => unreachable!("the request was admitted"),
        Admission::Duplicate(Some(kept)) => SessionReply::Duplicate(kept),
        Admission::Duplicate(None) => SessionReply::ReplyGone,
        Admission::UnknownSession => SessionReply::UnknownSession,
        Admission::Acknowledged => SessionReply::Acknowledged,
        Admission::WindowFull => SessionReply::WindowFull,
        Admission::RepliesFull => SessionReply::RepliesFull,
    }
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        if self.framing.bypasses(entry.payload) || self.is_off() || scope::is_timer() {
            self.machine.apply(entry, reply);
        } else if let Some(header) = self
            .table
            .round
            .take(entry.index, entry.payload)
            .or_else(|| Header::decode(entry.payload))
        {
            match header {
                Header::Request(header) => self.apply_request(entry, header, reply),
                Header::Command(header) => self.apply_command(entry, header, reply),
            }
        } else if let Some(cancellation) = Cancellation::decode(entry.payload) {
            self.cancel(entry.index, cancellation).encode(reply);
        } else if let Some(session) = KnownIndexes::decode_request(entry.payload) {
            let indexes = self.table.use_ordered(entry.index, session).map(InUse::indexes);
            indexes.map_or(SessionReply::UnknownSession, SessionReply::Applied).encode(reply);
        } else {
            match Entry::decode_owned(entry.payload) {
                Ok(decoded) => self.apply_entry(entry, decoded, reply),
                Err(_) => {
                    sometimes!(session_entry_malformed);
                    SessionReply::Malformed.encode(reply);
                }
            }
        }
        self.table.sweep();
    }

    /// Passes consecutive commands of one session to the inner machine as one run, with a single
    /// lookup. Consecutive plain entries also form a run.
    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        if self.is_off() {
            return self.machine.apply_run(run, scratch);
        }
        while let Some(head) = run.peek().next()
            && self.apply_group(head, run, scratch)
        {}
    }

    fn apply_answered(
        &mut self,
        run: &mut ApplyRun<'_>,
        replies: &mut RunReplies,
        scratch: &mut BytesMut,
    ) {
        if self.is_off() {
            self.machine.apply_answered(run, replies, scratch);
        } else if self
            .apply_requests(run, scratch, |status, it| replies.offer(status, it))
            .is_none()
        {
            // The members after a round's first entry can take the faster path.
            let starts_round =
                matches!(run.peek().next().and_then(RoundHeader::split), Some((Some(_), _)));
            let count = if starts_round { 1 } else { usize::MAX };
            run.narrow(count, 0, |run| run.answer_each(self, replies, scratch));
        }
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.machine.query(request, reply);
    }

    fn read(&self, payload: &Bytes, reply: &mut BytesMut) {
        if self.is_off() {
            self.machine.read(payload, reply);
        } else if !self.framing.read(&self.machine, payload, reply) {
            SessionReply::Malformed.encode(reply);
        }
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        self.framing.prefetch(&self.machine, payloads);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        if self.framing.bypasses(payload) || scope::is_timer() {
            return self.machine.frees_space(payload);
        }
        if let Some(inner) = OrderedEntry::payload_of(payload) {
            return self.machine.frees_space(&payload.slice_ref(inner));
        }
        match Entry::decode_owned(payload).map(|(entry, _)| entry) {
            Ok(
                Entry::Plain(payload)
                | Entry::Request { payload, .. }
                | Entry::RequestInTurn { payload, .. },
            ) => self.machine.frees_space(&payload),
            // A tick expires idle sessions.
            Ok(Entry::Close { .. } | Entry::Tick { .. }) => true,
            // A client needs a session in order to delete data.
            Ok(Entry::Open | Entry::KeepAlive { .. }) => true,
            Ok(Entry::Configure(_)) => false,
            // Deletes may be waiting behind the call.
            Err(_) => settles_outcome(payload),
        }
    }

    fn memory_bytes(&self) -> u64 {
        self.machine.memory_bytes().saturating_add(self.table.kept_bytes())
    }

    /// Reports only the inner machine's memory growth. Sessions have their own limits, and a client
    /// must be able to open one at the memory limit in order to delete data. A retry of an applied
    /// request counts as zero, so that it is admitted and gets the cached reply.
    fn memory_growth(&self, payload: &Bytes) -> u64 {
        if self.framing.bypasses(payload) {
            return self.machine.memory_growth(payload);
        }
        if let Ok(ordered) = OrderedEntry::decode(payload) {
            let number = match ordered {
                OrderedEntry::Command { sequence, .. } => RequestId(sequence),
                OrderedEntry::Request { request, .. } | OrderedEntry::Call { request, .. } => {
                    request
                }
            };
            let is_past = self.table.is_past(ordered.session(), number);
            return if is_past { 0 } else { self.machine.memory_growth(ordered.payload()) };
        } else if let Some(inner) = OrderedEntry::payload_of(payload) {
            return self.machine.memory_growth(&payload.slice_ref(inner));
        }
        match Entry::decode_owned(payload).map(|(entry, _)| entry) {
            Ok(Entry::Plain(payload)) => self.machine.memory_growth(&payload),
            Ok(
                Entry::Request { session, request, payload, .. }
                | Entry::RequestInTurn { session, request, payload, .. },
            ) if !self.table.has_applied(session, request) => self.machine.memory_growth(&payload),
            _ => 0,
        }
    }

    fn schema(&self) -> Schema {
        let framing = self.framing;
        let header_bytes = move |entry: &[u8]| {
            framing
                .header_bytes(entry)
                .or_else(|| Some(entry.len() - OrderedEntry::payload_of(entry)?.len()))
        };
        let schema =
            self.machine.schema().after_header(
                header_bytes,
                move |entry| match Entry::decode_owned(entry).map(|(entry, _)| entry) {
                    Ok(
                        Entry::Plain(payload)
                        | Entry::Request { payload, .. }
                        | Entry::RequestInTurn { payload, .. },
                    ) => Ok(Some(payload)),
                    Ok(_) => Ok(None),
                    Err(_) if settles_outcome(entry) => Ok(None),
                    Err(_) if framing.passes_through => Err(why_dropped(Layer::SessionsOverOldLog)),
                    Err(_) => Err(why_dropped(Layer::Sessions)),
                },
            );
        if self.since > 1 { schema.new_in(self.since, Entry::has_prefix) } else { schema }
    }

    fn migrate(&mut self, version: u32) {
        self.machine.migrate(version);
    }

    fn digest(&self) -> Option<Digest> {
        self.machine.digest()
    }

    fn gauges(&self, gauges: &mut Gauges) {
        self.machine.gauges(gauges);
    }

    fn is_self_contained(&self) -> bool {
        self.machine.is_self_contained()
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.snapshots.snapshot(&self.table, &mut self.machine)
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.snapshots.restore(part, &mut self.table, &mut self.machine)
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

/// Drives the session clock by periodically proposing the leader's wall clock while sessions exist.
///
/// The wall clock may lag behind the latest tick, because a previous leader's clock was ahead or
/// this clock was set back. Proposing it would then have no effect until it caught up. In that
/// case, the leader proposes the latest tick plus the time elapsed since its last call.
impl<M: StateMachine> LeaderHook for Sessions<M> {
    fn times(&self) -> HookTimes {
        let inner = HookTimes::of(self.machine.hook());
        let own = self.table.tick_period().filter(|_| inner.every.is_none());
        HookTimes { every: inner.every.or(own), ..inner }.or_at(self.table.tick_due_ms())
    }

    fn call(&self, call: HookCall) -> Vec<Bytes> {
        let mut payloads = self.framing.call_hook(&self.machine, call);
        if let Some(now_ms) = self.lag.tick(call, &self.table) {
            payloads.push(Entry::Tick { now_ms }.encode());
        } else if self.table.tick_due_ms().is_some_and(|due| due <= call.unix_ms) {
            payloads.push(Entry::Tick { now_ms: call.unix_ms }.encode());
        }
        payloads
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ShardId;
    use crate::machine::layers::testing::{self, Nothing};

    /// Sessions must expire without waiting for all clocks to catch up with a previous leader whose
    /// clock was ahead.
    #[test]
    fn idle_sessions_expire_although_a_clock_was_ahead() {
        let mut machine = Sessions::new(Nothing);
        let mut index = 0;
        let mut apply = |machine: &mut Sessions<Nothing>, payload: Bytes| {
            index += 1;
            testing::apply(machine, index, &payload);
        };
        let limits = SessionLimits { idle_timeout_ms: 1000, ..SessionLimits::default() };
        for entry in [Entry::Configure(limits), Entry::Tick { now_ms: 1 << 50 }, Entry::Open] {
            apply(&mut machine, entry.encode());
        }
        let times = machine.times();
        let every = times.every.expect("called by a clock that does not jump");
        let mut unix_ms = 1 << 40;
        let mut periods = 0;
        while machine.count() > 0 {
            let call = HookCall { shard: ShardId(0), term: Term(2), unix_ms, interval: true };
            machine.call(call).into_iter().for_each(|payload| apply(&mut machine, payload));
            unix_ms += every.as_millis() as u64;
            periods += 1;
            assert!(periods < 20, "it is idle for long enough");
        }
        assert!(periods >= 10, "{periods} periods are not the timeout");
        assert_eq!(machine.times(), HookTimes::NEVER);
    }
}
