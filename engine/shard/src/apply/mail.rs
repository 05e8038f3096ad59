//! The applier's part in [messages](crate::services::mail): it passes their entries to the reserved rows, and calls
//! the machine for those that arrive or return.
//!
//! The change to the rows and the call of the machine are always in the same entry. No crash can
//! therefore separate a message's effect from the receiver's position, or a message's return from its
//! removal from the link.

use bytes::{Bytes, BytesMut};

use super::{Applier, Journal, MachineState};
use crate::machine::contract::Apply;
use crate::machine::durable::MachineError;
use crate::machine::versions::Rules;
use crate::machine::versions::scope::{self, Source};
use crate::services::effects::{self, with_rows};
use crate::services::mail::settle::{Settled, settle};
use crate::services::mail::{
    Cause, Entry, Envelope, Progress, Question, Receipt, Report, Retried, Returned, Stage, Wire,
    capacity, held, inbox, outbox, restore,
};
use crate::services::rows::Rows;
use crate::services::{Services, refusals};

/// An entry, and its outcome if it has one.
type MailEntry<'a> = (Apply<'a>, Option<&'a Bytes>);

/// The machine's verdict on a message that has returned.
enum Verdict {
    Taken,
    /// With its reason.
    Refused(String),
}

/// The content of a message that arrives.
enum Arrival {
    Command(Bytes),
    /// The message must return for this cause, without being applied.
    Skipped(Cause),
}

/// The result of a courier's report.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportOutcome {
    Ignored,
    Accepted,
    /// The report is accepted, and is the last one on its receipt. The courier delivers next.
    ReadyToDeliver,
}

/// Passes the reserved rows to `work`, and encodes its result.
fn answer<T: Wire>(work: impl FnOnce(&mut Rows) -> T) -> Bytes {
    with_rows(|rows, _| work(rows).encode()).unwrap_or_default()
}

/// Passes the reserved rows to `work`, and returns an empty reply.
fn change(work: impl FnOnce(&mut Rows)) -> Bytes {
    with_rows(|rows, _| work(rows));
    Bytes::new()
}

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Applies an entry for a shard that has reserved rows. One that is malformed has no effect. If it has an
    /// `outcome`, the machine gets that in place of the message.
    pub(super) fn apply_mail(
        &mut self,
        entry: Apply<'_>,
        outcome: Option<&Bytes>,
        is_answered: bool,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let receipt = |sender, settled| {
            if is_answered {
                answer(|rows| inbox::receipt(rows, sender, settled))
            } else {
                Bytes::new()
            }
        };
        let encoded = match Entry::from_payload(entry.payload) {
            Some(Entry::Deliver(envelope, command) | Entry::Urgent(envelope, command)) => {
                let command = outcome.cloned().unwrap_or(command);
                self.receive(entry, envelope, Arrival::Command(command), reply)?;
                receipt(envelope.sender, envelope.settled)
            }
            Some(Entry::Skip(envelope, cause)) => {
                self.receive(entry, envelope, Arrival::Skipped(cause), reply)?;
                receipt(envelope.sender, envelope.settled)
            }
            Some(Entry::Acknowledge(sender, epoch, settled)) => {
                change(|rows| inbox::acknowledge(rows, sender, epoch, settled));
                receipt(sender, settled)
            }
            Some(Entry::Settle(name, stage, report)) => {
                let outcome = self.settle_link((entry, outcome), &name, stage, report, reply)?;
                if is_answered {
                    answer(|rows| progress(rows, &name, outcome))
                } else {
                    Bytes::new()
                }
            }
            Some(Entry::Retry(from)) => self.retry((entry, outcome), from, reply)?.encode(),
            Some(Entry::Decide(name, decision)) => {
                answer(|rows| restore::decide(rows, &name, decision))
            }
            Some(Entry::DiscardHeld) => answer(held::discard),
            Some(Entry::Adopt) => change(restore::adopt),
            Some(Entry::Review(from)) => answer(|rows| restore::review(rows, &from)),
            Some(Entry::Forget(sender)) => change(|rows| inbox::forget(rows, sender)),
            Some(Entry::Unlink(name, target)) => change(|rows| outbox::unlink(rows, &name, target)),
            Some(Entry::Close) => answer(outbox::close),
            Some(Entry::Reopen(turn)) => change(|rows| outbox::reopen(rows, turn)),
            // To Coracle 0.4, these are malformed.
            Some(Entry::Resize(..) | Entry::LinkBudget(_)) if scope::rules() < Rules::V05 => {
                Bytes::new()
            }
            Some(Entry::Resize(name, messages)) => {
                change(|rows| capacity::resize(rows, name, messages))
            }
            Some(Entry::LinkBudget(units)) => change(|rows| capacity::set_link_budget(rows, units)),
            None => Bytes::new(),
        };
        // The machine may have left its own reply in the buffer.
        reply.clear();
        reply.extend_from_slice(&encoded);
        Ok(())
    }

    /// Applies a message, or records why it is skipped, if it is its sender's next one.
    fn receive(
        &mut self,
        entry: Apply<'_>,
        envelope: Envelope,
        arrival: Arrival,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let admitted = with_rows(|rows, _| inbox::admit(rows, envelope));
        // The message is a repetition, or is out of order. The receipt tells the courier what is next.
        let Some(position) = admitted.flatten() else { return Ok(()) };
        let cause = match &arrival {
            Arrival::Command(payload) => {
                let apply = || self.state.apply(Apply { payload, ..entry }, true, reply);
                let is_refused = effects::is_refused(Source::Message(envelope.sender), apply)?;
                if is_refused { Some(Cause::Refused) } else { None }
            }
            Arrival::Skipped(cause) => Some(*cause),
        };
        // A refused message moves the position too. It will return, so no later copy may be applied.
        let refusal = cause.map(|cause| (cause, &reply[..]));
        with_rows(|rows, _| inbox::record(rows, envelope.sender, position, refusal));
        Ok(())
    }

    /// Applies a courier's `report` on the link with this `name`.
    fn settle_link(
        &mut self,
        entry: MailEntry<'_>,
        name: &str,
        stage: Stage,
        report: Report,
        reply: &mut BytesMut,
    ) -> Result<ReportOutcome, MachineError> {
        let delivers_next = matches!(report, Report::Reached(.., None));
        match with_rows(|rows, _| settle(rows, name, stage, report)) {
            None | Some(Settled::Ignored) => return Ok(ReportOutcome::Ignored),
            Some(Settled::Accepted) => {}
            Some(Settled::Returns(message)) => {
                let verdict = self.give_back(entry, &message, reply)?;
                // The message has left its link, so it would be lost unless it is held.
                if let Verdict::Refused(_) = verdict {
                    with_rows(|rows, _| held::hold(rows, &message));
                }
            }
        }
        if delivers_next { Ok(ReportOutcome::ReadyToDeliver) } else { Ok(ReportOutcome::Accepted) }
    }

    /// Offers the machine a returned message.
    fn give_back(
        &mut self,
        (entry, outcome): MailEntry<'_>,
        message: &Returned,
        reply: &mut BytesMut,
    ) -> Result<Verdict, MachineError> {
        // Only the source tells a returned message from an outcome.
        let (source, payload) = &match outcome {
            Some(outcome) => (Source::Client, outcome.clone()),
            None => (Source::Returned, message.encode()),
        };
        let apply = || self.state.apply(Apply { payload, ..entry }, true, reply);
        if effects::is_refused(*source, apply)? {
            let reason = String::from_utf8_lossy(reply).into();
            return Ok(Verdict::Refused(reason));
        }
        Ok(Verdict::Taken)
    }

    /// Offers the machine the first held message from this number on.
    fn retry(
        &mut self,
        entry: MailEntry<'_>,
        from: u64,
        reply: &mut BytesMut,
    ) -> Result<Option<Retried>, MachineError> {
        let offered = with_rows(|rows, _| held::offer(rows, from));
        let Some(offer) = offered.flatten() else { return Ok(None) };
        let number = offer.number;
        let refusal = match self.give_back(entry, &offer.message, reply)? {
            Verdict::Taken => {
                with_rows(|rows, _| held::release(rows, offer));
                None
            }
            Verdict::Refused(reason) => {
                with_rows(|rows, _| held::keep(rows, offer));
                Some(reason)
            }
        };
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
        let services = self.services.as_deref();
        let rows = services.and_then(Services::rows).unwrap_or(&empty);
        let answer = match Question::from_payload(query) {
            Some(Question::Outbox(after)) => outbox::list(rows, after).encode(),
            Some(Question::Receipt(sender, settled)) => {
                let original = services.and_then(|services| services.lineage().original());
                Receipt { original, ..inbox::receipt(rows, sender, settled) }.encode()
            }
            Some(Question::Senders(from)) => inbox::senders(rows, from).encode(),
            Some(Question::Summary) => outbox::summary(&rows.totals).encode(),
            Some(Question::Refusals(session)) => refusals::of_session(rows, session).encode(),
            Some(Question::Targets(from)) => outbox::targets(rows, &from).encode(),
            Some(Question::Held(from)) => held::numbers(rows, from).encode(),
            None => Bytes::new(),
        };
        reply.extend_from_slice(&answer);
        rows.check()
    }
}

/// Returns the reply to a report on the link with this `name`.
fn progress(rows: &Rows, name: &str, outcome: ReportOutcome) -> Progress {
    let mut progress = Progress {
        is_accepted: outcome != ReportOutcome::Ignored,
        link: outbox::link(rows, name),
        ..Progress::default()
    };
    if outcome == ReportOutcome::ReadyToDeliver
        && let Some(link) = &progress.link
    {
        progress.messages = outbox::batch(rows, link);
        progress.machines = outbox::machines(rows, link);
    }
    progress
}
