//! The names in a directory: the durable names, the visible names, and the pending changes between
//! them.

use std::collections::{BTreeMap, BTreeSet};

use super::crash::Fates;

type Map = BTreeMap<String, u32>;

enum What {
    Create(String, u32),
    Remove(String),
    Rename(String, String, u32),
}

impl What {
    fn apply(&self, names: &mut Map) {
        match self {
            Self::Create(name, file) => {
                names.insert(name.clone(), *file);
            }
            Self::Remove(name) => {
                names.remove(name);
            }
            Self::Rename(from, to, file) => {
                if names.get(from) == Some(file) {
                    names.remove(from);
                }
                names.insert(to.clone(), *file);
            }
        }
    }

    fn touched(&self) -> [&str; 2] {
        match self {
            Self::Create(name, _) | Self::Remove(name) => [name, name],
            Self::Rename(from, to, _) => [from, to],
        }
    }

    fn file(&self) -> Option<u32> {
        match self {
            Self::Create(_, file) | Self::Rename(_, _, file) => Some(*file),
            Self::Remove(_) => None,
        }
    }
}

struct Change {
    number: u64,
    what: What,
    doomed: bool,
}

#[derive(Default)]
pub(super) struct Names {
    pub(super) cached: Map,
    pub(super) durable: Map,
    pending: Vec<Change>,
}

impl Names {
    pub(super) fn create(&mut self, number: u64, name: String, file: u32) {
        self.change(number, What::Create(name, file));
    }

    pub(super) fn remove(&mut self, number: u64, name: String) -> bool {
        let there = self.cached.contains_key(&name);
        if there {
            self.change(number, What::Remove(name));
        }
        there
    }

    pub(super) fn rename(&mut self, number: u64, from: String, to: String) -> bool {
        let Some(file) = self.cached.get(&from).copied() else { return false };
        if from != to {
            self.change(number, What::Rename(from, to, file));
        }
        true
    }

    fn change(&mut self, number: u64, what: What) {
        what.apply(&mut self.cached);
        self.pending.push(Change { number, what, doomed: false });
    }

    /// Makes the changes up to number `covered` durable, and returns true if there were any.
    /// Changes whose sync failed (`doomed`) count as clean, but are written with any later change
    /// because a directory is written in blocks.
    pub(super) fn settle(&mut self, covered: u64) -> bool {
        let count = self.pending.partition_point(|change| change.number <= covered);
        let Some(last) = self.pending[..count].iter().rposition(|change| !change.doomed) else {
            return false;
        };
        for change in self.pending.drain(..=last) {
            change.what.apply(&mut self.durable);
        }
        true
    }

    /// Handles a failed sync of the changes up to `covered`. A random prefix becomes durable. The
    /// rest is marked `doomed`: considered clean, but not durable.
    pub(super) fn doom(&mut self, covered: u64, fates: &mut Fates<'_>) -> bool {
        // The file system's journal fails at a random change, and no later change is durable.
        let mut broken = false;
        for change in self.pending.iter_mut().filter(|change| change.number <= covered) {
            broken |= !fates.of_metadata();
            change.doomed |= broken;
        }
        self.settle(covered)
    }

    /// Simulates a power cut, which keeps or loses each change. A change survives only if earlier
    /// changes to the same names do, because no file system gives two files one name or leaves a
    /// named file nameless.
    pub(super) fn power_cut(&mut self, fates: &mut Fates<'_>) {
        let mut lost: BTreeSet<String> = BTreeSet::new();
        for change in self.pending.drain(..) {
            let touched = change.what.touched();
            if touched.iter().any(|name| lost.contains(*name)) || !fates.of_metadata() {
                lost.extend(touched.map(str::to_owned));
            } else {
                change.what.apply(&mut self.durable);
            }
        }
        self.cached = self.durable.clone();
    }

    /// Returns true if a file has a name, or may have one after a power cut.
    pub(super) fn knows(&self, file: u32) -> bool {
        let named = |names: &Map| names.values().any(|known| *known == file);
        named(&self.cached)
            || named(&self.durable)
            || self.pending.iter().any(|change| change.what.file() == Some(file))
    }

    pub(super) fn is_clean(&self) -> bool {
        self.pending.is_empty()
    }
}
