//! The spill tree of a table: room for the keys of crowded homes.
//!
//! A table has buckets for evenly spread hashes. Dumps, backups and migrations list keys in bucket
//! order, so while they are loaded, all keys so far belong to a small part of the table. Keys
//! without a place near their home go to this radix tree, which is deep only where keys are dense.
//!
//! ```text
//! node   8 children, selected by the next 3 bits of the order; each is a node or a leaf
//! leaf   a bucket for an aligned range of the order; 1, 2, 4 or 8 children of a node point to it
//! ```
//!
//! A full leaf is split in the middle of its range. The owner copies the upper half to a new leaf,
//! points the children to it, shrinks the range of the old leaf, and then clears the copied places.
//! A reader that finds nothing reads the range last. If it saw a cleared place, it also sees the
//! smaller range, and searches again.
//!
//! Leaves are never merged. The tree is emptied when its keys move to the next table.

use std::ops::RangeInclusive;
use std::sync::OnceLock;

use crate::hash::{KeyHash, Order};
use crate::index::IndexFull;
use crate::index::bucket::{BUCKET_PLACES, Bucket};
use crate::limits::SPILL_LINES_MIN;
use crate::memory::{CacheLine, CacheLines};
use crate::record::Location;
use crate::sync::{AtomicU64, Ordering};

/// Bits of the order that select a child of a node.
const CHILD_BITS: u32 = 3;
const CHILDREN: usize = 1 << CHILD_BITS;
/// A child is twice the number of a leaf, or twice the number of a node plus this bit. So a zeroed
/// root points to leaf 0.
const IS_NODE: u64 = 1;

#[derive(Default)]
pub(super) struct SpillTree {
    nodes: GrowingLines,
    leaves: GrowingLines,
}

/// The end of a descent from the root.
struct Descent {
    leaf: u64,
    /// The node that points to the leaf.
    node: u64,
    /// Each child of this node covers `1 << shift` positions.
    shift: u32,
}

impl SpillTree {
    /// Number of leaves. Keys only move to leaves with higher numbers.
    pub(super) fn leaf_count(&self) -> u64 {
        self.leaves.len()
    }

    /// Bytes of all nodes and leaves.
    pub(super) fn bytes(&self) -> u64 {
        (self.nodes.len() + self.leaves.len()) * size_of::<CacheLine>() as u64
    }

    pub(super) fn leaf(&self, number: u64) -> Bucket<'_> {
        Bucket(self.leaves.line(number))
    }

    /// The positions whose keys belong in a leaf.
    pub(super) fn range(&self, number: u64) -> RangeInclusive<Order> {
        let middle = self.leaf(number).middle();
        Order(middle - half_of(middle))..=Order(middle + (half_of(middle) - 1))
    }

    /// The numbers of the leaves for the positions from `first` to `last`, in order.
    pub(super) fn leaves(&self, first: Order, last: Order) -> impl Iterator<Item = u64> {
        std::iter::successors(Some(self.descend(first).leaf), move |&number| {
            let end = *self.range(number).end();
            (end < last).then(|| self.descend(Order(end.0 + 1)).leaf)
        })
    }

    fn descend(&self, order: Order) -> Descent {
        let (mut node, mut shift) = (0, u64::BITS - CHILD_BITS);
        loop {
            let child = self.nodes.line(node).0[child_of(order.0, shift)].load(Ordering::Acquire);
            if child & IS_NODE == 0 {
                return Descent { leaf: child >> 1, node, shift };
            }
            (node, shift) = (child >> 1, shift - CHILD_BITS);
        }
    }

    /// Calls `accept` for the locations whose tag matches until it returns a result. Also returns
    /// the numbers of the leaf and the place. The tree must not be empty.
    pub(super) fn search<R>(
        &self,
        hash: KeyHash,
        accept: &mut impl FnMut(Location) -> Option<R>,
    ) -> Option<(R, u64, usize)> {
        loop {
            let number = self.descend(hash.order()).leaf;
            if let Some((found, place)) = self.leaf(number).search(hash.tag(), accept) {
                return Some((found, number, place));
            }
            if self.range(number).contains(&hash.order()) {
                return None;
            }
        }
    }

    /// Adds a key. `read` returns the hash of the key at a location. Adds at most 63 leaves and 20
    /// nodes; with random hashes, one leaf per five keys.
    ///
    /// Errors: seven keys of the tree have this hash, or no address space is left.
    pub(super) fn insert(
        &self,
        hash: KeyHash,
        location: Location,
        read: &impl Fn(Location) -> KeyHash,
    ) -> Result<(), IndexFull> {
        if self.leaves.len() == 0 {
            self.plant()?;
        }
        loop {
            let descent = self.descend(hash.order());
            let leaf = self.leaf(descent.leaf);
            if let Some(place) = leaf.free_place() {
                leaf.store(place, hash.tag(), location);
                return Ok(());
            }
            // A corrupted key has no known position, so it stays in its leaf.
            let orders: [Option<Order>; BUCKET_PLACES] = std::array::from_fn(|place| {
                let (tag, location) = leaf.tagged(place)?;
                Some(read(location)).filter(|hash| hash.tag() == tag).map(KeyHash::order)
            });
            // The smallest range has two positions.
            if half_of(leaf.middle()) == 1 || orders.iter().all(|&one| one == Some(hash.order())) {
                return Err(IndexFull);
            }
            self.split(descent, &orders)?;
        }
    }

    /// Creates the root, and one leaf for all positions.
    fn plant(&self) -> Result<(), IndexFull> {
        if self.nodes.len() == 0 {
            self.nodes.push()?;
        }
        self.leaf(self.leaves.push()?).set_middle(1 << (u64::BITS - 1));
        Ok(())
    }

    /// Moves the upper half of a leaf's range to a new leaf. `orders` has the position of the key
    /// in each place.
    fn split(&self, descent: Descent, orders: &[Option<Order>]) -> Result<(), IndexFull> {
        let lower = self.leaf(descent.leaf);
        let (middle, half) = (lower.middle(), half_of(lower.middle()));
        let Descent { node, shift, .. } =
            if half >> descent.shift == 0 { self.deepen(descent, middle)? } else { descent };
        let number = self.leaves.push()?;
        let upper = self.leaf(number);
        upper.set_middle(middle + half / 2);
        let moving = (0..BUCKET_PLACES).filter(|&place| orders[place] >= Some(Order(middle)));
        for place in moving.clone() {
            let (tag, location) = lower.tagged(place).expect("the leaf is full");
            upper.store(place, tag, location);
        }
        let children = &self.nodes.line(node).0[child_of(middle, shift)..];
        for child in &children[..(half >> shift) as usize] {
            child.store(number << 1, Ordering::Release);
        }
        lower.set_middle(middle - half / 2);
        moving.for_each(|place| lower.clear(place));
        Ok(())
    }

    /// Inserts a node above a leaf to which only one child points. `position` is inside the leaf.
    fn deepen(&self, descent: Descent, position: u64) -> Result<Descent, IndexFull> {
        let Descent { leaf, node: parent, shift } = descent;
        let node = self.nodes.push()?;
        self.nodes.line(node).0.iter().for_each(|child| child.store(leaf << 1, Ordering::Relaxed));
        self.nodes.line(parent).0[child_of(position, shift)]
            .store(node << 1 | IS_NODE, Ordering::Release);
        Ok(Descent { leaf, node, shift: shift - CHILD_BITS })
    }

    /// Empties the tree and releases its memory. No reader may be in it.
    pub(super) fn clear(&self) {
        self.nodes.clear();
        self.leaves.clear();
    }
}

/// Half the length of the aligned range with this middle.
fn half_of(middle: u64) -> u64 {
    middle.isolate_lowest_one()
}

fn child_of(position: u64, shift: u32) -> usize {
    (position >> shift) as usize % CHILDREN
}

/// An array of zeroed lines that grows without moving them. Each chunk is twice as long as the one
/// before it.
#[derive(Default)]
struct GrowingLines {
    chunks: [OnceLock<CacheLines>; 32],
    /// Only the owner uses the length.
    len: AtomicU64,
}

impl GrowingLines {
    fn len(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    /// The chunk of a line, and the line's position in it.
    fn locate(number: u64) -> (usize, usize) {
        let shifted = number + SPILL_LINES_MIN;
        let chunk = shifted.ilog2() - SPILL_LINES_MIN.ilog2();
        (chunk as usize, (shifted - (SPILL_LINES_MIN << chunk)) as usize)
    }

    fn line(&self, number: u64) -> &CacheLine {
        let (chunk, at) = Self::locate(number);
        &self.chunks[chunk].get().expect("a line exists before its number is known").as_slice()[at]
    }

    /// Adds a zeroed line and returns its number.
    fn push(&self) -> Result<u64, IndexFull> {
        let number = self.len();
        let (chunk, _) = Self::locate(number);
        if self.chunks[chunk].get().is_none() {
            let lines =
                CacheLines::zeroed((SPILL_LINES_MIN << chunk) as usize).or(Err(IndexFull))?;
            self.chunks[chunk].get_or_init(|| lines);
        }
        self.len.store(number + 1, Ordering::Relaxed);
        Ok(number)
    }

    fn clear(&self) {
        self.chunks.iter().map_while(OnceLock::get).for_each(CacheLines::decommit);
        self.len.store(0, Ordering::Relaxed);
    }
}
