//! Superseded names, kept so that programs written for earlier releases still compile.

use crate::{DurableBatch, DurableRecord, RetryState, SyncLatch};

/// The former name of [`SyncLatch`].
#[deprecated(note = "use `SyncLatch`")]
pub type NamesLatch = SyncLatch;

/// Former name of [`DurableBatch`].
#[deprecated = "renamed to DurableBatch"]
#[doc(hidden)]
pub type ColdBatch = DurableBatch;

/// Former name of [`DurableRecord`].
#[deprecated = "renamed to DurableRecord"]
#[doc(hidden)]
pub type ColdRecord = DurableRecord;

/// Former name of [`RetryState`].
#[deprecated = "renamed to RetryState"]
#[doc(hidden)]
pub type Patience = RetryState;
