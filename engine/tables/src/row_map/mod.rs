//! [`RowMap`]: an ordered map of bytes, which holds the tables in memory and the changes that are scanned.
//!
//! It is a B+ tree whose nodes pack their rows, so a small row needs no allocation and is
//! changed in place. A row that was used recently is found by one probe of the shortcuts. No
//! operation moves more than a few nodes' rows, however large the map is.
//!
//! Only the root may be an empty leaf, and every other kind of node has at least two children. The
//! key of a child is a lower bound of all keys below it, and above those of the previous child.

mod batch;
mod node;
mod nodes;
mod shortcuts;
#[cfg(test)]
mod tests;
mod undo;

use slab::Slab;
use smallvec::SmallVec;

pub use self::batch::Batch;
pub(crate) use self::node::compare;
use self::node::{Body, NO_NODE, SLOTS, TreeNode};
use self::nodes::Nodes;
use self::shortcuts::Shortcuts;
pub use self::undo::Undo;

/// The value of a row. `None` records that an older row elsewhere is deleted.
pub type Value<'a> = Option<&'a [u8]>;

/// A key with its value.
pub type Row<'a> = (&'a [u8], Value<'a>);

/// The order of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// From the lowest key to the highest.
    Ascending,
    /// From the highest key to the lowest.
    Descending,
}

impl Order {
    /// Returns `Less` if a scan reaches `first` before `second`.
    pub fn compare(self, first: &[u8], second: &[u8]) -> std::cmp::Ordering {
        match self {
            Self::Ascending => first.cmp(second),
            Self::Descending => second.cmp(first),
        }
    }

    /// Takes the next item from this order's end of `items`.
    pub fn next<I: DoubleEndedIterator>(self, items: &mut I) -> Option<I::Item> {
        match self {
            Self::Ascending => items.next(),
            Self::Descending => items.next_back(),
        }
    }
}

/// Longest value that is packed into its node, and so is copied when that is split.
const PACKED_VALUE_BYTES_MAX: usize = 256;

/// Memory that a larger value takes beside its bytes.
const LARGE_VALUE_OVERHEAD_BYTES: usize = 48;

/// Number of rows that wait for memory together. Only some of them need a search.
const GROUP_ROWS_MAX: usize = 24;

/// Stands for the slot in a guess whose leaf a search from the root has found.
const SEARCHED: usize = SLOTS + 1;

/// Keys must be shorter than 64 KiB.
#[derive(Clone, Default)]
pub struct RowMap {
    nodes: Nodes,
    root: Option<u32>,
    large_values: Slab<Box<[u8]>>,
    shortcuts: Shortcuts,
    growing: Option<GrowingLeaf>,
    /// The memory of the nodes' buffers and of the large values.
    bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Place {
    leaf: u32,
    slot: usize,
}

/// The effect of a change without a value.
#[derive(Clone, Copy)]
enum Deletion {
    RemovesRow,
    /// The row stays, to hide an older one elsewhere.
    IsStored,
}

/// The leaf that ascending keys have started last. The next ones need no search.
#[derive(Clone)]
struct GrowingLeaf {
    leaf: u32,
    /// The lower bound of the next leaf.
    end: Option<Box<[u8]>>,
}

/// The rows that a scan has not returned yet. It is valid until its map changes.
#[derive(Clone, Copy, Default)]
pub struct Cursor {
    start: Place,
    end: Place,
}

impl<'a> FromIterator<Row<'a>> for RowMap {
    fn from_iter<I: IntoIterator<Item = Row<'a>>>(rows: I) -> Self {
        let mut map = Self::default();
        for (key, value) in rows {
            map.insert(key, value);
        }
        map
    }
}

impl RowMap {
    /// Returns the memory that the rows and the tree use.
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.nodes.memory_bytes() + self.shortcuts.memory_bytes()
    }

    /// Returns true if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.root.is_none_or(|root| self.node(root).len() == 0)
    }

    /// Returns true if any value is too large for a [`Batch`], and has an allocation of its own.
    #[inline]
    pub fn has_large_values(&self) -> bool {
        !self.large_values.is_empty()
    }

    /// Returns the value of `key`.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<Value<'_>> {
        Some(self.value(self.find(self.root?, key).ok()?))
    }

    /// Sets the value of `key`, replacing any earlier one.
    pub fn insert(&mut self, key: &[u8], value: Value<'_>) {
        self.set(key, Some(value), |_| {});
    }

    /// Inserts the row of `key`, or removes it if `new` is `None`. First passes the old one to `note`.
    #[inline]
    pub fn set(&mut self, key: &[u8], new: Option<Value>, note: impl FnOnce(Option<Value>)) {
        let root = self.ensure_root();
        let found = self.find(root, key);
        note(found.ok().map(|place| self.value(place)));
        self.change_at(root, found, key, new);
    }

    /// Inserts `rows` in their order, and passes each new key to `note_new`. The searches wait together, as in
    /// [`apply`](Self::apply).
    pub(crate) fn insert_all(&mut self, rows: &[Row<'_>], note_new: &mut dyn FnMut(&[u8])) {
        for group in rows.chunks(GROUP_ROWS_MAX) {
            self.apply_group(group, Deletion::IsStored, &mut |key, old, _| {
                if old.is_none() {
                    note_new(key);
                }
            });
        }
    }

    /// Starts to load what the insertion of at most [`GROUP_ROWS_MAX`] keys needs, one level at a time. Returns their
    /// leaves.
    fn prefetch_leaves<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> [u32; GROUP_ROWS_MAX] {
        let Some(root) = self.root.filter(|_| keys.clone().next().is_some()) else {
            return [NO_NODE; _];
        };
        let mut nodes = [root; _];
        while !self.node(nodes[0]).is_leaf {
            for (id, key) in nodes.iter_mut().zip(keys.clone()) {
                *id = self.node(*id).child(self.node(*id).child_slot(key));
                self.nodes.prefetch_address(*id);
            }
            for (id, _) in nodes.iter().zip(keys.clone()) {
                self.node(*id).prefetch();
            }
            for (id, key) in nodes.iter().zip(keys.clone()) {
                self.node(*id).prefetch_search(key);
            }
        }
        for (id, _) in nodes.iter().zip(keys) {
            self.node(*id).prefetch_room();
        }
        nodes
    }

    /// Sets or removes the rows of `batch`, and first passes each key to `note`, with its old and its new value. In
    /// a large map, a search mostly waits for memory, and these searches wait together.
    #[inline]
    pub fn apply(&mut self, batch: &Batch, mut note: impl FnMut(&[u8], Option<Value>, Value)) {
        let (mut changes, mut group) = (batch.iter(), SmallVec::<_, GROUP_ROWS_MAX>::new());
        while let Some(first) = changes.next() {
            group.clear();
            group.push(first);
            group.extend(changes.by_ref().take(GROUP_ROWS_MAX - 1));
            self.apply_group(&group, Deletion::RemovesRow, &mut note);
        }
    }

    #[inline]
    fn apply_group(
        &mut self,
        group: &[Row<'_>],
        deletion: Deletion,
        note: &mut impl FnMut(&[u8], Option<Value>, Value),
    ) {
        let guesses = self.guess_places(group);
        let (nodes_before, mut has_removed) = (self.nodes.len(), false);
        for (&(key, value), guess) in group.iter().zip(guesses) {
            let root = self.ensure_root();
            // Only a split or a removal moves the bounds between leaves.
            let has_same_bounds = self.nodes.len() == nodes_before && !has_removed;
            let found = self.find_from_guess(root, guess, has_same_bounds, key);
            note(key, found.ok().map(|place| self.value(place)), value);
            let new = match deletion {
                Deletion::RemovesRow => value.map(Some),
                Deletion::IsStored => Some(value),
            };
            self.change_at(root, found, key, new);
            has_removed |= new.is_none();
        }
    }

    /// Returns the likely place of each row, and starts to load it.
    fn guess_places(&self, group: &[Row<'_>]) -> [Place; GROUP_ROWS_MAX] {
        let mut guesses = [Place { leaf: NO_NODE, slot: SLOTS }; _];
        let mut sought = SmallVec::<_, GROUP_ROWS_MAX>::new();
        for (at, &(key, _)) in group.iter().enumerate() {
            if self.next_ascending(key).is_none() {
                sought.push((at, key, self.shortcuts.prefetch(key)));
            }
        }
        let mut unknown = SmallVec::<_, GROUP_ROWS_MAX>::new();
        for &(at, key, hash) in &sought {
            let place = self.shortcuts.of_hash(hash).and_then(|shortcut| shortcut.get());
            match place.and_then(|place| Some((place, self.nodes.get(place.leaf)?))) {
                Some((place, leaf)) => {
                    leaf.prefetch_slot(place.slot);
                    guesses[at] = place;
                }
                None => unknown.push((at, key)),
            }
        }
        let leaves = self.prefetch_leaves(unknown.iter().map(|(_, key)| *key));
        for Place { leaf, slot } in sought.iter().map(|(at, ..)| guesses[*at]) {
            if let Some(leaf) = self.nodes.get(leaf).filter(|leaf| slot < leaf.len()) {
                leaf.prefetch_record(slot);
            }
        }
        for ((at, _), leaf) in unknown.iter().zip(leaves) {
            guesses[*at] = Place { leaf, slot: SEARCHED };
        }
        guesses
    }

    /// Like [`find`](Self::find), with a `guess` in place of the shortcut. Only a row that exists gets a new one,
    /// because most rows of indexes and histories are never used again.
    fn find_from_guess(
        &self,
        root: u32,
        guess: Place,
        has_same_bounds: bool,
        key: &[u8],
    ) -> Result<Place, Place> {
        if let Some(place) = self.next_ascending(key) {
            return Err(place);
        }
        let place = match guess {
            Place { leaf, slot: SEARCHED } if has_same_bounds => self.search_in(leaf, key),
            _ => self.search_leaf(guess, key).unwrap_or_else(|| self.search(root, key)),
        }?;
        if place != guess
            && let Some(shortcut) = self.shortcuts.of(key)
        {
            shortcut.set(place);
        }
        Ok(place)
    }

    #[inline]
    fn change_at(
        &mut self,
        root: u32,
        found: Result<Place, Place>,
        key: &[u8],
        new: Option<Value>,
    ) {
        match (found, new) {
            (Ok(place), Some(value)) => self.replace_at(place, key, value),
            (Err(place), Some(value)) => self.insert_at(root, place, key, value),
            (Ok(place), None) => self.remove_at(root, place, key),
            (Err(_), None) => {}
        }
    }

    #[inline]
    fn ensure_root(&mut self) -> u32 {
        let root = self.root.unwrap_or_else(|| self.add_node(TreeNode::new(true)));
        *self.root.insert(root)
    }

    /// Starts a scan of the rows at or after `start`, and before `end` if there is one.
    pub fn cursor(&self, start: &[u8], end: Option<&[u8]>) -> Cursor {
        let Some(root) = self.root.filter(|_| end.is_none_or(|end| start < end)) else {
            return Cursor::default();
        };
        let place = |key| self.search(root, key).unwrap_or_else(|place| place);
        let start = place(start);
        let leaf = self.node(start.leaf);
        // A short range often ends in the same leaf.
        let end = end.map(|end| match leaf.search(end).unwrap_or_else(|slot| slot) {
            slot if slot < leaf.len() => Place { slot, ..start },
            _ => place(end),
        });
        let last = || {
            let leaf = self.descend(root, |node| node.len() - 1);
            Place { leaf, slot: self.node(leaf).len() }
        };
        Cursor { start, end: end.unwrap_or_else(last) }
    }

    /// Returns the next row of `cursor` in `order`, and moves past it.
    #[inline]
    pub fn step(&self, cursor: &mut Cursor, order: Order) -> Option<(&[u8], Value<'_>)> {
        match order {
            Order::Ascending => self.next(cursor),
            Order::Descending => self.next_back(cursor),
        }
    }

    /// Takes the first row of `cursor`.
    #[inline]
    pub fn next(&self, Cursor { start, end }: &mut Cursor) -> Option<(&[u8], Value<'_>)> {
        while start != end {
            let (place, leaf) = (*start, self.node(start.leaf));
            if place.slot < leaf.len() {
                start.slot += 1;
                return Some((leaf.key(place.slot), self.value(place)));
            }
            *start = Place { leaf: leaf.next, slot: 0 };
        }
        None
    }

    /// Takes the last row of `cursor`.
    fn next_back(&self, Cursor { start, end }: &mut Cursor) -> Option<(&[u8], Value<'_>)> {
        while start != end {
            let leaf = self.node(end.leaf);
            if end.slot > 0 {
                end.slot -= 1;
                return Some((leaf.key(end.slot), self.value(*end)));
            }
            *end = Place { leaf: leaf.previous, slot: self.node(leaf.previous).len() };
        }
        None
    }

    /// Iterates over all rows in ascending order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Value<'_>)> {
        let mut cursor = self.cursor(&[], None);
        std::iter::from_fn(move || self.next(&mut cursor))
    }

    /// Returns the highest key.
    pub fn last_key(&self) -> Option<&[u8]> {
        Some(self.next_back(&mut self.cursor(&[], None))?.0)
    }

    #[inline(always)]
    fn node(&self, id: u32) -> &TreeNode {
        &self.nodes[id]
    }

    #[inline(always)]
    fn value(&self, Place { leaf, slot }: Place) -> Value<'_> {
        match self.node(leaf).body(slot) {
            Body::Value(value) => Some(value),
            Body::Large(id) => Some(&self.large_values[u32::from_le_bytes(id) as usize]),
            Body::Deleted | Body::Child(_) => None,
        }
    }

    /// Returns the place for `key`, if that is at the end of the growing leaf.
    #[inline(always)]
    fn next_ascending(&self, key: &[u8]) -> Option<Place> {
        let &GrowingLeaf { leaf, ref end } = self.growing.as_ref()?;
        let slot = self.node(leaf).len();
        let is_next = compare(self.node(leaf).key(slot - 1), key).is_lt()
            && end.as_deref().is_none_or(|end| compare(key, end).is_lt());
        is_next.then_some(Place { leaf, slot })
    }

    /// Like [`search`](Self::search), with a shortcut if there is one.
    fn find(&self, root: u32, key: &[u8]) -> Result<Place, Place> {
        if let Some(place) = self.next_ascending(key) {
            return Err(place);
        }
        let Some(shortcut) = self.shortcuts.of(key) else { return self.search(root, key) };
        let guess = shortcut.get();
        match guess.and_then(|guess| self.search_leaf(guess, key)) {
            Some(Ok(place)) if Some(place) != guess => {
                shortcut.set(place);
                return Ok(place);
            }
            Some(found) => return found,
            None => {}
        }
        // A key that is missing is often inserted next. Its leaf is worth noting, but no slot is.
        let found = self.search(root, key);
        shortcut.set(found.unwrap_or_else(|place| Place { slot: SLOTS, ..place }));
        found
    }

    /// Like [`search`](Self::search), if the leaf of `guess` is enough for that.
    #[inline(always)]
    fn search_leaf(&self, guess: Place, key: &[u8]) -> Option<Result<Place, Place>> {
        let leaf = self.nodes.get(guess.leaf).filter(|node| node.is_leaf)?;
        if leaf.has_at(guess.slot, key) {
            return Some(Ok(guess));
        }
        match leaf.search(key) {
            Ok(slot) => Some(Ok(Place { slot, ..guess })),
            Err(slot) if slot > 0 && (slot < leaf.len() || leaf.next == NO_NODE) => {
                Some(Err(Place { slot, ..guess }))
            }
            // Beyond the leaf's keys, the place may be in a neighbour.
            Err(_) => None,
        }
    }

    /// Returns the place that has `key`, or the one that would.
    fn search(&self, root: u32, key: &[u8]) -> Result<Place, Place> {
        self.search_in(self.descend(root, |node| node.child_slot(key)), key)
    }

    /// Like [`search`](Self::search), in the leaf whose range has `key`.
    #[inline]
    fn search_in(&self, leaf: u32, key: &[u8]) -> Result<Place, Place> {
        let place = |slot| Place { leaf, slot };
        self.node(leaf).search(key).map(place).map_err(place)
    }

    #[inline]
    fn descend(&self, mut id: u32, choose: impl Fn(&TreeNode) -> usize) -> u32 {
        while let node @ TreeNode { is_leaf: false, .. } = self.node(id) {
            id = node.child(choose(node));
            self.node(id).prefetch();
        }
        id
    }

    /// Returns the lower bound of the leaf after the one for `key`.
    fn next_bound(&self, key: &[u8]) -> Option<&[u8]> {
        let (mut node, mut bound) = (self.node(self.root?), None);
        while !node.is_leaf {
            let slot = node.child_slot(key);
            bound = (slot + 1 < node.len()).then(|| node.key(slot + 1)).or(bound);
            node = self.node(node.child(slot));
        }
        bound
    }

    /// Returns the parent of `child`, and the child's slot there. `key` must be in the child's range.
    fn parent(&self, root: u32, child: u32, key: &[u8]) -> Option<(u32, usize)> {
        let (mut id, mut parent) = (root, None);
        while id != child {
            let slot = self.node(id).child_slot(key);
            (id, parent) = (self.node(id).child(slot), Some((id, slot)));
        }
        parent
    }

    #[inline]
    fn replace_at(&mut self, place: Place, key: &[u8], value: Value<'_>) {
        match (self.large_value_at(place), value) {
            (Some(id), Some(value)) if self.large_values[id].len() == value.len() => {
                return self.large_values[id].copy_from_slice(value);
            }
            (large, _) => self.free_value(large),
        }
        let body = self.body_for(value);
        self.change(place.leaf, |leaf| leaf.replace(place.slot, key, body));
    }

    fn insert_at(&mut self, root: u32, place: Place, key: &[u8], value: Value<'_>) {
        let body = self.body_for(value);
        self.insert_record(root, (place.leaf, place.slot), key, body);
    }

    fn insert_record(&mut self, root: u32, (id, slot): (u32, usize), key: &[u8], body: Body<'_>) {
        if self.node(id).len() < SLOTS {
            return self.change(id, |node| node.insert(slot, key, body));
        }
        let (parent, own_slot) = self.parent(root, id, key).unwrap_or_else(|| {
            let mut top = TreeNode::new(false);
            top.insert(0, &[], Body::Child(id));
            let top = self.add_node(top);
            (*self.root.insert(top), 0)
        });
        let right = self.change(id, |node| node.split(slot, key, body));
        let (bound, right) = (right.key(0).to_vec(), self.add_node(right));
        if self.node(id).is_leaf {
            self.link(right, self.node(id).next);
            self.link(id, right);
        }
        self.insert_record(root, (parent, own_slot + 1), &bound, Body::Child(right));
        self.growing.take_if(|growing| growing.leaf == id);
        if slot == SLOTS && self.node(right).len() == 1 {
            self.growing =
                Some(GrowingLeaf { leaf: right, end: self.next_bound(key).map(Box::from) });
        }
        self.shortcuts.resize(self.nodes.len());
    }

    fn remove_at(&mut self, root: u32, place: Place, key: &[u8]) {
        self.free_value(self.large_value_at(place));
        let mut id = place.leaf;
        self.change(id, |leaf| leaf.remove(place.slot));
        while self.node(id).len() < SLOTS / 4
            && let Some((parent, slot)) = self.parent(root, id, key)
        {
            self.balance(parent, slot.max(1));
            id = parent;
        }
        match self.node(root) {
            top if top.len() == 0 => *self = Self::default(),
            top if top.len() == 1 && !top.is_leaf => {
                self.root = Some(top.child(0));
                self.take_node(root);
            }
            _ => {}
        }
    }

    /// Merges a child into the previous one, or evens the two out if that would nearly fill it.
    fn balance(&mut self, parent: u32, slot: usize) {
        self.growing = None;
        let left = self.node(parent).child(slot - 1);
        let mut right = self.take_node(self.node(parent).child(slot));
        self.change(parent, |parent| parent.remove(slot));
        let (len, next) = (self.node(left).len() + right.len(), right.next);
        let (kept, mut last) = (if len <= SLOTS * 3 / 4 { len } else { len / 2 }, left);
        self.change(left, |left| left.share(&mut right, kept));
        if kept < len {
            let bound = right.key(0).to_vec();
            last = self.add_node(right);
            self.change(parent, |it| it.insert(slot, &bound, Body::Child(last)));
        }
        if self.node(left).is_leaf {
            if last != left {
                self.link(left, last);
            }
            self.link(last, next);
        }
        self.shortcuts.resize(self.nodes.len());
    }

    fn link(&mut self, left: u32, right: u32) {
        self.nodes[left].next = right;
        if right != NO_NODE {
            self.nodes[right].previous = left;
        }
    }

    /// Changes a node, and accounts for its memory.
    #[inline]
    fn change<T>(&mut self, id: u32, change: impl FnOnce(&mut TreeNode) -> T) -> T {
        let node = &mut self.nodes[id];
        let (before, result) = (node.buffer_bytes(), change(node));
        self.bytes = self.bytes + node.buffer_bytes() - before;
        result
    }

    fn add_node(&mut self, node: TreeNode) -> u32 {
        self.bytes += node.buffer_bytes();
        self.nodes.insert(node)
    }

    fn take_node(&mut self, id: u32) -> TreeNode {
        self.bytes -= self.node(id).buffer_bytes();
        self.nodes.remove(id)
    }

    #[inline]
    fn body_for<'a>(&mut self, value: Value<'a>) -> Body<'a> {
        match value {
            Some(value) if value.len() > PACKED_VALUE_BYTES_MAX => {
                self.bytes += value.len() + LARGE_VALUE_OVERHEAD_BYTES;
                let id = u32::try_from(self.large_values.insert(value.into()));
                Body::Large(id.expect("a map has less than a TiB of values").to_le_bytes())
            }
            value => value.map_or(Body::Deleted, Body::Value),
        }
    }

    #[inline(always)]
    fn large_value_at(&self, Place { leaf, slot }: Place) -> Option<usize> {
        // Most maps have none, and need not look at the record.
        if !self.has_large_values() {
            return None;
        }
        let Body::Large(id) = self.node(leaf).body(slot) else { return None };
        Some(u32::from_le_bytes(id) as usize)
    }

    #[inline]
    fn free_value(&mut self, large: Option<usize>) {
        if let Some(id) = large {
            self.bytes -= self.large_values.remove(id).len() + LARGE_VALUE_OVERHEAD_BYTES;
        }
    }
}
