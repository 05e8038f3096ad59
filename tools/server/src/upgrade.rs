//! Checks whether new kinds of log entries may be written during a rolling upgrade.

use bytes::Bytes;
use coracle::service::ClusterView;

use super::commands::CommandError;
use super::kv::op::{Encoder, Fence, Steps};
use super::kv::{fits_legacy, longest_value};

/// First peer protocol version whose nodes can apply the new kinds of entries. Older nodes reject
/// transactions and the current form of session requests, so their state would diverge.
const PROTOCOL_MIN: u8 = 6;

/// Version of the peer protocol that introduced atomic transactions.
const ATOMIC_TRANSACTIONS_SINCE: u8 = 7;

/// First peer protocol version whose nodes can read stored users with rules about commands that
/// they do not have.
const FOREIGN_RULES_SINCE: u8 = 7;

/// Checks that all members can apply the new kinds of entries. A member that has not reported its
/// version since this node started may be an old one.
///
/// # Errors
/// Returns an error that names the first member that is too old or whose version is unknown.
pub(super) fn new_entries_allowed(view: &ClusterView) -> Result<(), CommandError> {
    require(view, PROTOCOL_MIN)
}

/// Checks that all members can read a [foreign rule](super::acl::is_foreign_rule). An older node
/// would fail to read any of the stored users.
///
/// # Errors
/// As [`new_entries_allowed`].
pub(super) fn foreign_rules_allowed(view: &ClusterView) -> Result<(), CommandError> {
    require(view, FOREIGN_RULES_SINCE)
}

/// Encodes a transaction that all members apply completely or not at all. `value_bytes_max` is the
/// configured limit for values.
///
/// # Errors
/// Returns an error that names the first member that might apply only part of the transaction.
pub(super) fn encode_transaction(
    encoder: &mut Encoder,
    view: &ClusterView,
    fence: Fence,
    steps: &Steps,
    value_bytes_max: usize,
) -> Result<Bytes, CommandError> {
    match require(view, ATOMIC_TRANSACTIONS_SINCE) {
        Ok(()) => Ok(encoder.exec_atomic(fence, steps)),
        // Stored values may exceed `value_bytes_max` if that limit was lowered.
        Err(_) if fits_legacy(steps, value_bytes_max.max(longest_value())) => {
            new_entries_allowed(view).map(|()| encoder.exec(fence, steps))
        }
        Err(refusal) => Err(refusal),
    }
}

/// Checks [`ClusterView::all_support`], and names the first member that fails it.
fn require(view: &ClusterView, protocol: u8) -> Result<(), CommandError> {
    if view.all_support(protocol) {
        return Ok(());
    }
    let mut others = view.members.iter().filter(|member| member.id != view.node);
    Err(match others.find(|member| member.protocol < Some(protocol)) {
        Some(member) if member.protocol.is_some() => CommandError::OldMember(member.id),
        Some(member) => CommandError::UnknownMember(member.id),
        None => CommandError::UpgradeUnfinished,
    })
}
