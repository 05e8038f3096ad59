//! [`ClientTimers`]: decodes the entries of a shard whose timers are set by clients.

use bytes::{Bytes, BytesMut};
use coracle_wal::sometimes;

use super::TimerId;
use super::codec::{APPLIED_BYTE, Entry, FIRED_BYTE, MALFORMED_BYTE, TimerReply, VERSION};
use super::table::{Refused, TimerTable, Unfired};
use crate::limits::TIMERS_FIRED_PER_CALL;
use crate::machine::contract::{Apply, StateMachine};
use crate::machine::hook::HookCall;
use crate::machine::layers::Layer;
use crate::machine::layers::framing::{Delivery, Framing};
use crate::machine::layers::snapshots::Snapshots;
use crate::machine::layers::stack::why_dropped;
use crate::machine::versions::{Schema, schema, scope};

#[derive(Debug)]
pub struct ClientTimers {
    pub(crate) table: TimerTable,
    pub(crate) framing: Framing<VERSION, MALFORMED_BYTE>,
    pub(crate) snapshots: Snapshots<TimerTable>,
}

impl ClientTimers {
    pub(crate) fn new(layer: Layer) -> Self {
        let snapshots = Snapshots::new(!layer.is_strict());
        Self { table: TimerTable::default(), framing: Framing { layer }, snapshots }
    }

    /// Applies the timers' part of `entry`. `schema` returns that of the machine.
    pub(crate) fn admit(
        &mut self,
        entry: Apply<'_>,
        schema: &dyn Fn() -> Schema,
        reply: &mut BytesMut,
    ) -> Delivery {
        if self.framing.bypasses(entry.payload) {
            return Delivery::Unchanged;
        }
        let Ok(decoded) = Entry::decode(entry.payload) else {
            sometimes!(timer_entry_malformed);
            TimerReply::Malformed.encode(reply);
            return Delivery::Answered;
        };
        let answer = match decoded {
            Entry::Plain(payload) => return Delivery::Command(APPLIED_BYTE, payload),
            Entry::Set { at_ms, payload } => {
                let timer = TimerId(entry.index.0);
                let set = self.table.set(timer, at_ms, &payload);
                sometimes!(timer_refused, set.is_err());
                match set {
                    Ok(()) => TimerReply::Set(timer),
                    Err(Refused::Full) => TimerReply::Full,
                    Err(Refused::TooLarge) => TimerReply::TooLarge,
                }
            }
            Entry::Cancel { timer } => match self.table.cancel(timer) {
                true => TimerReply::Done,
                false => TimerReply::UnknownTimer,
            },
            Entry::Fire { timer, now_ms } => match self.table.fire(timer, now_ms) {
                Ok(payload) => {
                    // The program may have changed since the timer was set.
                    if scope::is_checked(entry.term) {
                        schema().recheck(entry.index, &payload);
                    }
                    let fired = Delivery::Command(FIRED_BYTE, payload);
                    return if scope::has_unreadable() { Delivery::Answered } else { fired };
                }
                Err(Unfired::Unknown) => {
                    sometimes!(timer_gone);
                    TimerReply::UnknownTimer
                }
                Err(Unfired::NotDue) => {
                    sometimes!(timer_not_due);
                    TimerReply::NotDue
                }
            },
            Entry::Configure(limits) => {
                self.table.configure(limits);
                TimerReply::Done
            }
        };
        answer.encode(reply);
        Delivery::Answered
    }

    pub(crate) fn frees_space(&self, payload: &Bytes, machine: &dyn StateMachine) -> bool {
        if self.framing.bypasses(payload) || scope::is_timer() {
            return machine.frees_space(payload);
        }
        match Entry::decode(payload) {
            Ok(Entry::Plain(payload)) => machine.frees_space(&payload),
            // Removing a timer frees its payload.
            Ok(Entry::Cancel { .. } | Entry::Fire { .. }) => true,
            Ok(Entry::Set { .. } | Entry::Configure(_)) | Err(_) => false,
        }
    }

    /// Counts fire entries as zero, so that accepted timers fire even above the memory limit.
    pub(crate) fn memory_growth(&self, payload: &Bytes, machine: &dyn StateMachine) -> u64 {
        if self.framing.bypasses(payload) {
            return machine.memory_growth(payload);
        }
        match Entry::decode(payload) {
            Ok(Entry::Plain(payload)) => machine.memory_growth(&payload),
            Ok(Entry::Set { .. }) => payload.len() as u64 + crate::limits::TIMER_COST_BYTES,
            _ => 0,
        }
    }

    pub(crate) fn schema(&self, mut inner: Schema) -> Schema {
        let framing = self.framing;
        if !schema::has_check(&inner) {
            // A producer gets only the last reply of a batch, and would miss a dropped entry.
            inner = inner.check(|_| Ok(1)).without_recheck();
        }
        inner.inside(move |entry| {
            if framing.bypasses(entry) {
                return Ok(Some(entry.clone()));
            }
            match Entry::decode(entry) {
                Ok(Entry::Plain(payload) | Entry::Set { payload, .. }) => Ok(Some(payload)),
                Ok(_) => Ok(None),
                Err(_) => Err(why_dropped(framing.layer)),
            }
        })
    }

    /// Turns the machine's proposals into entries, and adds one for each timer that is due.
    pub(crate) fn propose(&self, call: HookCall, payloads: &mut Vec<Bytes>) {
        self.framing.frame_proposals(payloads);
        let fire = |timer| Entry::Fire { timer, now_ms: call.unix_ms }.encode();
        payloads.extend(self.table.due(call.unix_ms).take(TIMERS_FIRED_PER_CALL).map(fire));
    }
}
