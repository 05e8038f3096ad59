//! Blocking work that cores start on a data directory. A job can outlive its core, and keeps the
//! directory locked until it ends.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use coracle_io::executor::unblock;

use super::DataDir;

const POLL_PAUSE: Duration = Duration::from_millis(1);

impl DataDir {
    /// Runs `job` on a thread that may block.
    pub(in crate::node) async fn run_job<T: Send + 'static>(
        self: Arc<Self>,
        job: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let token = self.jobs.clone();
        unblock(move || {
            let result = job(&self);
            // Release the directory before the job counts as finished.
            drop((self, token));
            result
        })
        .await
    }

    /// Blocks until no job is running or queued.
    pub(in crate::node) fn wait_for_jobs(&self) {
        while Arc::strong_count(&self.jobs) > 1 {
            thread::sleep(POLL_PAUSE);
        }
    }
}
