//! [`StreamBudget`]: limits what all streams of a client read ahead.
//!
//! No stream waits for another, because a consumer may pause for any time. Its reads get smaller instead.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::limits::{CATCHING_UP_BYTES_MAX, STREAMS_BYTES_MAX};

/// One stream's part of the bytes that all hold or expect. It counts until this is dropped.
#[derive(Debug)]
pub(super) struct StreamBudget {
    total: Arc<AtomicUsize>,
    own: usize,
}

/// The reads for which the other streams leave room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Room {
    Small,
    OneBatch,
    CatchingUp,
}

impl StreamBudget {
    pub(super) fn new(total: Arc<AtomicUsize>) -> Self {
        Self { total, own: 0 }
    }

    pub(super) fn room(&self) -> Room {
        match self.total.load(Relaxed).saturating_sub(self.own) {
            ..CATCHING_UP_BYTES_MAX => Room::CatchingUp,
            CATCHING_UP_BYTES_MAX..STREAMS_BYTES_MAX => Room::OneBatch,
            _ => Room::Small,
        }
    }

    pub(super) fn hold(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.own, bytes);
        if bytes != before {
            self.total.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }
}

impl Drop for StreamBudget {
    fn drop(&mut self) {
        self.hold(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_has_the_room_that_the_others_leave() {
        let total = Arc::<AtomicUsize>::default();
        let [mut paused, other] = [(); 2].map(|()| StreamBudget::new(total.clone()));
        for (bytes, room) in
            [(STREAMS_BYTES_MAX, Room::Small), (CATCHING_UP_BYTES_MAX, Room::OneBatch)]
        {
            paused.hold(bytes);
            assert_eq!((paused.room(), other.room()), (Room::CatchingUp, room));
        }
        drop(paused);
        assert_eq!(other.room(), Room::CatchingUp);
    }
}
