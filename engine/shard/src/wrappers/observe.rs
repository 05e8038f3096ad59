//! Learns the wrappers of a state machine by watching its factory.
//!
//! A method of `StateMachine` would not work, because an application's wrapper that does not forward
//! it would hide those inside.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::machine::layers::Layer;

thread_local! {
    /// The wrappers that exist so far, innermost first. `Some` only while [`observe`] runs.
    static CONSTRUCTED: RefCell<Option<Vec<(u32, Layer)>>> = const { RefCell::new(None) };
}

/// Shows a wrapper to [`observe`], until it is dropped.
#[derive(Debug)]
pub(crate) struct Observed(u32);

impl Observed {
    pub(crate) fn new(layer: Layer) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        CONSTRUCTED.with_borrow_mut(|all| all.as_mut().map(|all| all.push((id, layer))));
        Self(id)
    }
}

impl Drop for Observed {
    fn drop(&mut self) {
        let remove = |all: &mut Vec<_>| all.retain(|(id, _)| *id != self.0);
        let _ = CONSTRUCTED.try_with(|all| all.borrow_mut().as_mut().map(remove));
    }
}

/// Runs `factory`, which must not panic. Also returns the wrappers that it keeps, outermost first.
pub fn observe<T>(factory: impl FnOnce() -> T) -> (T, Vec<Layer>) {
    CONSTRUCTED.set(Some(Vec::new()));
    let made = factory();
    (made, CONSTRUCTED.take().into_iter().flatten().rev().map(|(_, layer)| layer).collect())
}
