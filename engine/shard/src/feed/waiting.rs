//! [`Feed`]: a core's knowledge of a feed, and the readers that wait for it to grow.
//!
//! Waiting readers are not requests of the replica, so they do not keep an idle shard awake.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use coracle_base::LogIndex;
use futures_channel::oneshot;
use futures_util::future::{Either, select};

use super::protocol::{Read, Reply};
use super::retained::Retained;
use super::segments::Appended;

/// A core's knowledge of a feed, and the readers that wait for it to grow.
#[derive(Default)]
pub struct Feed {
    /// `None` while the replica has no state.
    retained: RefCell<Option<Retained>>,
    waiting: RefCell<BTreeMap<u64, oneshot::Sender<Option<Appended>>>>,
    last_ticket: Cell<u64>,
}

/// The next step of a read.
pub enum Next {
    /// Send this reply.
    Reply(Bytes),
    /// Read the files from this index.
    Fetch(Retained, LogIndex),
}

/// Removes a reader that has stopped waiting.
struct Ticket<'a>(&'a Feed, u64);

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.0.waiting.borrow_mut().remove(&self.1);
    }
}

impl Feed {
    /// Publishes the feed after a job, and wakes the readers if it has new commands.
    pub(crate) fn publish(&self, retained: Option<Retained>, appended: Option<Appended>) {
        let before = self.last();
        self.retained.replace(retained);
        if self.last() != before {
            self.waiting.take().into_values().for_each(|it| drop(it.send(appended.clone())));
        }
    }

    /// Ends all waits, so that the readers ask again and may be sent elsewhere.
    pub(crate) fn interrupt(&self) {
        drop(self.waiting.take());
    }

    /// Returns true if a reader has ever waited here.
    pub(crate) fn is_followed(&self) -> bool {
        self.last_ticket.get() > 0
    }

    /// Returns true if a read from `from` need not wait.
    pub fn has(&self, from: LogIndex) -> bool {
        let retained = self.retained.borrow();
        retained.as_ref().is_some_and(|it| from_in(it, from) <= it.end.last)
    }

    /// Returns the bounds and the segments, or `None` while the replica has no state.
    pub fn retained(&self) -> Option<Retained> {
        self.retained.borrow().clone()
    }

    fn last(&self) -> Option<LogIndex> {
        self.retained.borrow().as_ref().map(|retained| retained.end.last)
    }

    /// Waits until there is something to read, or until `timeout` resolves.
    pub async fn next(&self, read: &Read, timeout: impl Future) -> Next {
        let (mut from, mut timeout) = (read.from, pin!(timeout));
        loop {
            if let Some(retained) = &*self.retained.borrow() {
                from = from_in(retained, from);
                if from <= retained.first.last {
                    return Next::Reply(Reply::gone(retained.first.last.next()));
                } else if from <= retained.end.last {
                    return Next::Fetch(retained.clone(), from);
                }
            }
            if read.wait.is_zero() {
                return Next::Reply(Reply::none(from));
            }
            let (sender, grown) = oneshot::channel();
            self.last_ticket.update(|last| last + 1);
            let ticket = Ticket(self, self.last_ticket.get());
            self.waiting.borrow_mut().insert(ticket.1, sender);
            let Either::Left((Ok(appended), _)) = select(grown, &mut timeout).await else {
                return Next::Reply(Reply::none(from));
            };
            let serves =
                |it: &Appended| it.from.contains(&from) && it.records.len() <= read.max_bytes;
            if let Some(appended) = appended.filter(serves) {
                return Next::Reply(appended.records);
            }
        }
    }
}

/// Replaces [`Read::FIRST`] with an index.
fn from_in(retained: &Retained, from: LogIndex) -> LogIndex {
    if from == Read::FIRST { retained.first.last.next() } else { from }
}
