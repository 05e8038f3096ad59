//! [`Applied`]: whether a write has met its conditions.

use std::fmt;
use std::ops::Not;

/// Whether a write has met its conditions. It stands for a `bool`, which the compiler would let you ignore.
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use coracle::{Shard, Store, store::WriteBatch};
/// fn claim(store: &Shard<Store>) -> Result<(), Box<dyn std::error::Error>> {
///     store.write(WriteBatch::new().if_absent("lock").put("lock", "ada")).wait()?;
///     Ok(())
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a condition may have failed: check `is_applied`, or call `apply`, which returns an error then"]
pub struct Applied(bool);

impl Applied {
    /// Returns false if a condition was not met, so that nothing has changed.
    #[must_use]
    pub fn is_applied(self) -> bool {
        self.0
    }
}

impl From<bool> for Applied {
    fn from(is_applied: bool) -> Self {
        Self(is_applied)
    }
}

impl From<Applied> for bool {
    fn from(applied: Applied) -> Self {
        applied.0
    }
}

impl Not for Applied {
    type Output = bool;

    fn not(self) -> bool {
        !self.0
    }
}

/// Writes `true` or `false`.
impl fmt::Display for Applied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
