//! The marks by which a shard recognises the records of a full copy (`copy.rs`).

use crate::hash::{HashSeed, KeyHasher, ShardId};
use crate::record::{DEAD_MARK, RecordView};

/// Identifies the records of one full copy. Each attempt uses the next mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyMark(pub(crate) u8);

impl CopyMark {
    /// The first mark.
    pub const FIRST: CopyMark = CopyMark(1);

    /// The mark for the next attempt. After 254 marks the first one is used again.
    pub fn next(self) -> Self {
        if self.0 + 1 == DEAD_MARK { Self::FIRST } else { Self(self.0 + 1) }
    }
}

/// The keys of one shard of the sending node, whose number of shards may differ from the
/// receiver's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceShard {
    /// The hash seed of the sending node, which determines the shard of a key.
    pub seed: HashSeed,
    /// Number of shards of the sending node.
    pub shards: u16,
    /// The shard.
    pub shard: ShardId,
}

impl SourceShard {
    /// All keys.
    pub const WHOLE: SourceShard = SourceShard { seed: HashSeed(0), shards: 1, shard: ShardId(0) };

    /// Whether no key can belong to both shards.
    pub(crate) fn is_disjoint_from(self, other: SourceShard) -> bool {
        (self.seed, self.shards) == (other.seed, other.shards) && self.shard != other.shard
    }

    /// Whether all keys of a shard of this node belong to this one, or none; `None` if that depends
    /// on the key.
    pub(crate) fn covers(self, shard: ShardId, shards: u16) -> Option<bool> {
        let is_alike = (self.seed, self.shards) == (HashSeed::own(), shards);
        (self.shards == 1).then_some(true).or(is_alike.then_some(self.shard == shard))
    }

    /// Returns a function that checks whether a key belongs to this shard.
    pub(crate) fn filter(self) -> impl Fn(&[u8]) -> bool {
        let hasher = KeyHasher::new(self.seed);
        move |key| self.shards == 1 || hasher.hash(key).shard(self.shards) == self.shard
    }
}

/// The full copies that are replacing the records of a replica's shard. It has several if its
/// primary has other shards or another seed.
#[derive(Default)]
pub(crate) struct Replacements {
    /// They are disjoint, so all have the seed of `hasher` and the same number of shards.
    copies: Vec<(SourceShard, CopyMark)>,
    hasher: Option<KeyHasher>,
}

impl Replacements {
    /// Adds a copy, in place of earlier attempts at its keys.
    pub(crate) fn begin(&mut self, part: SourceShard, mark: CopyMark) {
        self.copies.retain(|(other, _)| other.is_disjoint_from(part));
        self.copies.push((part, mark));
        self.hasher = Some(KeyHasher::new(part.seed));
    }

    pub(crate) fn end(&mut self, mark: CopyMark) {
        self.copies.retain(|copy| copy.1 != mark);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    /// Whether a copy will either send this key again, or remove it in its sweep.
    #[inline(never)]
    pub(crate) fn will_replace(&self, view: RecordView<'_>) -> bool {
        let Some(hash) = self.hasher.as_ref().map(|it| it.hash(view.key())) else { return false };
        let copy = self.copies.iter().find(|(part, _)| hash.shard(part.shards) == part.shard);
        copy.is_some_and(|(_, mark)| mark.0 != view.mark())
    }
}

/// The set of marks that a shard's records may currently have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks([u64; 4]);

impl Marks {
    /// For records with unknown marks, such as those of an earlier process.
    pub(crate) const ALL: Marks = Marks([u64::MAX; 4]);

    pub(crate) fn only(mark: CopyMark) -> Self {
        let mut marks = Self::default();
        marks.add(mark);
        marks
    }

    pub(crate) fn add(&mut self, mark: CopyMark) {
        self.0[usize::from(mark.0) / 64] |= 1 << (mark.0 % 64);
    }

    pub(crate) fn remove(&mut self, mark: CopyMark) {
        self.0[usize::from(mark.0) / 64] &= !(1 << (mark.0 % 64));
    }

    pub(crate) fn has(self, mark: CopyMark) -> bool {
        self.0[usize::from(mark.0) / 64] >> (mark.0 % 64) & 1 != 0
    }
}
