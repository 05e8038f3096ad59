//! [`Writes`]: checks that the writes to one shard are applied exactly once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use coracle::{Call, Error};

use crate::app::Stop;

#[derive(Default)]
pub(crate) struct Writes {
    last_id: Cell<u64>,
    /// Whether each write with a known outcome has had an effect.
    outcomes: RefCell<BTreeMap<u64, bool>>,
}

impl Writes {
    /// Makes a write with a new id, and records its outcome.
    pub(crate) async fn make<T, E>(
        &self,
        write: impl FnOnce(u64) -> Call<T, Error<E>>,
    ) -> Result<T, Error<E>> {
        self.last_id.update(|id| id + 1);
        let id = self.last_id.get();
        let result = write(id).await;
        if let Ok(_) | Err(Error::Refused(_) | Error::NotApplied(_)) = result {
            self.outcomes.borrow_mut().insert(id, result.is_ok());
        }
        result
    }

    /// Checks the ids of the writes that the shard has.
    pub(crate) fn check(&self, found: impl IntoIterator<Item = u64>) -> Result<(), Stop> {
        let mut ids = BTreeSet::new();
        for id in found {
            Stop::unless(ids.insert(id), || format!("write {id} was applied twice"))?;
        }
        self.outcomes.borrow().iter().try_for_each(|(id, &has_succeeded)| {
            let flaw = if has_succeeded { "is lost" } else { "failed, but had an effect" };
            Stop::unless(ids.contains(id) == has_succeeded, || format!("write {id} {flaw}"))
        })
    }
}
