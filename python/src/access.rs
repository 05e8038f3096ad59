//! Lends the context of a command, or the tables of a query, to the Python code that this thread runs.
//!
//! Python may keep an object for longer than a borrow lasts, so `coracle.Context` holds no reference itself.
//! No Python code may run within [`with_context`] or [`with_tables`].

use coracle::internals::hosted::Hosted;
use coracle::{Context, Tables};
use pyo3::prelude::*;

use crate::error::CoracleError;

/// Hides the lifetime of a context.
pub(crate) trait Access {
    fn read(&self, read: &mut dyn FnMut(&Tables<'_>));

    /// Does nothing in a query.
    fn change(&mut self, _change: &mut dyn FnMut(&mut Context<'_, Hosted>)) {}
}

impl Access for Context<'_, Hosted> {
    fn read(&self, read: &mut dyn FnMut(&Tables<'_>)) {
        read(self);
    }

    fn change(&mut self, change: &mut dyn FnMut(&mut Context<'_, Hosted>)) {
        change(self);
    }
}

impl Access for &Tables<'_> {
    fn read(&self, read: &mut dyn FnMut(&Tables<'_>)) {
        read(self);
    }
}

scoped_tls_hkt::scoped_thread_local!(static mut LENT: for<'a> &'a mut (dyn Access + 'a));

pub(crate) fn lend<T>(access: &mut dyn Access, code: impl FnOnce() -> T) -> T {
    LENT.set(access, code)
}

fn with_lent<T>(work: impl FnOnce(&mut dyn Access) -> Option<T>) -> PyResult<T> {
    let result = if LENT.is_set() { LENT.with(|access| work(access)) } else { None };
    let text =
        "a context and its tables work only during the call that has received them, on its thread";
    result.ok_or_else(|| CoracleError::new_err(text))
}

pub(crate) fn with_tables<T>(read: impl FnOnce(&Tables<'_>) -> T) -> PyResult<T> {
    let (mut read, mut result) = (Some(read), None);
    with_lent(|access| {
        access.read(&mut |tables| result = read.take().map(|read| read(tables)));
        result
    })
}

pub(crate) fn with_context<T>(change: impl FnOnce(&mut Context<'_, Hosted>) -> T) -> PyResult<T> {
    let (mut change, mut result) = (Some(change), None);
    with_lent(|access| {
        access.change(&mut |cx| result = change.take().map(|change| change(cx)));
        result
    })
}
