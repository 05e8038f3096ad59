//! [`Nodes`]: the nodes of a map, by their numbers.
//!
//! Most of a search in a large map is spent waiting for memory. Nodes are therefore kept in chunks,
//! whose list stays in the processor's cache, and which take far fewer pages than separate nodes.

use std::ops::{Index, IndexMut};

use slab::Slab;

use super::node::TreeNode;

/// Number of nodes in a chunk. One node that outlives the others keeps the memory of all.
const CHUNK_NODES: usize = 8;

#[derive(Clone, Default)]
pub(super) struct Nodes {
    chunks: Vec<Slab<TreeNode>>,
    /// The chunks that are not full.
    with_room: Vec<usize>,
    len: usize,
    /// The number of nodes for which the chunks have memory.
    capacity: usize,
}

impl Nodes {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory of the nodes, without their records.
    pub fn memory_bytes(&self) -> usize {
        self.capacity * size_of::<TreeNode>()
    }

    #[inline]
    pub fn get(&self, id: u32) -> Option<&TreeNode> {
        self.chunks.get(id as usize / CHUNK_NODES)?.get(id as usize % CHUNK_NODES)
    }

    pub fn insert(&mut self, node: TreeNode) -> u32 {
        let at = self.with_room.pop().unwrap_or_else(|| {
            self.chunks.push(Slab::new());
            self.chunks.len() - 1
        });
        let chunk = &mut self.chunks[at];
        if chunk.len() == chunk.capacity() {
            // A small map grows in small steps.
            chunk.reserve_exact(self.len.clamp(1, CHUNK_NODES - chunk.len()));
            self.capacity += chunk.capacity() - chunk.len();
        }
        let id = at * CHUNK_NODES + chunk.insert(node);
        self.with_room.extend((chunk.len() < CHUNK_NODES).then_some(at));
        self.len += 1;
        id as u32
    }

    pub fn remove(&mut self, id: u32) -> TreeNode {
        let at = id as usize / CHUNK_NODES;
        let chunk = &mut self.chunks[at];
        self.with_room.extend((chunk.len() == CHUNK_NODES).then_some(at));
        let node = chunk.remove(id as usize % CHUNK_NODES);
        if chunk.is_empty() {
            self.capacity -= std::mem::take(chunk).capacity();
        }
        self.len -= 1;
        node
    }
}

impl Index<u32> for Nodes {
    type Output = TreeNode;

    #[inline]
    fn index(&self, id: u32) -> &TreeNode {
        &self.chunks[id as usize / CHUNK_NODES][id as usize % CHUNK_NODES]
    }
}

impl IndexMut<u32> for Nodes {
    #[inline]
    fn index_mut(&mut self, id: u32) -> &mut TreeNode {
        &mut self.chunks[id as usize / CHUNK_NODES][id as usize % CHUNK_NODES]
    }
}
