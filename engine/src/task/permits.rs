//! [`Permits`]: limits how many things of one kind are in progress on a core.

use std::rc::Rc;

#[derive(Default)]
pub(crate) struct Permits<const MAX: usize>(Rc<()>);

/// Counts towards its limit until it is dropped.
pub(crate) struct Permit {
    _counted: Rc<()>,
}

impl<const MAX: usize> Permits<MAX> {
    pub(crate) fn has_room(&self) -> bool {
        Rc::strong_count(&self.0) <= MAX
    }

    pub(crate) fn take(&self) -> Option<Permit> {
        self.has_room().then(|| Permit { _counted: self.0.clone() })
    }
}
