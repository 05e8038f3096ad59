//! [`Committed`]: the result of a proposal.

use bytes::Bytes;
use coracle_base::{LogIndex, Term};

/// A proposal that is committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Term of the proposal's log entry.
    pub term: Term,
    /// Index of the proposal's log entry.
    pub index: LogIndex,
    /// The state machine's reply.
    pub reply: Bytes,
}
