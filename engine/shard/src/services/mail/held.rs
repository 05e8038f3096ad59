//! The returned messages that the machine has refused. They count towards the limit of the outbox.
//!
//! [`hold`] stores a message under a new number. A retry then takes two steps within one entry:
//!
//! 1. [`offer`] reads the message, and lends its room in the outbox to the machine.
//! 2. [`release`] removes the message if the machine has taken it. Otherwise [`keep`] leaves it for
//!    the next retry. Both end the loan.

use super::Returned;
use super::outbox::{uncount, units_of};
use crate::limits::{MAIL_BATCH_BYTES, MAIL_PAGE};
use crate::machine::versions::{Rules, scope};
use crate::services::rows::{Rows, Table, number_in};

/// A held message while the machine decides about it. It must go to [`keep`] or [`release`].
#[must_use]
pub(crate) struct Offer {
    pub(crate) number: u64,
    pub(crate) message: Returned,
}

/// Keeps a returned message that the machine has refused.
pub(crate) fn hold(rows: &mut Rows, message: &Returned) {
    let totals = &mut rows.totals;
    totals.turns += 1;
    totals.held += 1;
    totals.messages += 1;
    totals.message_units += units_of(message.command.len());
    rows.write(Table::Held.at([rows.totals.turns]), message);
}

/// Returns the first held message from this number on, with its number.
fn first(rows: &Rows, from: u64) -> Option<(u64, Returned)> {
    if rows.totals.held == 0 {
        return None;
    }
    let (key, value) = rows.first(&Table::Held.at([from]))?;
    let number = number_in(&key, 0);
    let message = rows.decode(&value)?;
    Some((number, message))
}

/// Returns the numbers of the next held messages, from this one on.
pub(crate) fn numbers(rows: &Rows, from: u64) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut bytes = 0;
    rows.scan(&Table::Held.at([from]), |key, value| {
        numbers.push(number_in(key, 0));
        bytes += value.len();
        numbers.len() < MAIL_PAGE && bytes < MAIL_BATCH_BYTES
    });
    numbers
}

/// Takes the first held message from this number on. The machine may use its room to pass it on, or an
/// outbox that is full of held messages would stay full.
pub(crate) fn offer(rows: &mut Rows, from: u64) -> Option<Offer> {
    let (number, message) = first(rows, from)?;
    if scope::rules() >= Rules::V05 {
        rows.lent_up_to = Some(rows.totals.messages + 1);
    }
    Some(Offer { number, message })
}

/// Goes on holding a message that the machine has refused again.
pub(crate) fn keep(rows: &mut Rows, _: Offer) {
    rows.lent_up_to = None;
}

/// Removes a message that the machine has taken.
pub(crate) fn release(rows: &mut Rows, offer: Offer) {
    let Offer { number, message } = offer;
    rows.lent_up_to = None;
    rows.set(Table::Held.at([number]), None);
    rows.totals.held -= 1;
    uncount(rows, 1, units_of(message.command.len()));
}

/// Drops some held messages, and returns the number of those that are left.
pub(crate) fn discard(rows: &mut Rows) -> u64 {
    let mut next = 0;
    for _ in 0..MAIL_PAGE {
        let Some(offer) = offer(rows, next) else { break };
        next = offer.number;
        release(rows, offer);
    }
    rows.totals.held
}
