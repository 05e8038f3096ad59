//! The applier's part in [messages](crate::mail): it passes their entries to the reserved rows, and calls
//! the machine for those that arrive or return.

use bytes::{Bytes, BytesMut};

use super::{Applier, Journal, MachineState};
use crate::Apply;
use crate::machine::durable::MachineError;
use crate::machine::versions::scope::Source;
use crate::services::effects::{self, with_rows};
use crate::services::mail::{
    Cause, Entry, Envelope, Progress, Question, Receipt, Report, Retried, Returned, Wire, inbox,
    outbox,
};
use crate::services::refusals;
use crate::services::rows::Rows;

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Applies an entry for a shard that has reserved rows. One that is malformed has no effect.
    pub(super) fn apply_mail(
        &mut self,
        entry: Apply<'_>,
        is_answered: bool,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let receipt = |Envelope { sender, settled, .. }| {
            is_answered
                .then(|| with_rows(|rows, _| inbox::receipt(rows, sender, settled).encode()))?
        };
        let answer = match Entry::from_payload(entry.payload) {
            Some(Entry::Deliver(envelope, command) | Entry::Urgent(envelope, command)) => {
                self.receive(entry, envelope, Ok(command), reply)?;
                receipt(envelope)
            }
            Some(Entry::Skip(envelope, cause)) => {
                self.receive(entry, envelope, Err(cause), reply)?;
                receipt(envelope)
            }
            Some(Entry::Settle(name, stage, report)) => {
                let delivers = matches!(report, Report::Reached(.., None));
                let settle = |rows: &mut Rows, _| outbox::settle(rows, (&name, stage), report);
                let outcome = with_rows(settle).flatten();
                if let Some(Some(message)) = &outcome
                    && self.give_back(entry, message, reply)?.is_some()
                {
                    with_rows(|rows, _| outbox::hold(rows, message));
                }
                let progress = |rows: &mut Rows, _| {
                    let (is_accepted, link) = (outcome.is_some(), outbox::link(rows, &name));
                    let next = link.filter(|_| is_accepted && delivers);
                    let contents =
                        next.map(|it| (outbox::batch(rows, &it), outbox::machines(rows, &it)));
                    let (messages, machines) = contents.unwrap_or_default();
                    Progress { is_accepted, link, messages, machines }.encode()
                };
                is_answered.then(|| with_rows(progress)).flatten()
            }
            Some(Entry::Retry(from)) => Some(self.retry(entry, from, reply)?.encode()),
            Some(Entry::Decide(name, decision)) => {
                with_rows(|rows, _| outbox::decide(rows, &name, decision).encode())
            }
            Some(Entry::DiscardHeld) => with_rows(|rows, _| {
                outbox::discard_held(rows);
                rows.totals.held.encode()
            }),
            Some(Entry::Adopt) => with_rows(|rows, _| outbox::adopt(rows)).and(None),
            Some(Entry::Review(from)) => with_rows(|rows, _| outbox::review(rows, &from).encode()),
            Some(Entry::Forget(sender)) => {
                with_rows(|rows, _| inbox::forget(rows, sender)).and(None)
            }
            Some(Entry::Unlink(name, target)) => {
                with_rows(|rows, _| outbox::unlink(rows, &name, target)).and(None)
            }
            Some(Entry::Close) => with_rows(|rows, _| outbox::close(rows).encode()),
            Some(Entry::Reopen(turn)) => with_rows(|rows, _| outbox::reopen(rows, turn)).and(None),
            None => None,
        };
        reply.clear();
        reply.extend_from_slice(&answer.unwrap_or_default());
        Ok(())
    }

    fn receive(
        &mut self,
        entry: Apply<'_>,
        envelope: Envelope,
        command: Result<Bytes, Cause>,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let Some(position) = with_rows(|rows, _| inbox::admit(rows, envelope)).flatten() else {
            return Ok(());
        };
        let cause = match &command {
            Ok(payload) => {
                let apply = || self.state.apply(Apply { payload, ..entry }, true, reply);
                effects::is_refused(Source::Message(envelope.sender), apply)?
                    .then_some(Cause::Refused)
            }
            Err(cause) => Some(*cause),
        };
        let refusal = cause.map(|cause| (cause, &reply[..]));
        with_rows(|rows, _| inbox::record(rows, envelope.sender, position, refusal));
        Ok(())
    }

    /// Offers the machine a returned message. Returns its reason if it refuses.
    fn give_back(
        &mut self,
        entry: Apply<'_>,
        message: &Returned,
        reply: &mut BytesMut,
    ) -> Result<Option<String>, MachineError> {
        let payload = &message.encode();
        let apply = || self.state.apply(Apply { payload, ..entry }, true, reply);
        let is_refused = effects::is_refused(Source::Returned, apply)?;
        Ok(is_refused.then(|| String::from_utf8_lossy(reply).into()))
    }

    fn retry(
        &mut self,
        entry: Apply<'_>,
        from: u64,
        reply: &mut BytesMut,
    ) -> Result<Option<Retried>, MachineError> {
        let Some((number, message)) = with_rows(|rows, _| outbox::held(rows, from)).flatten()
        else {
            return Ok(None);
        };
        let refusal = self.give_back(entry, &message, reply)?;
        if refusal.is_none() {
            with_rows(|rows, _| outbox::release(rows, number, &message));
        }
        Ok(Some(Retried { number, refusal }))
    }

    /// Answers a question. A shard without reserved rows is like one whose rows are empty.
    #[cold]
    pub(super) fn answer_mail(
        &self,
        query: &[u8],
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let empty = Rows::default();
        let rows = self.services.as_ref().and_then(|it| it.rows()).unwrap_or(&empty);
        let answer = match Question::from_payload(query) {
            Some(Question::Outbox(after)) => outbox::list(rows, after).encode(),
            Some(Question::Receipt(sender, settled)) => {
                let original = self.services.as_ref().and_then(|it| it.lineage().original());
                Receipt { original, ..inbox::receipt(rows, sender, settled) }.encode()
            }
            Some(Question::Senders(from)) => inbox::senders(rows, from).encode(),
            Some(Question::Summary) => outbox::summary(&rows.totals).encode(),
            Some(Question::Refusals(session)) => refusals::of_session(rows, session).encode(),
            Some(Question::Targets(from)) => outbox::targets(rows, &from).encode(),
            None => Bytes::new(),
        };
        reply.extend_from_slice(&answer);
        rows.check()
    }
}
