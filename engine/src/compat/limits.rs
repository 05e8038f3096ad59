//! The former names of limits.

use std::time::Duration;

use crate::limits::{
    DETECTOR_HEARTBEATS_MAX, DETECTOR_HEARTBEATS_MISSED_MIN, DIGEST_MISMATCHES_MAX,
    DISK_FULL_SNAPSHOT_PAUSE, LOG_READ_APPLY_BYTES, LOG_READ_CACHE_BYTES, LOG_READ_CACHE_DIVISOR,
    LOG_READ_CACHE_TTL, LOG_READ_CURSORS_MAX, LOG_READ_RETRY_PAUSE, LOG_READ_SKIP_BYTES_MAX,
    LOG_READS_MAX, LOG_SWEEP_IDLE_TIMEOUT, MAILBOX_COMMANDS_MAX, MEMBER_RECORDS_MAX,
    MEMBERSHIP_EVENTS_MAX, SPACE_FREEING_BYTES,
};

/// Former name of [`MAILBOX_COMMANDS_MAX`].
#[deprecated = "renamed to MAILBOX_COMMANDS_MAX"]
pub const MAILBOX_LETTERS_MAX: usize = MAILBOX_COMMANDS_MAX;

/// Former name of [`DETECTOR_HEARTBEATS_MAX`].
#[deprecated = "renamed to DETECTOR_HEARTBEATS_MAX"]
#[doc(hidden)]
pub const DETECTOR_PULSES_MAX: usize = DETECTOR_HEARTBEATS_MAX;

/// Former name of [`DETECTOR_HEARTBEATS_MISSED_MIN`].
#[deprecated = "renamed to DETECTOR_HEARTBEATS_MISSED_MIN"]
#[doc(hidden)]
pub const DETECTOR_PULSES_MISSED_MIN: u32 = DETECTOR_HEARTBEATS_MISSED_MIN;

/// Former name of [`DIGEST_MISMATCHES_MAX`].
#[deprecated = "renamed to DIGEST_MISMATCHES_MAX"]
#[doc(hidden)]
pub const PULSES_UNLIKE_MAX: u32 = DIGEST_MISMATCHES_MAX;

/// Former name of [`MEMBER_RECORDS_MAX`].
#[deprecated = "renamed to MEMBER_RECORDS_MAX"]
#[doc(hidden)]
pub const BOOK_RECORDS_MAX: usize = MEMBER_RECORDS_MAX;

/// Former name of [`MEMBERSHIP_EVENTS_MAX`].
#[deprecated = "renamed to MEMBERSHIP_EVENTS_MAX"]
#[doc(hidden)]
pub const MEMBER_NEWS_MAX: usize = MEMBERSHIP_EVENTS_MAX;

/// Former name of [`LOG_READS_MAX`].
#[deprecated = "renamed to LOG_READS_MAX"]
#[doc(hidden)]
pub const COLD_READS_MAX: usize = LOG_READS_MAX;

/// Former name of [`LOG_READ_CACHE_BYTES`].
#[deprecated = "renamed to LOG_READ_CACHE_BYTES"]
#[doc(hidden)]
pub const COLD_RECENT_BYTES: usize = LOG_READ_CACHE_BYTES;

/// Former name of [`LOG_READ_CACHE_DIVISOR`].
#[deprecated = "renamed to LOG_READ_CACHE_DIVISOR"]
#[doc(hidden)]
pub const COLD_RECENT_PARTS: u64 = LOG_READ_CACHE_DIVISOR;

/// Former name of [`LOG_READ_RETRY_PAUSE`].
#[deprecated = "renamed to LOG_READ_RETRY_PAUSE"]
#[doc(hidden)]
pub const COLD_RETRY_PAUSE: Duration = LOG_READ_RETRY_PAUSE;

/// Former name of [`LOG_SWEEP_IDLE_TIMEOUT`].
#[deprecated = "renamed to LOG_SWEEP_IDLE_TIMEOUT"]
#[doc(hidden)]
pub const COLD_SWEEP_PATIENCE: Duration = LOG_SWEEP_IDLE_TIMEOUT;

/// Former name of [`LOG_READ_CACHE_TTL`].
#[deprecated = "renamed to LOG_READ_CACHE_TTL"]
#[doc(hidden)]
pub const COLD_RECENT_KEPT: Duration = LOG_READ_CACHE_TTL;

/// Former name of [`LOG_READ_CURSORS_MAX`].
#[deprecated = "renamed to LOG_READ_CURSORS_MAX"]
#[doc(hidden)]
pub const COLD_CURSORS_MAX: usize = LOG_READ_CURSORS_MAX;

/// Former name of [`LOG_READ_SKIP_BYTES_MAX`].
#[deprecated = "renamed to LOG_READ_SKIP_BYTES_MAX"]
#[doc(hidden)]
pub const COLD_SKIP_BYTES_MAX: u64 = LOG_READ_SKIP_BYTES_MAX;

/// Former name of [`LOG_READ_APPLY_BYTES`].
#[deprecated = "renamed to LOG_READ_APPLY_BYTES"]
#[doc(hidden)]
pub const COLD_APPLY_BYTES: usize = LOG_READ_APPLY_BYTES;

/// Former name of [`SPACE_FREEING_BYTES`].
#[deprecated = "renamed to SPACE_FREEING_BYTES"]
#[doc(hidden)]
pub const RELIEF_BYTES: usize = SPACE_FREEING_BYTES;

/// Former name of [`DISK_FULL_SNAPSHOT_PAUSE`].
#[deprecated = "renamed to DISK_FULL_SNAPSHOT_PAUSE"]
#[doc(hidden)]
pub const RELIEF_SNAPSHOT_PAUSE: Duration = DISK_FULL_SNAPSHOT_PAUSE;
