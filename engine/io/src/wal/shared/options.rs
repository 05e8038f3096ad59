//! [`SharedLogOptions`], the settings of a shared log.

use std::time::Duration;

use coracle_wal::Options;

use super::limits::{BUFFER_BYTES_MAX, FIRST_SEGMENT_BYTES, ROUNDS_IN_FLIGHT_MAX};
use crate::uring::SyncMethod;

/// Options for [`SharedLog::open_with`](super::SharedLog::open_with). They can differ each time a
/// log is opened.
///
/// ```
/// # use coracle_io as coracle;
/// let mut options = coracle::wal::SharedLogOptions::default();
/// options.log_bytes_max = 1 << 30;
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SharedLogOptions {
    /// Size in bytes up to which segment files grow: a multiple of 4 KiB from 64 KiB to 4 GiB. The
    /// default is 16 MiB. An append must fit in one segment.
    pub segment_bytes: u64,
    /// Maximum total size of the log's files in bytes, at least three segments. At the limit,
    /// appends fail until a trim frees a segment. The default is 0, which sets no limit.
    pub log_bytes_max: u64,
    /// The method for making writes durable. The default chooses one that suits the device.
    pub sync_method: SyncMethod,
    /// Maximum time for which the log's thread busy-polls after a write, so that the callers it
    /// has just woken can share the next one. The default is 100 µs, and zero turns it off.
    /// The maximum is 10 ms.
    pub spin: Duration,
    /// Maximum time to wait for a directory that is in use. A killed process keeps the directory
    /// locked until the kernel has finished its writes. The default is 2 seconds.
    pub lock_timeout: Duration,
}

impl Default for SharedLogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            log_bytes_max: 0,
            sync_method: SyncMethod::Auto,
            spin: Duration::from_micros(100),
            lock_timeout: Duration::from_secs(2),
        }
    }
}

impl SharedLogOptions {
    /// Returns the options of the underlying log.
    pub(super) fn for_wal(&self) -> Options {
        let mut options = Options::default();
        options.segment_bytes = self.segment_bytes;
        options.first_segment_bytes = FIRST_SEGMENT_BYTES.min(self.segment_bytes);
        options.log_bytes_max = self.log_bytes_max;
        options.spares = 1;
        options.buffer_bytes_max = BUFFER_BYTES_MAX;
        options.writes_in_flight = ROUNDS_IN_FLIGHT_MAX;
        // A round is already a batch, so the log does not need to wait for more records.
        options.beside_bytes_min = 0;
        options
    }
}
