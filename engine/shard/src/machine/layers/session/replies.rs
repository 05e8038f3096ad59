//! [`Replies`]: the replies that a session keeps for retries, in one buffer.

use std::collections::VecDeque;

use crate::limits::SESSION_REPLY_COST_BYTES;
use crate::machine::layers::session::RequestId;

/// Unused memory that is not worth freeing.
const SLACK_BYTES: usize = 256;

/// The replies to applied requests, ordered by request. A reply that was not cached is `None`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replies {
    index: VecDeque<Kept>,
    /// Includes the bytes of removed replies, until there are too many of them.
    bytes: Vec<u8>,
    live_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Kept {
    request: RequestId,
    start: usize,
    length: Option<u32>,
}

impl Kept {
    fn reply(self, bytes: &[u8]) -> Option<&[u8]> {
        Some(&bytes[self.start..][..self.length? as usize])
    }
}

impl Replies {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns the bytes that count towards the limits.
    #[inline]
    pub(crate) fn cost(&self) -> u64 {
        self.live_bytes as u64 + self.len() as u64 * SESSION_REPLY_COST_BYTES
    }

    #[inline]
    pub(crate) fn last(&self) -> Option<RequestId> {
        self.index.back().map(|kept| kept.request)
    }

    pub(crate) fn nth(&self, at: usize) -> Option<(RequestId, Option<&[u8]>)> {
        self.index.get(at).map(|kept| (kept.request, kept.reply(&self.bytes)))
    }

    pub(crate) fn get(&self, request: RequestId) -> Option<Option<&[u8]>> {
        let at = self.index.binary_search_by_key(&request, |kept| kept.request).ok()?;
        Some(self.nth(at)?.1)
    }

    /// Adds the reply to a new request.
    #[inline(always)]
    pub(crate) fn insert(&mut self, request: RequestId, reply: Option<&[u8]>) {
        let length = reply.map(|reply| reply.len() as u32);
        let kept = Kept { request, start: self.bytes.len(), length };
        self.bytes.extend_from_slice(reply.unwrap_or_default());
        self.live_bytes += self.bytes.len() - kept.start;
        if self.last() < Some(request) {
            self.index.push_back(kept);
        } else {
            self.insert_earlier(kept);
        }
    }

    #[cold]
    fn insert_earlier(&mut self, kept: Kept) {
        self.index.insert(self.index.partition_point(|it| it.request < kept.request), kept);
    }

    /// Removes the last request if its reply was not cached, and returns whether it did.
    #[inline]
    pub(crate) fn pop_uncached(&mut self) -> bool {
        self.index.back().is_some_and(|last| last.length.is_none())
            && self.index.pop_back().is_some()
    }

    /// Removes the requests before `first`.
    pub(crate) fn remove_before(&mut self, first: RequestId) {
        let removed = ..self.index.partition_point(|it| it.request < first);
        // A range is summed as two slices, which is much faster than summing a `Drain`.
        let lengths = self.index.range(removed).map(|it| it.length.unwrap_or(0) as usize);
        self.live_bytes -= lengths.sum::<usize>();
        self.index.drain(removed);
        if self.index.is_empty() {
            self.bytes.clear();
            self.bytes.shrink_to(SLACK_BYTES);
        } else if self.bytes.len() > 2 * self.live_bytes + 8 * self.len() + SLACK_BYTES {
            let old = std::mem::replace(&mut self.bytes, Vec::with_capacity(2 * self.live_bytes));
            for kept in &mut self.index {
                let reply = kept.reply(&old).unwrap_or_default();
                kept.start = self.bytes.len();
                self.bytes.extend_from_slice(reply);
            }
        }
        if self.index.capacity() > 8 * (self.len() + 1) {
            self.index.shrink_to(2 * self.len());
        }
    }
}

impl PartialEq for Replies {
    fn eq(&self, other: &Self) -> bool {
        (0..=self.len()).all(|at| self.nth(at) == other.nth(at))
    }
}

impl Eq for Replies {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn replies_behave_like_a_map(steps: Vec<(u8, Option<Vec<u8>>)>) {
            let (mut replies, mut map) = (Replies::default(), BTreeMap::new());
            for (first, (ahead, reply)) in (0..).zip(steps) {
                let request = RequestId(first + u64::from(ahead % 8));
                prop_assert_eq!(replies.get(request), map.get(&request).map(Option::<Vec<u8>>::as_deref));
                if replies.get(request).is_none() {
                    replies.insert(request, reply.as_deref());
                    map.insert(request, reply);
                }
                replies.remove_before(RequestId(first));
                map = map.split_off(&RequestId(first));
                let kept = (0..).map_while(|at| replies.nth(at));
                prop_assert!(kept.eq(map.iter().map(|(id, reply)| (*id, reply.as_deref()))));
                prop_assert_eq!(replies.live_bytes, map.values().flatten().map(Vec::len).sum::<usize>());
                prop_assert!(replies.bytes.len() <= 2 * (replies.live_bytes + SLACK_BYTES));
            }
        }
    }
}
