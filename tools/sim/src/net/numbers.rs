//! Expands shared acknowledgements, so that the checks see the replies that they stand for.
//!
//! This does not use the engine's own expansion, and unlike a connection it forgets nothing.

use std::collections::BTreeMap;

use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::transport::wire::Bundle;
use coracle_raft::{AppendOutcome, AppendReply, Message, VotingStatus};

use super::HostId;

/// The numbered appends that have been sent on a network, by sender, receiver and number.
#[derive(Debug, Default)]
pub struct NumberedAppends(BTreeMap<(HostId, HostId, u64), (ShardId, Term, LogIndex)>);

impl NumberedAppends {
    /// Returns the messages of a bundle, followed by the replies that it stands for.
    pub(super) fn expand(
        &mut self,
        from: HostId,
        to: HostId,
        bundle: Bundle,
    ) -> Result<Vec<(ShardId, Message)>, String> {
        let mut replies = Vec::new();
        for number in bundle.acknowledged().flatten() {
            let append = self.0.get(&(to, from, number));
            let &(shard, term, matched) = append
                .ok_or_else(|| format!("it acknowledges append {number}, which was never sent"))?;
            let reply =
                AppendReply::new(term, AppendOutcome::Accepted { matched }, VotingStatus::Member);
            replies.push((shard, Message::AppendReply(reply)));
        }
        let messages = bundle.into_numbered().map(|(shard, message, number)| {
            if let (Message::Append(append), Some(number)) = (&message, number) {
                let last = LogIndex(append.prev_index.0 + append.entries.len() as u64);
                self.0.insert((from, to, number), (shard, append.term, last));
            }
            (shard, message)
        });
        Ok(messages.chain(replies).collect())
    }
}
