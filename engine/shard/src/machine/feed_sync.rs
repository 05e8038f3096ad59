//! [`FeedSync`]: lets a durable machine sync feeds before it becomes durable on its own.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_base::opaque_debug;
use crossbeam_queue::SegQueue;

/// Syncs the feeds of the machines that return it from
/// [`feed_sync`](crate::machine::durable::DurableMachine::feed_sync). Clones refer to the same feeds.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct FeedSync(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The feeds that were written since the last sync.
    pending: SegQueue<Arc<dyn PendingWrites>>,
    failure: OnceLock<io::ErrorKind>,
}

type SharedWork<'a> = &'a (dyn Fn() + Sync);

/// The writes to one feed.
pub(crate) trait PendingWrites: Send + Sync {
    /// Makes them durable.
    fn sync(&self) -> io::Result<()>;
}

impl FeedSync {
    pub(crate) fn add(&self, writes: Arc<dyn PendingWrites>) {
        self.0.pending.push(writes);
    }

    /// Makes the feeds durable up to all commits that have begun. It blocks, and may run on any
    /// thread, but **calls must not overlap**.
    ///
    /// # Errors
    /// The files cannot be written. The commits must then not become durable, and all later calls
    /// fail too.
    pub fn sync(&self) -> io::Result<()> {
        sync_with(self, &|_, _| {})
    }
}

/// Like [`FeedSync::sync`], with help. `share` gets the number of feeds, and work that it may
/// run on any number of threads at once.
pub fn sync_with(sync: &FeedSync, share: &dyn Fn(usize, SharedWork<'_>)) -> io::Result<()> {
    let Shared { pending, failure } = &*sync.0;
    if let Some(kind) = failure.get() {
        return Err(io::Error::new(*kind, "an earlier sync of a feed has failed"));
    }
    // Feeds that are added from here on wait for the next call.
    let feeds = Vec::from_iter((0..pending.len()).filter_map(|_| pending.pop()));
    let (next, first_error) = (AtomicUsize::new(0), OnceLock::new());
    let work = || {
        while first_error.get().is_none()
            && let Some(feed) = feeds.get(next.fetch_add(1, Ordering::Relaxed))
        {
            if let Err(error) = feed.sync() {
                drop(first_error.set(error));
            }
        }
    };
    share(feeds.len(), &work);
    work();
    let synced = first_error.into_inner().map_or(Ok(()), Err);
    synced.inspect_err(|error| _ = failure.set(error.kind()))
}

opaque_debug!(FeedSync);
