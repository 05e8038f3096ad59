//! [`Report`]: delivers the results of background tasks to a core's loop.

use std::rc::Rc;

use crate::opaque_debug;

/// A callback for results of one type. Clones share the callback.
pub struct Report<T>(Rc<dyn Fn(T)>);

impl<T> Report<T> {
    /// Creates a report that passes each result to `take`.
    pub fn new(take: impl Fn(T) + 'static) -> Self {
        Self(Rc::new(take))
    }

    /// Delivers a result. The loop handles it in a later turn.
    pub fn send(&self, result: T) {
        (self.0)(result);
    }
}

impl<T> Clone for Report<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

opaque_debug!("Report" for Report<T>);
