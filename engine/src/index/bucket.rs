//! One bucket: a cache line with seven places and a control word.
//!
//! ```text
//!   word 0 .. 6: places                                 word 7: control
//!  63      40 39                             0          63    48 47    32 31    16 15        0
//! +----------+--------------------------------+        +--------+--------+--------+-----------+
//! | tag (24) | location (40), 0 = free        |        | ghost 2| ghost 1| ghost 0| overflow  |
//! +----------+--------------------------------+        +--------+--------+--------+-----------+
//! ```
//!
//! `overflow` is the number of keys that are stored in later buckets because this one was full. Its
//! highest bit marks a crowded home. A ghost identifies a recently evicted key by 16 bits of its
//! hash; ghost 0 is the newest. In a leaf of the spill tree, the control
//! word is the middle of the leaf's range instead.
//!
//! Only the owner writes. Places are stored with release ordering and loaded with acquire ordering,
//! which publishes the records.

use std::sync::atomic::Ordering;

use crate::hash::KeyHash;
use crate::memory::CacheLine;
use crate::record::Location;

/// Places per bucket.
pub(crate) const BUCKET_PLACES: usize = 7;
const CONTROL: usize = 7;
const FIELD_MASK: u64 = 0xffff;
const CROWDED: u64 = 0x8000;
const OVERFLOW_MASK: u64 = CROWDED - 1;
const GHOST_BITS: u32 = 16;
const GHOSTS: u32 = 3;

const _: () = assert!(Location::BITS + 24 == 64, "tag and location fill a word");
const _: () =
    assert!((GHOSTS + 1) * GHOST_BITS == 64, "ghosts and the count fill the control word");

/// View of one bucket.
#[derive(Clone, Copy)]
pub(super) struct Bucket<'a>(pub(super) &'a CacheLine);

impl Bucket<'_> {
    /// Returns a bit mask of the places whose tag matches; free places may match too. All seven
    /// places are compared, because one mispredicted branch costs more than seven comparisons.
    #[inline]
    fn matching(self, tag: u32) -> u32 {
        let wanted = u64::from(tag) << Location::BITS;
        let fits = |place: usize| {
            (self.0.0[place].load(Ordering::Acquire) ^ wanted) >> Location::BITS == 0
        };
        (0..BUCKET_PLACES).fold(0, |bits, place| bits | u32::from(fits(place)) << place)
    }

    /// Calls `accept` for the locations whose tag matches until it returns a result. Also returns
    /// the number of the place.
    #[inline(always)]
    pub(super) fn search<R>(
        self,
        tag: u32,
        accept: &mut impl FnMut(Location) -> Option<R>,
    ) -> Option<(R, usize)> {
        let mut fitting = self.matching(tag);
        while fitting != 0 {
            let place = fitting.trailing_zeros() as usize;
            // Read again, because the owner may have stored another location since.
            if let Some(location) = self.location_if(place, tag)
                && let Some(found) = accept(location)
            {
                return Some((found, place));
            }
            fitting &= fitting - 1;
        }
        None
    }

    /// Any location whose tag matches. Cheaper than [`Bucket::search`], but finds nothing for the
    /// tag 0 while the bucket has a free place.
    #[inline]
    pub(super) fn any_matching(self, tag: u32) -> Option<Location> {
        // XOR turns a matching tag into zeros, so the word with that tag becomes the smallest.
        let wanted = u64::from(tag) << Location::BITS;
        let word = |place: usize| self.0.0[place].load(Ordering::Acquire) ^ wanted;
        let smallest = (0..BUCKET_PLACES).map(word).fold(u64::MAX, u64::min);
        (1..1 << Location::BITS).contains(&smallest).then(|| Location::from_bits(smallest))
    }

    /// The location at `place` if its tag matches.
    #[inline]
    fn location_if(self, place: usize, tag: u32) -> Option<Location> {
        let word = self.0.0[place].load(Ordering::Acquire);
        ((word >> Location::BITS) as u32 == tag && word != 0).then(|| Location::from_bits(word))
    }

    /// The location at `place`; `None` if the place is free.
    #[inline]
    pub(super) fn location(self, place: usize) -> Option<Location> {
        let word = self.0.0[place].load(Ordering::Acquire);
        (word != 0).then(|| Location::from_bits(word))
    }

    /// The tag and location at `place`; `None` if the place is free.
    pub(super) fn tagged(self, place: usize) -> Option<(u32, Location)> {
        let word = self.0.0[place].load(Ordering::Acquire);
        (word != 0).then(|| ((word >> Location::BITS) as u32, Location::from_bits(word)))
    }

    /// Appends the locations for whose tags `accepts` returns true. It is also called for free
    /// places, because a branch per place would be mispredicted too often.
    #[inline]
    pub(super) fn select(self, accepts: impl Fn(u32) -> bool, selected: &mut Vec<Location>) {
        let mut end = selected.len();
        selected.extend([Location::from_bits(0); BUCKET_PLACES]);
        for word in self.0.0[..BUCKET_PLACES].iter().map(|word| word.load(Ordering::Acquire)) {
            selected[end] = Location::from_bits(word);
            end += usize::from((word != 0) & accepts((word >> Location::BITS) as u32));
        }
        selected.truncate(end);
    }

    /// The first free place.
    pub(super) fn free_place(self) -> Option<usize> {
        (0..BUCKET_PLACES).find(|&place| self.0.0[place].load(Ordering::Relaxed) == 0)
    }

    /// Publishes a location.
    pub(super) fn store(self, place: usize, tag: u32, location: Location) {
        self.0.0[place]
            .store(u64::from(tag) << Location::BITS | location.to_bits(), Ordering::Release);
    }

    /// Publishes a newer location and keeps the tag.
    pub(super) fn replace(self, place: usize, location: Location) {
        let tag = self.0.0[place].load(Ordering::Relaxed) >> Location::BITS;
        self.store(place, tag as u32, location);
    }

    /// Frees a place.
    pub(super) fn clear(self, place: usize) {
        self.0.0[place].store(0, Ordering::Release);
    }

    /// The overflow count: keys stored in later buckets because this one was full.
    #[inline]
    pub(super) fn overflow_count(self) -> u64 {
        self.0.0[CONTROL].load(Ordering::Acquire) & OVERFLOW_MASK
    }

    /// Whether keys of this home may be in the spill tree.
    #[inline]
    pub(super) fn is_crowded(self) -> bool {
        self.0.0[CONTROL].load(Ordering::Acquire) & CROWDED != 0
    }

    pub(super) fn set_crowded(self) {
        let control = self.0.0[CONTROL].load(Ordering::Relaxed);
        self.0.0[CONTROL].store(control | CROWDED, Ordering::Release);
    }

    /// The middle of a leaf's range. The range is aligned, so this also determines its length.
    pub(super) fn middle(self) -> u64 {
        self.0.0[CONTROL].load(Ordering::Acquire)
    }

    pub(super) fn set_middle(self, middle: u64) {
        self.0.0[CONTROL].store(middle, Ordering::Release);
    }

    pub(super) fn increment_overflow(self) {
        let control = self.0.0[CONTROL].load(Ordering::Relaxed);
        assert!(
            control & OVERFLOW_MASK < OVERFLOW_MASK,
            "at most {BUCKET_PLACES} keys per searched bucket can overflow"
        );
        self.0.0[CONTROL].store(control + 1, Ordering::Release);
    }

    pub(super) fn decrement_overflow(self) {
        let control = self.0.0[CONTROL].load(Ordering::Relaxed);
        assert!(control & OVERFLOW_MASK > 0, "every overflowing key was counted");
        self.0.0[CONTROL].store(control - 1, Ordering::Release);
    }

    /// Remembers an evicted key, and forgets the oldest of the three ghosts.
    pub(super) fn push_ghost(self, hash: KeyHash) {
        let control = self.0.0[CONTROL].load(Ordering::Relaxed);
        let ghosts = (control >> GHOST_BITS) << GHOST_BITS | fingerprint(hash);
        self.0.0[CONTROL].store(ghosts << GHOST_BITS | control & FIELD_MASK, Ordering::Release);
    }

    pub(super) fn has_ghost(self, hash: KeyHash) -> bool {
        self.position_of_ghost(hash).is_some()
    }

    /// Like [`Bucket::has_ghost`], but also removes the ghost.
    #[inline(always)]
    pub(super) fn take_ghost(self, hash: KeyHash) -> bool {
        let Some(shift) = self.position_of_ghost(hash) else { return false };
        let control = self.0.0[CONTROL].load(Ordering::Relaxed);
        self.0.0[CONTROL].store(control & !(FIELD_MASK << shift), Ordering::Release);
        true
    }

    #[inline(always)]
    fn position_of_ghost(self, hash: KeyHash) -> Option<u32> {
        let control = self.0.0[CONTROL].load(Ordering::Relaxed);
        if control & !FIELD_MASK == 0 {
            return None;
        }
        let mut shifts = (0..GHOSTS).map(|ghost| (ghost + 1) * GHOST_BITS);
        shifts.find(|shift| control >> shift & FIELD_MASK == fingerprint(hash))
    }

    /// Copies the ghosts to the bucket that takes over this bucket's hashes.
    pub(super) fn copy_ghosts(self, to: Bucket<'_>) {
        let ghosts = self.0.0[CONTROL].load(Ordering::Relaxed) & !FIELD_MASK;
        let control = to.0.0[CONTROL].load(Ordering::Relaxed);
        to.0.0[CONTROL].store(ghosts | control & FIELD_MASK, Ordering::Release);
    }
}

/// 16 bits of the tag, which does not determine the bucket; never zero.
fn fingerprint(hash: KeyHash) -> u64 {
    (u64::from(hash.tag()) & FIELD_MASK).max(1)
}
