//! Whether new kinds of log entries may be written, while nodes are upgraded one after the other.

use bytes::Bytes;
use coracle_engine::core::ClusterView;

use super::commands::CommandError;
use super::kv::op::{Encoder, Fence, Steps};
use super::kv::{fits_legacy, longest_value};

/// Version of the peer protocol from which on nodes apply all entries that this version writes. Nodes with the version
/// before refuse transactions and requests of sessions in their present form: their state would differ from then on.
const PROTOCOL_MIN: u8 = 6;

/// Version of the peer protocol that introduced atomic transactions.
const ATOMIC_TRANSACTIONS_SINCE: u8 = 7;

/// Whether all members of the cluster apply the new kinds of entries. A member that has not said since this node was
/// started which version it runs may be an old one.
///
/// # Errors
/// The first member that does not, or may not.
pub(super) fn new_entries_allowed(view: &ClusterView) -> Result<(), CommandError> {
    require(view, PROTOCOL_MIN)
}

/// Encodes a transaction that all members apply completely or not at all. `value_bytes_max` is the configured limit
/// for values.
///
/// # Errors
/// The first member that might apply only a part of it.
pub(super) fn encode_transaction(
    encoder: &mut Encoder,
    view: &ClusterView,
    fence: Fence,
    steps: &Steps,
    value_bytes_max: usize,
) -> Result<Bytes, CommandError> {
    match require(view, ATOMIC_TRANSACTIONS_SINCE) {
        Ok(()) => Ok(encoder.exec_atomic(fence, steps)),
        // Stored values may be longer than the limit, if it was lowered.
        Err(_) if fits_legacy(steps, value_bytes_max.max(longest_value())) => {
            new_entries_allowed(view).map(|()| encoder.exec(fence, steps))
        }
        Err(refusal) => Err(refusal),
    }
}

/// Checks [`ClusterView::all_support`], and names the first member that fails it.
fn require(view: &ClusterView, protocol: u8) -> Result<(), CommandError> {
    let others = view.members.iter().filter(|member| member.id != view.node);
    for member in others {
        match member.protocol {
            Some(version) if version >= protocol => {}
            Some(_) => return Err(CommandError::OldMember(member.id)),
            None => return Err(CommandError::UnknownMember(member.id)),
        }
    }
    Ok(())
}
