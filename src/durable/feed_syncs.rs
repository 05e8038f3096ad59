//! Syncs the feeds of many shards at once, so that they share the flushes of the disk.

use std::{io, thread};

use coracle_shard::machine::feed_sync::{FeedSync, sync_with};

use crate::limits::{FEED_SYNCS_MAX, FEEDS_PER_SYNC_THREAD};

/// Like [`FeedSync::sync`], on several threads if there are many feeds.
pub(crate) fn sync_feeds(feeds: &FeedSync) -> io::Result<()> {
    sync_with(feeds, &|count, work| {
        thread::scope(|scope| {
            for _ in 1..FEED_SYNCS_MAX.min(count / FEEDS_PER_SYNC_THREAD) {
                // If a thread cannot start, the others do its part.
                drop(thread::Builder::new().spawn_scoped(scope, work));
            }
            work();
        });
    })
}
