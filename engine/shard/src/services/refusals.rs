//! The commands of producers that a typed machine has refused. A producer gets no replies, so the shard
//! keeps a summary for each of its newest sessions that had any.

use bytes::Bytes;

use super::rows::{Rows, Table, number_in};
use crate::limits::REFUSED_PRODUCERS_MAX;
use crate::machine::wire::wire;

wire! {
    /// The refusals of one producer's session.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct Refused {
        /// Their number.
        pub count: u64,
        /// The log index of the first one.
        pub index: u64,
        /// The machine's reply to the first one. It is empty if that was too large.
        pub reply: Bytes,
    }
}

pub(crate) fn record(rows: &mut Rows, session: u64, new: Refused) {
    let key = Table::ProducerRefusals.at([session]);
    let all = match rows.read::<Refused>(&key) {
        Some(old) => Refused { count: old.count + new.count, ..old },
        None if session <= rows.totals.forgotten_producer => return,
        None => {
            rows.totals.producers += 1;
            new
        }
    };
    rows.write(key, &all);
    if rows.totals.producers > REFUSED_PRODUCERS_MAX
        && let Some((oldest, _)) =
            rows.first(&Table::ProducerRefusals.at([rows.totals.forgotten_producer]))
    {
        (rows.totals.producers, rows.totals.forgotten_producer) =
            (REFUSED_PRODUCERS_MAX, number_in(&oldest, 0));
        rows.set(oldest, None);
    }
}

/// Returns `None` if the session is too old for the shard to know.
pub(crate) fn of_session(rows: &Rows, session: u64) -> Option<Refused> {
    let found = rows.read(&Table::ProducerRefusals.at([session]));
    found.or_else(|| (session > rows.totals.forgotten_producer).then(Refused::default))
}
