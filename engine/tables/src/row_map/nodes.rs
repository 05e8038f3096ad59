//! [`Nodes`]: the nodes of a map, by their numbers.
//!
//! Most of a search in a large map is spent waiting for memory. Nodes are therefore kept in chunks,
//! whose list stays in the processor's cache, and which take far fewer pages than separate nodes.
//! Finding a node does not read it, so a search can start to load several at once.

use std::ops::{Index, IndexMut};

use coracle_wal::prefetch;

use super::node::TreeNode;

/// Number of nodes in a chunk. One node that outlives the others keeps the memory of all.
const CHUNK_NODES: usize = u8::BITS as usize;

#[derive(Clone, Default)]
pub(super) struct Nodes {
    chunks: Vec<Chunk>,
    /// The chunks that are not full.
    with_room: Vec<usize>,
    len: usize,
    /// The number of nodes for which the chunks have memory.
    capacity: usize,
}

#[derive(Clone, Default)]
struct Chunk {
    nodes: Vec<TreeNode>,
    /// One bit for each node that is in use. The others are empty, and are not leaves.
    used: u8,
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.used.count_ones() as usize == CHUNK_NODES
    }
}

impl Nodes {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory of the nodes, without their records.
    pub fn memory_bytes(&self) -> usize {
        self.capacity * size_of::<TreeNode>()
    }

    /// Returns the node with this number. If it has been removed, that is `None` or one without children.
    #[inline]
    pub fn get(&self, id: u32) -> Option<&TreeNode> {
        self.chunks.get(id as usize / CHUNK_NODES)?.nodes.get(id as usize % CHUNK_NODES)
    }

    /// Starts to load the address of a node.
    #[inline]
    pub fn prefetch_address(&self, id: u32) {
        prefetch::start_of(&self.chunks[id as usize / CHUNK_NODES]);
    }

    pub fn insert(&mut self, node: TreeNode) -> u32 {
        let at = self.with_room.pop().unwrap_or_else(|| {
            self.chunks.push(Chunk::default());
            self.chunks.len() - 1
        });
        let Chunk { nodes, used } = &mut self.chunks[at];
        let place = used.trailing_ones() as usize;
        if place == nodes.capacity() {
            // A small map grows in small steps.
            nodes.reserve_exact(self.len.clamp(1, CHUNK_NODES - place));
            self.capacity += nodes.capacity() - place;
        }
        match nodes.get_mut(place) {
            Some(unused) => *unused = node,
            None => nodes.push(node),
        }
        *used |= 1 << place;
        if !self.chunks[at].is_full() {
            self.with_room.push(at);
        }
        self.len += 1;
        (at * CHUNK_NODES + place) as u32
    }

    pub fn remove(&mut self, id: u32) -> TreeNode {
        let (at, place) = (id as usize / CHUNK_NODES, id as usize % CHUNK_NODES);
        let chunk = &mut self.chunks[at];
        if chunk.is_full() {
            self.with_room.push(at);
        }
        let node = std::mem::replace(&mut chunk.nodes[place], TreeNode::new(false));
        chunk.used &= !(1 << place);
        if chunk.used == 0 {
            self.capacity -= std::mem::take(&mut chunk.nodes).capacity();
        }
        self.len -= 1;
        node
    }
}

impl Index<u32> for Nodes {
    type Output = TreeNode;

    #[inline]
    fn index(&self, id: u32) -> &TreeNode {
        &self.chunks[id as usize / CHUNK_NODES].nodes[id as usize % CHUNK_NODES]
    }
}

impl IndexMut<u32> for Nodes {
    #[inline]
    fn index_mut(&mut self, id: u32) -> &mut TreeNode {
        &mut self.chunks[id as usize / CHUNK_NODES].nodes[id as usize % CHUNK_NODES]
    }
}
