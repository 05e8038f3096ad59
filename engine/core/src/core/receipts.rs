//! [`Receipts`]: a follower's side of [shared acknowledgements](crate::transport::acks).
//!
//! A receipt replaces the reply to a numbered append. At the end of the turn, when the entries are in
//! the log, the receipts of each connection merge into ranges. These are sent once the log is durable
//! up to that point.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use coracle_base::ShardId;
use coracle_base::collections::on_demand::give_back;
use coracle_raft::Message;
use coracle_wal::{Disk, Lsn, sometimes};

use crate::intake::status::CoreCounters;
use crate::log::Storage;
use crate::transport::acks::Expected;
use crate::transport::connection::PeerConnection;

/// The right to acknowledge an append, on the connection on which it came.
pub(crate) struct Receipt {
    pub(crate) connection: Rc<PeerConnection>,
    pub(crate) number: u64,
    pub(crate) shard: ShardId,
    pub(crate) reply: Expected,
}

/// Acknowledgements that wait for the log to be durable up to `end`.
struct Ack {
    end: Lsn,
    connection: Rc<PeerConnection>,
    numbers: Range<u64>,
}

#[derive(Default)]
pub(crate) struct Receipts {
    /// The receipts of this turn, whose entries have not been passed to the log.
    new: VecDeque<Receipt>,
    /// In log order.
    waiting: VecDeque<Ack>,
}

impl Receipts {
    #[inline]
    pub(crate) fn push(&mut self, receipt: Receipt) {
        self.new.push_back(receipt);
    }

    /// Ends a turn whose visits have passed the entries of all running replicas to `storage`.
    /// `is_running` returns false for a replica that is halted or gone, and may have dropped them.
    pub(crate) fn seal<D: Disk>(
        &mut self,
        storage: &mut Storage<D>,
        is_running: impl Fn(ShardId) -> bool,
    ) {
        let end = storage.last_sync();
        while let Some(Receipt { connection, number, shard, reply }) = self.new.pop_front() {
            if !is_running(shard) {
                continue;
            }
            if let Some(messages) = storage.behind_refused(shard) {
                sometimes!(ack_behind_refused);
                messages.push((connection.peer.node, Message::AppendReply(reply.reply())));
            } else if let Some(last) = self.waiting.back_mut()
                && (last.end, last.numbers.end) == (end, number)
                && Rc::ptr_eq(&last.connection, &connection)
            {
                last.numbers.end += 1;
            } else {
                self.waiting.push_back(Ack { end, connection, numbers: number..number + 1 });
            }
        }
    }

    /// Drops the unsent replies of a replica that has discarded its log. A range does not name its
    /// shards, so all ranges are dropped, and the other shards recover as from lost replies.
    pub(crate) fn withdraw<D: Disk>(&mut self, shard: ShardId, storage: &mut Storage<D>) {
        self.new.retain(|receipt| receipt.shard != shard);
        self.waiting.clear();
        storage.drop_messages(shard);
    }

    /// Sends the acknowledgements whose entries are `durable`.
    pub(crate) fn release(&mut self, durable: Lsn, counters: &mut CoreCounters) {
        while self.waiting.front().is_some_and(|ack| ack.end <= durable)
            && let Some(Ack { connection, numbers, .. }) = self.waiting.pop_front()
        {
            let count = numbers.end - numbers.start;
            match connection.send_ack(numbers) {
                true => counters.messages_out += count,
                false => counters.messages_dropped += count,
            }
        }
    }

    /// Shrinks queues that grew during a burst and are now empty.
    pub(crate) fn give_back(&mut self) {
        give_back(&mut self.new);
        give_back(&mut self.waiting);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use coracle_base::{CoreId, NodeId};

    use super::*;
    use crate::limits::LINK_BUFFER_BYTES_MAX;
    use crate::log::storage_tests::{entry, first_append, storage, take};
    use crate::transport::connection::PeerCore;
    use crate::transport::wire::VERSION;

    const LEADER: NodeId = NodeId(2);
    const SHARD: ShardId = ShardId(0);

    fn connection() -> Rc<PeerConnection> {
        let peer = PeerCore { node: LEADER, core: CoreId(0) };
        Rc::new(PeerConnection::new(peer, (1, VERSION), (Duration::ZERO, 0), LINK_BUFFER_BYTES_MAX))
    }

    /// Returns the reply to an append of the first entry.
    fn accepted() -> Expected {
        Expected::of(&first_append(), &[entry(1, 100).into()]).unwrap()
    }

    fn receipt(connection: &Rc<PeerConnection>, number: u64, shard: ShardId) -> Receipt {
        Receipt { connection: connection.clone(), number, shard, reply: accepted() }
    }

    /// A range that spans a gap acknowledges an append that the follower has not stored.
    #[test]
    fn a_range_leaves_out_the_appends_that_were_not_accepted() {
        let (mut storage, _work) = storage();
        let (connection, halted) = (connection(), ShardId(1));
        let mut receipts = Receipts::default();
        // Append 2 was rejected, so it has no receipt.
        for (number, shard) in [(0, SHARD), (1, SHARD), (3, SHARD), (4, halted), (5, SHARD)] {
            receipts.push(receipt(&connection, number, shard));
        }
        receipts.seal(&mut storage, |shard| shard != halted);

        let ranges: Vec<_> = receipts.waiting.iter().map(|ack| ack.numbers.clone()).collect();
        assert_eq!(ranges, [0..2, 3..4, 5..6]);
    }

    /// Replies that waited for a slow log were sent after a rebuild had discarded their entries.
    #[test]
    fn a_replica_that_discards_its_log_sends_no_reply_that_waited_for_it() {
        for (discards, expected) in [(false, (2, 1)), (true, (0, 0))] {
            let (mut storage, mut work) = storage();
            let (connection, mut receipts) = (connection(), Receipts::default());
            work();
            // A whole reply and a range wait for the log, and a receipt for the end of its turn.
            take(&mut storage, SHARD.0, |ready| {
                ready.entries.push(entry(1, 100));
                ready.after_durable.push((LEADER, Message::AppendReply(accepted().reply())));
            });
            receipts.push(receipt(&connection, 0, SHARD));
            receipts.seal(&mut storage, |_| true);
            receipts.push(receipt(&connection, 1, SHARD));

            if discards {
                receipts.withdraw(SHARD, &mut storage);
            }
            receipts.seal(&mut storage, |_| true);
            work();

            let whole_replies = storage.next_synced().unwrap().messages.len();
            let mut counters = CoreCounters::default();
            receipts.release(storage.wal().durable(), &mut counters);
            assert_eq!((counters.messages_out, whole_replies), expected, "discards: {discards}");
        }
    }
}
