//! One load thread's map from slots to servers.

use std::collections::HashMap;
use std::net::SocketAddr;

use coracle_resp::slots::{SLOTS, SlotRange};

/// A small integer that identifies a server address during a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServerId(pub u32);

/// One thread's view of the slot owners. Server ids never change once assigned.
#[derive(Debug)]
pub struct SlotMap {
    owners: Vec<Option<ServerId>>,
    addresses: Vec<SocketAddr>,
    ids: HashMap<SocketAddr, ServerId>,
}

impl SlotMap {
    /// Creates a map in which no slot has an owner.
    pub fn new() -> Self {
        Self { owners: vec![None; SLOTS], addresses: Vec::new(), ids: HashMap::new() }
    }

    /// Replaces all owners.
    pub fn replace(&mut self, ranges: &[SlotRange]) {
        self.owners.fill(None);
        for range in ranges {
            let id = self.intern(range.owner);
            self.owners[usize::from(range.first)..=usize::from(range.last)].fill(Some(id));
        }
    }

    /// Records that `slot` moved to `owner`.
    pub fn note_moved(&mut self, slot: u16, owner: SocketAddr) {
        let id = self.intern(owner);
        self.owners[usize::from(slot)] = Some(id);
    }

    /// Returns the owner of `slot`.
    pub fn owner(&self, slot: u16) -> Option<ServerId> {
        self.owners[usize::from(slot)]
    }

    /// Returns whether every owner has at least half of the `samples` that its number of slots
    /// would give it.
    pub fn is_covered_by(&self, samples: impl ExactSizeIterator<Item = u16>) -> bool {
        let count = samples.len();
        let mut shares = vec![(0, 0); self.addresses.len()];
        self.owners.iter().flatten().for_each(|owner| shares[owner.0 as usize].0 += 1);
        samples.filter_map(|slot| self.owner(slot)).for_each(|id| shares[id.0 as usize].1 += 1);
        shares.iter().all(|(slots, samples)| 2 * samples * SLOTS >= slots * count)
    }

    /// Returns the address of the server `id`.
    pub fn address(&self, id: ServerId) -> SocketAddr {
        self.addresses[id.0 as usize]
    }

    fn intern(&mut self, address: SocketAddr) -> ServerId {
        if let Some(&id) = self.ids.get(&address) {
            return id;
        }
        let id = ServerId(u32::try_from(self.addresses.len()).expect("fewer than 2^32 servers"));
        self.addresses.push(address);
        self.ids.insert(address, id);
        id
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_slot_belongs_to_whom_was_named_last() {
        let [one, two] = ["127.0.0.1:7001", "127.0.0.1:7002"].map(|text| text.parse().unwrap());
        let mut map = SlotMap::new();
        map.replace(&[
            SlotRange { first: 0, last: 99, owner: one },
            SlotRange { first: 100, last: 16383, owner: two },
        ]);
        assert_eq!(map.address(map.owner(99).unwrap()), one);
        assert_eq!(map.address(map.owner(100).unwrap()), two);
        map.note_moved(100, one);
        assert_eq!(map.owner(100), map.owner(99));
        assert_eq!(map.owner(0), map.owner(99));
    }
}
