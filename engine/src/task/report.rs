//! [`Report`]: delivers the results of background tasks to a core's loop.

use std::rc::Rc;

/// A callback for results of one type. Clones share the callback.
pub(crate) struct Report<T>(Rc<dyn Fn(T)>);

impl<T> Report<T> {
    pub(crate) fn new(take: impl Fn(T) + 'static) -> Self {
        Self(Rc::new(take))
    }

    /// Delivers a result. The loop handles it in a later turn.
    pub(crate) fn send(&self, result: T) {
        (self.0)(result);
    }
}

impl<T> Clone for Report<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

opaque_debug!("Report" for Report<T>);
