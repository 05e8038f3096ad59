//! [`Pages`]: an ordered map whose copies share their unchanged parts, so that a snapshot is cheap.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use crate::limits::PAGE_ROWS_MAX;
pub(crate) use crate::machine::small_bytes::SmallBytes as Key;

/// Each page has the keys from its own up to that of the next page. The first one has the empty key.
#[derive(Clone)]
pub(super) struct Pages<V>(BTreeMap<Key, Arc<BTreeMap<Key, V>>>);

impl<V> Default for Pages<V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V: Clone> Pages<V> {
    fn page_of(&self, key: &Key) -> Option<(&Key, &Arc<BTreeMap<Key, V>>)> {
        self.0.range(..=key).next_back()
    }

    pub(super) fn get(&self, key: &Key) -> Option<&V> {
        self.page_of(key)?.1.get(key)
    }

    pub(super) fn get_mut(&mut self, key: &Key) -> Option<&mut V> {
        Arc::make_mut(self.0.range_mut(..=key).next_back()?.1).get_mut(key)
    }

    /// Sets or removes `key`, and returns its old value.
    pub(super) fn set(&mut self, key: &Key, value: Option<V>) -> Option<V> {
        if self.0.is_empty() {
            self.0.insert(Key::EMPTY, Arc::default());
        }
        let (first, page) = self.0.range_mut(..=key).next_back()?;
        let page = Arc::make_mut(page);
        let old = match value {
            Some(value) => page.insert(key.clone(), value),
            None => page.remove(key),
        };
        if page.len() > PAGE_ROWS_MAX {
            let middle = page.keys().nth(PAGE_ROWS_MAX / 2)?.clone();
            let upper = page.split_off(&middle);
            self.0.insert(middle, Arc::new(upper));
        } else if page.is_empty() && !first.is_empty() {
            let first = first.clone();
            self.0.remove(&first);
        }
        old
    }

    /// Iterates over the keys from `start` on.
    pub(super) fn from<'a>(&'a self, start: &'a Key) -> impl Iterator<Item = (&'a Key, &'a V)> {
        let own = self.page_of(start).into_iter();
        let own = own.flat_map(move |(_, it)| it.range(start..));
        own.chain(self.0.range((Excluded(start), Unbounded)).flat_map(|it| it.1.iter()))
    }

    pub(super) fn into_pairs(self) -> impl Iterator<Item = (Key, V)> {
        self.0.into_values().flat_map(Arc::unwrap_or_clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_works_like_a_map_and_its_copies_do_not_change() {
        let (mut pages, mut model) = (Pages::default(), BTreeMap::new());
        let mut copies = Vec::new();
        for step in 0..40_000_u32 {
            let key = (step.wrapping_mul(2_654_435_761) % 3000).to_be_bytes();
            // The map grows, becomes nearly empty, and grows again.
            let value = (step / 10_000 % 2 == 0 || step % 97 == 0).then_some(step);
            let old = match value {
                Some(value) => model.insert(key, value),
                None => model.remove(&key),
            };
            assert_eq!(pages.set(&key[..].into(), value), old);
            assert_eq!(pages.get(&key[..].into()), value.as_ref());
            if step % 2500 == 0 {
                copies.push((pages.clone(), model.clone(), key));
            }
        }
        for (pages, model, start) in copies {
            let expected = model.range(start..).map(|(key, value)| (&key[..], value));
            assert!(
                pages.from(&start[..].into()).map(|(key, value)| (&key[..], value)).eq(expected)
            );
            assert_eq!(pages.into_pairs().count(), model.len());
        }
    }
}
