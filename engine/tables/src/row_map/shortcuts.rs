//! [`Shortcuts`]: where recently found keys are, by their hash.
//!
//! A shortcut is only a guess, and the map checks it. Keys that collide therefore cost no more than
//! a search of the tree, and the table can start empty whenever it changes its size.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use coracle_wal::prefetch;
use xxhash_rust::xxh3::xxh3_64;

use super::Place;
use super::node::SLOTS;

/// Maximum number of shortcuts. More would not stay in the processor's cache.
const SHORTCUTS_MAX: usize = 1 << 16;

/// Number of neighbouring entries among which a key can have its shortcut.
const WAYS: usize = 4;

/// The part of a shortcut that has its place. The other bits are those of the hash.
const PLACE_BITS: u64 = (1 << 40) - 1;

/// They are atomic because readers update them.
#[derive(Default)]
pub(super) struct Shortcuts(Box<[AtomicU64]>);

/// The entry of one key.
pub(super) struct Shortcut<'a> {
    entry: &'a AtomicU64,
    hash: u64,
}

impl Shortcuts {
    /// Adapts the table to a map with this many nodes.
    pub fn resize(&mut self, nodes: usize) {
        let wanted = (nodes * SLOTS / 2).next_power_of_two().min(SHORTCUTS_MAX);
        if !(wanted..=2 * wanted).contains(&self.0.len()) {
            self.0 = (0..wanted).map(|_| AtomicU64::new(0)).collect();
        }
    }

    pub fn memory_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    /// Starts to load the entry of `key`, and returns its hash.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) -> u64 {
        let hash = xxh3_64(key);
        let at = hash as usize & self.0.len().wrapping_sub(1);
        prefetch::all(self.0.get(at).map(std::slice::from_ref).unwrap_or_default());
        hash
    }

    /// Returns the entry of `key`, or else an unused one, or else one to replace.
    #[inline]
    pub fn of(&self, key: &[u8]) -> Option<Shortcut<'_>> {
        if self.0.is_empty() { None } else { self.of_hash(xxh3_64(key)) }
    }

    /// Like [`of`](Self::of), with the result of [`prefetch`](Self::prefetch).
    #[inline]
    pub fn of_hash(&self, hash: u64) -> Option<Shortcut<'_>> {
        let mask = self.0.len().checked_sub(1)?;
        let (at, hash) = (hash as usize & mask, hash & !PLACE_BITS);
        let fits = |entry: &&AtomicU64| {
            let entry = entry.load(Relaxed);
            (entry ^ hash) <= PLACE_BITS || entry == 0
        };
        let entry = (0..WAYS).map(|way| &self.0[at ^ way]).find(fits).unwrap_or(&self.0[at]);
        Some(Shortcut { entry, hash })
    }
}

impl Clone for Shortcuts {
    fn clone(&self) -> Self {
        Self(self.0.iter().map(|entry| entry.load(Relaxed).into()).collect())
    }
}

impl Shortcut<'_> {
    #[inline]
    pub fn get(&self) -> Option<Place> {
        let place = self.entry.load(Relaxed) ^ self.hash;
        (place <= PLACE_BITS).then_some(Place { leaf: place as u32, slot: (place >> 32) as usize })
    }

    #[inline]
    pub fn set(&self, Place { leaf, slot }: Place) {
        self.entry.store(self.hash | (slot as u64) << 32 | u64::from(leaf), Relaxed);
    }
}
