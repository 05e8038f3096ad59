//! Damage to durable data, injected only when a plan requests it.

use std::collections::BTreeMap;

use coracle_wal::limits::BLOCK_BYTES;

use super::device::{Device, Directory};
use super::image::{Page, pages};
use super::ops::SimDisk;
use crate::world::World;

/// The kind of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// A bit flipped.
    Rot,
    /// Reads of the block fail until it is rewritten.
    Unreadable,
    /// The block reverted to older content.
    Stale,
    /// A misdirected write landed here.
    Overwritten,
    /// A write to this location was lost or misdirected.
    NotWritten,
    /// The whole file is gone.
    Missing,
    /// The file swapped names with another file.
    Swapped,
}

impl DamageKind {
    fn counted(self) -> &'static str {
        match self {
            Self::Rot => "disk/rot",
            Self::Unreadable => "disk/unreadable",
            Self::Stale => "disk/stale",
            Self::Overwritten => "disk/overwritten",
            Self::NotWritten => "disk/not written",
            Self::Missing => "disk/missing",
            Self::Swapped => "disk/swapped",
        }
    }
}

/// A record of injected damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The kind of damage.
    pub kind: DamageKind,
    /// The core whose directory holds the file.
    pub core: u32,
    /// Number of the file.
    pub file: u32,
    /// The file's name at the time of the damage.
    pub name: String,
    /// Offset in bytes.
    pub position: u64,
    /// Length in bytes.
    pub len: u64,
}

impl Device {
    fn note(&mut self, world: &World, core: u32, kind: DamageKind, file: u32, place: (u64, u64)) {
        let name = self.dir(core).name_of(file);
        let (position, len) = place;
        world.count(kind.counted());
        world.story(|| {
            format!("disk damage, core {core}: {kind:?} {name} at {position}, {len} bytes")
        });
        world.trace(0x200 | kind as u64, u64::from(file) << 48 ^ position);
        self.damages.push(Damage { kind, core, file, name, position, len });
    }

    /// Loses or misdirects a write if such a fault is armed. Returns true if it did.
    pub(super) fn goes_astray(
        &mut self,
        world: &World,
        core: u32,
        file: u32,
        position: u64,
        bytes: &[u8],
    ) -> bool {
        let dir = self.dir(core);
        let here = (position, bytes.len() as u64);
        let old_end = dir.node(file).cached.size;
        if (dir.lose == 0 && dir.misdirect == 0) || old_end < position + bytes.len() as u64 {
            return false;
        }
        if dir.lose > 0 {
            dir.lose -= 1;
            self.note(world, core, DamageKind::NotWritten, file, here);
            return true;
        }
        let Some((victim, landed)) = self.landing(core, file, here) else { return false };
        let dir = self.dir(core);
        dir.misdirect -= 1;
        let Directory { nodes, watch, .. } = dir;
        if let Some(node) = nodes.get_mut(&victim) {
            for (at, page, _) in pages(landed, bytes) {
                node.unreadable.remove(&at);
                node.damage(at, page, watch);
            }
        }
        self.note(world, core, DamageKind::NotWritten, file, here);
        self.note(world, core, DamageKind::Overwritten, victim, (landed, here.1));
        true
    }

    /// Picks a target for a misdirected write, inside a file and not overlapping the intended
    /// range. The target is either random or exactly an earlier write of the same length, in which
    /// case only the content reveals the fault.
    fn landing(&mut self, core: u32, file: u32, (position, len): (u64, u64)) -> Option<(u32, u64)> {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        const ATTEMPTS: u32 = 8;
        if self.rng.bool() {
            let same = self.dir(core).node(file).writes_of(len);
            let others: Vec<u64> = same.filter(|start| *start != position).collect();
            if let Some(landed) = others.get(self.rng.usize(..others.len().max(1))) {
                return Some((file, *landed));
            }
        }
        let nodes = &self.dir(core).nodes;
        let fits: Vec<(u32, u64)> = nodes
            .values()
            .map(|node| (node.id, node.durable.size))
            .filter(|(_, size)| *size >= len)
            .collect();
        for _ in 0..ATTEMPTS {
            let (victim, size) = *fits.get(self.rng.usize(..fits.len().max(1)))?;
            let landed = self.rng.u64(..=(size - len) / BLOCK) * BLOCK;
            if victim != file || landed >= position + len || landed + len <= position {
                return Some((victim, landed));
            }
        }
        None
    }
}

impl SimDisk {
    /// Returns the numbers of a file's blocks that have nonzero durable content.
    #[must_use]
    pub fn written_blocks(&self, file: u32) -> Vec<u32> {
        let device = self.device.0.device.borrow();
        let node = device.dirs.get(&self.core).and_then(|dir| dir.nodes.get(&file));
        node.map(|node| node.durable.written().collect()).unwrap_or_default()
    }

    /// Flips one bit of a durable block. Returns false if the file is missing or too short.
    pub fn rot(&self, file: u32, block: u32, bit: u32) -> bool {
        self.hit(file, block, DamageKind::Rot, |dir| {
            let node = dir.nodes.get_mut(&file)?;
            let mut bytes = node.durable.page(block).bytes().to_vec();
            let bit = bit as usize % (BLOCK_BYTES * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            node.damage(block, Page::new(&bytes), &mut dir.watch);
            Some(())
        })
    }

    /// Makes reads of a block fail until it is rewritten. Returns false if the file is missing or
    /// too short.
    pub fn make_unreadable(&self, file: u32, block: u32) -> bool {
        self.hit(file, block, DamageKind::Unreadable, |dir| {
            dir.nodes.get_mut(&file)?.unreadable.insert(block);
            Some(())
        })
    }

    /// Reverts a block to its durable content before the last write. Returns false if there is no
    /// such content.
    pub fn make_stale(&self, file: u32, block: u32) -> bool {
        self.hit(file, block, DamageKind::Stale, |dir| {
            let node = dir.nodes.get_mut(&file)?;
            let old = node.before(block)?;
            node.damage(block, old, &mut dir.watch);
            Some(())
        })
    }

    /// Misdirects the next durable write that lies within a file's current size. The write lands
    /// durably at another aligned location in this directory, often on an earlier write of the same
    /// length, and reports success.
    pub fn misdirect_next_write(&self) {
        self.device.0.device.borrow_mut().dir(self.core).misdirect += 1;
    }

    /// Drops the next durable write that lies within a file's current size. The write reports
    /// success.
    pub fn lose_next_write(&self) {
        self.device.0.device.borrow_mut().dir(self.core).lose += 1;
    }

    /// Removes a file while the process is down. Returns false if the file does not exist.
    pub fn lose_file(&self, name: &str) -> bool {
        self.tamper(DamageKind::Missing, name, |names| names.remove(name).is_some())
    }

    /// Swaps the names of two files while the process is down. Returns false if either file does
    /// not exist.
    pub fn swap_files(&self, a: &str, b: &str) -> bool {
        self.tamper(DamageKind::Swapped, a, |names| {
            let (Some(first), Some(second)) = (names.get(a).copied(), names.get(b).copied()) else {
                return false;
            };
            names.insert(a.to_owned(), second);
            names.insert(b.to_owned(), first);
            true
        })
    }

    fn tamper(
        &self,
        kind: DamageKind,
        name: &str,
        change: impl FnOnce(&mut BTreeMap<String, u32>) -> bool,
    ) -> bool {
        let mut device = self.device.0.device.borrow_mut();
        let dir = device.dir(self.core);
        assert!(dir.names.is_clean(), "a power cut has settled all names");
        let Some(file) = dir.names.durable.get(name).copied() else { return false };
        let len = dir.nodes.get(&file).map_or(0, |node| node.durable.size);
        if !change(&mut dir.names.durable) {
            return false;
        }
        dir.names.cached = dir.names.durable.clone();
        dir.watch.reset();
        device.note(&self.device.0.world, self.core, kind, file, (0, len));
        true
    }

    /// Cancels the faults from [`SimDisk::misdirect_next_write`] and [`SimDisk::lose_next_write`]
    /// that have not yet hit a write.
    pub fn disarm(&self) {
        let mut device = self.device.0.device.borrow_mut();
        let dir = device.dir(self.core);
        (dir.misdirect, dir.lose) = (0, 0);
    }

    fn hit(
        &self,
        file: u32,
        block: u32,
        kind: DamageKind,
        damage: impl FnOnce(&mut Directory) -> Option<()>,
    ) -> bool {
        let mut device = self.device.0.device.borrow_mut();
        let position = u64::from(block) * BLOCK_BYTES as u64;
        let dir = device.dir(self.core);
        let inside = dir.nodes.get(&file).is_some_and(|node| position < node.durable.size);
        if !inside || damage(dir).is_none() {
            return false;
        }
        let place = (position, BLOCK_BYTES as u64);
        device.note(&self.device.0.world, self.core, kind, file, place);
        true
    }
}
