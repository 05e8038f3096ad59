//! [`Order`]: a queue from which any item can be removed in constant time.

use std::ops::{Index, IndexMut};

use coracle_base::limits::QUEUE_KEPT;

/// The position of an item. It is valid until the item is removed.
pub(super) type Key = u32;

/// The key of no item.
pub(super) const NONE: Key = Key::MAX;

/// A doubly linked list in one vector.
#[derive(Clone, Debug)]
pub(super) struct Order<T> {
    nodes: Vec<Node<T>>,
    pub(super) front: Key,
    pub(super) back: Key,
    /// The unused nodes, linked through `next`.
    free: Key,
}

#[derive(Clone, Debug)]
struct Node<T> {
    item: T,
    previous: Key,
    next: Key,
}

impl<T> Order<T> {
    pub(super) fn new() -> Self {
        Self { nodes: Vec::new(), front: NONE, back: NONE, free: NONE }
    }

    #[inline]
    pub(super) fn get(&self, key: Key) -> Option<&T> {
        self.nodes.get(key as usize).map(|node| &node.item)
    }

    pub(super) fn after(&self, key: Key) -> Key {
        self.nodes[key as usize].next
    }

    #[inline]
    pub(super) fn push_back(&mut self, item: T) -> Key {
        let (node, mut key) = (Node { item, previous: self.back, next: NONE }, self.free);
        if let Some(free) = self.nodes.get_mut(key as usize) {
            self.free = std::mem::replace(free, node).next;
        } else {
            key = self.nodes.len() as Key;
            self.nodes.push(node);
        }
        *self.nodes.get_mut(self.back as usize).map_or(&mut self.front, |it| &mut it.next) = key;
        self.back = key;
        key
    }

    #[inline]
    pub(super) fn remove(&mut self, key: Key) {
        let Node { previous, next, .. } = self.nodes[key as usize];
        *self.nodes.get_mut(previous as usize).map_or(&mut self.front, |it| &mut it.next) = next;
        *self.nodes.get_mut(next as usize).map_or(&mut self.back, |it| &mut it.previous) = previous;
        self.nodes[key as usize].next = std::mem::replace(&mut self.free, key);
        if self.front == NONE && self.nodes.len() > QUEUE_KEPT {
            *self = Self::new();
        }
    }
}

impl<T> Index<Key> for Order<T> {
    type Output = T;

    fn index(&self, key: Key) -> &T {
        &self.nodes[key as usize].item
    }
}

impl<T> IndexMut<Key> for Order<T> {
    fn index_mut(&mut self, key: Key) -> &mut T {
        &mut self.nodes[key as usize].item
    }
}
