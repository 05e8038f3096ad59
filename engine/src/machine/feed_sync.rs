//! [`FeedSync`]: lets a durable machine sync feeds before it becomes durable on its own.

use std::io;
use std::sync::{Arc, OnceLock};

use crossbeam_queue::SegQueue;

/// Syncs the feeds of the machines that return it from
/// [`feed_sync`](crate::durable::DurableMachine::feed_sync). Clones refer to the same feeds.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct FeedSync(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The feeds that were written since the last sync.
    pending: SegQueue<Arc<dyn PendingWrites>>,
    failure: OnceLock<io::ErrorKind>,
}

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
        let Shared { pending, failure } = &*self.0;
        if let Some(kind) = failure.get() {
            return Err(io::Error::new(*kind, "an earlier sync of a feed has failed"));
        }
        let synced = (0..pending.len()).filter_map(|_| pending.pop()).try_for_each(|it| it.sync());
        synced.inspect_err(|error| _ = failure.set(error.kind()))
    }
}

opaque_debug!(FeedSync);
