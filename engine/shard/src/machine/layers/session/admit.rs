//! [`ShardSessions`]: decodes an entry, and decides whether its command reaches the machine.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, Term};
use coracle_wal::sometimes;

use super::abandoned::Watch;
use super::codec::{APPLIED_BYTE, Entry, MALFORMED_BYTE, SessionReply, VERSION};
use super::ordered::{CommandHeader, Header, OrderedEntry, RequestHeader};
use super::table::{Admission, InUse, SessionTable};
use super::{Cancellation, KnownIndexes, RequestId, SessionId, settles_outcome};
use crate::machine::contract::Apply;
use crate::machine::digests;
use crate::machine::hook::{HookCall, HookTimes};
use crate::machine::layers::Layer;
use crate::machine::layers::framing::{Delivery, Framing};
use crate::machine::layers::snapshots::Snapshots;
use crate::machine::layers::stack::why_dropped;
use crate::machine::versions::{self, Schema};

/// The sessions of a shard. They never call its machine.
pub struct ShardSessions {
    pub table: SessionTable,
    pub(crate) framing: Framing<VERSION, MALFORMED_BYTE>,
    pub(crate) snapshots: Snapshots<SessionTable>,
    /// The machine version that starts the sessions.
    pub(crate) since: u32,
    lag: ClockLag,
    watch: Watch,
}

/// Where a session keeps the reply to a request that it has admitted.
pub(crate) enum ReplySlot<'a> {
    Ordered(InUse<'a>, RequestId),
    Unordered(&'a mut SessionTable, SessionId, RequestId),
    /// The command is from this producer's session, which keeps no replies.
    Dropped(SessionId),
}

impl ReplySlot<'_> {
    #[inline]
    pub(crate) fn record(self, reply: &[u8]) {
        match self {
            Self::Ordered(mut session, request) => session.applied(request, reply),
            Self::Unordered(table, session, request) => table.applied(session, request, reply),
            Self::Dropped(_) => {}
        }
    }
}

/// The command for the machine, or the reply of the sessions themselves.
type Admitted<'a> = Result<(Bytes, Option<ReplySlot<'a>>), SessionReply>;

impl ShardSessions {
    pub(crate) fn new(layer: Layer, since: u32) -> Self {
        let (framing, snapshots) = (Framing { layer }, Snapshots::new(!layer.is_strict()));
        let since = if layer.is_strict() { 1 } else { since };
        let (table, lag, watch) = Default::default();
        Self { table, framing, snapshots, since, lag, watch }
    }

    /// Returns sessions that admit the same entries as these.
    pub(crate) fn fork(&self) -> Box<Self> {
        Box::new(Self { table: self.table.clone(), ..Self::new(self.framing.layer, self.since) })
    }

    /// Returns true if all entries still go to the machine unchanged.
    #[inline]
    pub(crate) fn is_off(&self) -> bool {
        self.since > 1 && versions::in_effect() < self.since
    }

    /// Applies the sessions' part of `entry`. The caller then applies any command, records its reply
    /// in the slot, and [sweeps](SessionTable::sweep).
    #[inline]
    pub(crate) fn admit(
        &mut self,
        Apply { index, payload, .. }: Apply<'_>,
        reply: &mut BytesMut,
    ) -> (Delivery, Option<ReplySlot<'_>>) {
        if self.framing.bypasses(payload) || self.is_off() {
            return (Delivery::Unchanged, None);
        }
        let admitted =
            match self.table.round.take(index, payload).or_else(|| Header::decode(payload)) {
                Some(Header::Request(header)) => self
                    .admit_request(index, header)
                    .map(|slot| (payload.slice(header.bytes..), Some(slot))),
                Some(Header::Command(header)) => self.admit_command(index, header, payload),
                None => self.admit_other(index, payload),
            };
        match admitted {
            Ok((command, slot)) => return (Delivery::Command(APPLIED_BYTE, command), slot),
            Err(answer) => answer.encode(reply),
        }
        (Delivery::Answered, None)
    }

    #[inline]
    fn admit_request(
        &mut self,
        index: LogIndex,
        header: RequestHeader,
    ) -> Result<ReplySlot<'_>, SessionReply> {
        let Some(mut session) = self.table.use_ordered(index, header.session) else {
            return Err(SessionReply::UnknownSession);
        };
        match session.admit(index, header) {
            Admission::Apply => Ok(ReplySlot::Ordered(session, header.request)),
            refused => Err(refusal(index, refused)),
        }
    }

    fn admit_command(
        &mut self,
        at: LogIndex,
        header: CommandHeader,
        entry: &Bytes,
    ) -> Admitted<'_> {
        let CommandHeader { session, sequence, bytes } = header;
        if self.table.is_foreign(session, None) {
            return Err(SessionReply::UnknownSession);
        }
        let admission = self.table.check_command(session, sequence);
        if admission != Admission::Apply {
            self.table.keep_alive(at, session, RequestId(1));
            return Err(refusal(at, admission));
        }
        self.table.applied_commands(at, header, 1);
        Ok((entry.slice(bytes..), Some(ReplySlot::Dropped(session))))
    }

    fn admit_other(&mut self, index: LogIndex, entry: &Bytes) -> Admitted<'_> {
        if let Some(Cancellation { session, request, first, token }) = Cancellation::decode(entry) {
            let header = RequestHeader { session, request, first, is_call: true, bytes: 0 };
            self.admit_request(index, header)?.record(&token);
            return Err(SessionReply::Applied(Bytes::copy_from_slice(&token)));
        }
        let table = &mut self.table;
        if let Some(session) = KnownIndexes::decode_request(entry) {
            let indexes = table.use_ordered(index, session).map(InUse::indexes);
            return Err(indexes.map_or(SessionReply::UnknownSession, SessionReply::Applied));
        }
        let Ok((decoded, owned)) = Entry::decode_owned(entry) else {
            sometimes!(session_entry_malformed);
            return Err(SessionReply::Malformed);
        };
        if decoded.session().is_some_and(|id| table.is_foreign(id, owned.map(|(owner, _)| owner))) {
            return Err(SessionReply::UnknownSession);
        }
        let in_turn = matches!(decoded, Entry::RequestInTurn { .. });
        let done_if = |done| if done { SessionReply::Done } else { SessionReply::UnknownSession };
        Err(match decoded {
            Entry::Plain(payload) => return Ok((payload, None)),
            Entry::Request { session, request, first, payload }
            | Entry::RequestInTurn { session, request, first, payload } => {
                match table.admit(index, session, (request, in_turn), first) {
                    Admission::Apply => {
                        return Ok((payload, Some(ReplySlot::Unordered(table, session, request))));
                    }
                    refused => refusal(index, refused),
                }
            }
            Entry::Open => {
                let session = match owned {
                    None => table.open(index),
                    Some((owner, id)) if table.open_owned(index, id, owner) => id,
                    Some(_) => return Err(SessionReply::Malformed),
                };
                SessionReply::Opened { session, limits: table.limits() }
            }
            Entry::KeepAlive { session, first } => done_if(table.keep_alive(index, session, first)),
            Entry::Close { session } => done_if(table.close(session)),
            Entry::Tick { now_ms } => {
                table.tick(now_ms);
                SessionReply::Done
            }
            Entry::Configure(limits) => {
                table.configure(limits);
                SessionReply::Done
            }
        })
    }
}

/// Returns the reply to the request at `index`, which is not applied. The replicas may compare that.
pub(super) fn refusal(index: LogIndex, admission: Admission) -> SessionReply {
    digests::sample_unadmitted(index);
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

/// The work of a leader. `machine` answers the same question for the command in an entry.
impl ShardSessions {
    pub(crate) fn frees_space(&self, payload: &Bytes, machine: &dyn Fn(&Bytes) -> bool) -> bool {
        if self.framing.bypasses(payload) {
            return machine(payload);
        }
        if let Some(inner) = OrderedEntry::payload_of(payload) {
            return machine(&payload.slice_ref(inner));
        }
        match Entry::decode_owned(payload).map(|(entry, _)| entry) {
            Ok(Entry::Configure(_)) => false,
            // A tick expires idle sessions, and a client needs a session in order to delete data.
            Ok(entry) => entry.into_command().is_none_or(|command| machine(&command)),
            // Deletes may be waiting behind the call.
            Err(_) => settles_outcome(payload),
        }
    }

    /// Reports only the machine's memory growth. Sessions have their own limits, and a client
    /// must be able to open one at the memory limit in order to delete data. A retry of an applied
    /// request counts as zero, so that it is admitted and gets the cached reply.
    pub(crate) fn memory_growth(&self, payload: &Bytes, machine: &dyn Fn(&Bytes) -> u64) -> u64 {
        if self.framing.bypasses(payload) {
            return machine(payload);
        }
        if let Ok(ordered) = OrderedEntry::decode(payload) {
            let number = match ordered {
                OrderedEntry::Command { sequence, .. } => RequestId(sequence),
                OrderedEntry::Request { request, .. } | OrderedEntry::Call { request, .. } => {
                    request
                }
            };
            let is_past = self.table.is_past(ordered.session(), number);
            return if is_past { 0 } else { machine(ordered.payload()) };
        } else if let Some(inner) = OrderedEntry::payload_of(payload) {
            return machine(&payload.slice_ref(inner));
        }
        match Entry::decode_owned(payload).map(|(entry, _)| entry) {
            Ok(Entry::Plain(payload)) => machine(&payload),
            Ok(
                Entry::Request { session, request, payload, .. }
                | Entry::RequestInTurn { session, request, payload, .. },
            ) if !self.table.has_applied(session, request) => machine(&payload),
            _ => 0,
        }
    }

    /// Returns a function that finds the command in the usual kinds of entry, without any state.
    pub(crate) fn header_bytes(&self) -> impl Fn(&[u8]) -> Option<usize> + use<> {
        let framing = self.framing;
        move |entry| {
            if let Some(bytes) = framing.header_bytes(entry) {
                return Some(bytes);
            }
            Some(entry.len() - OrderedEntry::payload_of(entry)?.len())
        }
    }

    pub(crate) fn schema(&self, machine: Schema) -> Schema {
        let framing = self.framing;
        let unwrap = move |entry: &Bytes| match Entry::decode_owned(entry) {
            Ok((entry, _)) => Ok(entry.into_command()),
            Err(_) if !settles_outcome(entry) => Err(why_dropped(framing.layer)),
            _ => Ok(None),
        };
        let schema = machine.behind_ids().after_header(self.header_bytes(), unwrap);
        if self.since > 1 { schema.new_in(self.since, Entry::has_prefix) } else { schema }
    }

    /// Adds the ticks of the session clock, which runs only while sessions exist.
    #[inline]
    pub(crate) fn times(&self, machine: HookTimes) -> HookTimes {
        let every = machine.every.or_else(|| self.table.tick_period());
        HookTimes { every, ..machine }
            .or_at(self.table.tick_due_ms())
            .or_at(self.watch.due_ms(&self.table))
    }

    /// Turns the machine's proposals into entries, and adds a tick if one is due.
    pub(crate) fn propose(&self, call: HookCall, payloads: &mut Vec<Bytes>) {
        self.framing.frame_proposals(payloads);
        let is_due = self.table.tick_due_ms().is_some_and(|due| due <= call.unix_ms);
        let tick = self.lag.tick(call, &self.table).or(is_due.then_some(call.unix_ms));
        payloads.extend(tick.map(|now_ms| Entry::Tick { now_ms }.encode()));
        payloads.extend(self.watch.closings(call, &self.table));
    }
}

/// The state of a leader whose wall clock lags behind the latest tick, because an earlier leader's
/// clock was ahead or this one was set back. Proposing it would have no effect, so the leader proposes
/// the latest tick plus the time since its last call. This is not replicated.
#[derive(Debug, Default)]
struct ClockLag {
    /// The leader's term, and its wall clock time when it last proposed a tick or first noticed
    /// that its clock lags. Otherwise the term is 0.
    since: Cell<(Term, u64)>,
}

impl ClockLag {
    /// Returns the timestamp to propose in a tick entry, if the wall clock lags and a tick is due.
    fn tick(&self, call: HookCall, table: &SessionTable) -> Option<u64> {
        let latest_ms = table.clocks().0;
        let period_ms = table.tick_period()?.as_millis() as u64;
        if call.unix_ms >= latest_ms {
            self.since.take();
            return None;
        }
        match self.since.get() {
            (term, since_ms) if term == call.term && since_ms <= call.unix_ms => {
                let passed_ms = call.unix_ms - since_ms;
                // Hook calls are scheduled on the monotonic clock, so a full period may look
                // slightly shorter on the wall clock.
                if passed_ms < period_ms / 2 {
                    return None;
                }
                self.since.set((call.term, call.unix_ms));
                Some(latest_ms.saturating_add(passed_ms))
            }
            _ => {
                self.since.set((call.term, call.unix_ms));
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_base::ShardId;

    use super::*;
    use crate::machine::hook::LeaderHook;
    use crate::machine::layers::session::SessionLimits;
    use crate::machine::layers::testing::{self, Nothing};
    use crate::wrappers::Sessions;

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
