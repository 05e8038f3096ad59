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
