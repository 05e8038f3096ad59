//! Messages between shards. This module has their replicated state, which is in reserved rows.
//!
//! A sender has a [`Link`] for each target's name, and numbers its messages. A receiver keeps a
//! [`Position`] for each sender. A *courier* beside the sender's leader repeats two steps:
//!
//! 1. It tells the sender what the target has applied, with [`Entry::Settle`]. That removes those
//!    messages, returns the refused ones to the machine, and *binds* the others to the target's id.
//! 2. It proposes the bound messages to the target, each as an [`Entry::Deliver`].
//!
//! ```text
//! the sender's numbers    confirmed <= settled <= bound <= last
//! the receiver's          acknowledged <= settled, and confirmed <= its last <= bound
//! ```
//!
//! A courier has no state that matters, so any number of them may work on one link. The second line can
//! be broken only by a restore or a recovery. The first step checks it before it binds anything, and
//! otherwise stops the link.
//!
//! | situation | result |
//! |---|---|
//! | a message arrives twice, or too early | the receiver ignores it |
//! | a report is outdated | the sender ignores it, because its link has another [`Stage`] |
//! | the target is deleted | bound messages return as perhaps applied, and the name is looked up again |
//! | the target refuses a message | it keeps the refusal until the next message or an [`Entry::Acknowledge`] shows that it is settled |
//! | the machine refuses a returned message | it is *held*, and offered again from time to time |
//! | the sender is deleted | the receiver drops its position, and ignores batches that began earlier |
//! | an operator resumes a link | it gets a new *epoch*, in which the receiver starts afresh |

pub(crate) mod capacity;
pub(crate) mod held;
pub(crate) mod inbox;
pub(crate) mod outbox;
mod protocol;
mod queue;
pub(crate) mod restore;
pub(crate) mod settle;
pub(crate) mod stalls;
#[cfg(test)]
mod tests;

pub use self::protocol::*;
pub use super::refusals::Refused;
pub use crate::machine::wire::Wire;
