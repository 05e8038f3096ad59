//! Immutable values that are cheap to clone, compare and hash.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

pub fn fingerprint(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A value that is identified by its fingerprint, as stateright identifies whole states.
#[derive(Clone, Debug)]
pub struct Shared<T>(u64, Arc<T>);

impl<T: Hash> Shared<T> {
    pub fn new(value: T) -> Self {
        Self(fingerprint(&value), Arc::new(value))
    }

    pub fn fingerprint(&self) -> u64 {
        self.0
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.1
    }
}

impl<T> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T> Eq for Shared<T> {}

impl<T> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.0);
    }
}
