//! [`OnDemand`]: a lazily allocated part of a replica.
//!
//! A core has thousands of replicas, most of them quiescent. State that a quiescent replica does
//! not need sits behind a null pointer, and reading it returns a shared empty value. The first
//! mutation allocates a value, and [`OnDemand::free`] releases it.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use crate::limits::QUEUE_KEPT;

/// A type with a shared empty value.
pub trait Empty: Default + 'static {
    /// Returns the shared empty value, which equals the default.
    fn empty() -> &'static Self;
}

impl<T: 'static> Empty for Vec<T> {
    fn empty() -> &'static Self {
        const { &Self::new() }
    }
}

impl<T: 'static> Empty for VecDeque<T> {
    fn empty() -> &'static Self {
        const { &Self::new() }
    }
}

/// A value that is usually empty, and is allocated on first mutation.
#[derive(Clone, Debug)]
pub struct OnDemand<T>(Option<Box<T>>);

impl<T> OnDemand<T> {
    /// Creates an empty value without allocating.
    pub const fn new() -> Self {
        Self(None)
    }

    /// Returns true if the value is allocated, rather than being the shared empty value.
    pub fn is_allocated(&self) -> bool {
        self.0.is_some()
    }

    /// Resets the value to empty and frees its memory.
    pub fn free(&mut self) {
        self.0 = None;
    }
}

impl<T> Default for OnDemand<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> From<T> for OnDemand<T> {
    fn from(value: T) -> Self {
        Self(Some(Box::new(value)))
    }
}

impl<T: Empty> Deref for OnDemand<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or_else(|| T::empty())
    }
}

impl<T: Empty> DerefMut for OnDemand<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

/// Shrinks an empty queue's capacity to [`QUEUE_KEPT`].
pub fn give_back<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() {
        queue.shrink_to(QUEUE_KEPT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Part {
        number: u32,
    }

    impl Empty for Part {
        fn empty() -> &'static Self {
            &Self { number: 0 }
        }
    }

    #[test]
    fn it_takes_memory_from_the_first_change_until_it_is_freed() {
        let mut part = OnDemand::<Part>::new();
        assert_eq!(part.number, 0);
        assert!(part.0.is_none(), "looking at it takes none");
        part.number = 7;
        assert_eq!(part.number, 7);
        part.free();
        assert_eq!(part.number, 0);
        assert!(part.0.is_none());
    }
}
