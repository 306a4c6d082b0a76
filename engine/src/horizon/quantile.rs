//! Finds the value of a property at which the records of a sample exceed a number of bytes.

use super::SampledRecord;

/// Three numbers in one word, which sorts like their tuple.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SortKey(u64);

impl SortKey {
    pub const MAX: Self = Self(u64::MAX);

    #[inline]
    pub fn new(major: u8, middle: u32, minor: u8) -> Self {
        Self(u64::from(major) << 56 | u64::from(middle) << 8 | u64::from(minor))
    }

    #[inline]
    pub fn major(self) -> u8 {
        (self.0 >> 56) as u8
    }

    #[inline]
    fn reversed(self) -> Self {
        Self(!self.0)
    }
}

/// A key at which the records with the lowest keys exceed `bytes`, if they do. It finds the major
/// number without sorting. The records with that number are all included if they have at most
/// `tolerance` bytes, and sorted otherwise.
#[inline(always)]
pub(super) fn lowest(
    sample: &mut [SampledRecord],
    bytes: u64,
    tolerance: u64,
    key: impl Fn(&SampledRecord) -> Option<SortKey>,
) -> Option<SortKey> {
    let majors = Weights::by(sample, |record| key(record).map(SortKey::major));
    let major = majors.lowest(bytes);
    let mut sum: u64 = majors.0[..major.into()].iter().sum();
    let tied = majors.0[usize::from(major)];
    if sum + tied <= bytes {
        return None;
    }
    if tied <= tolerance {
        return Some(SortKey::new(major, u32::MAX, u8::MAX));
    }
    let mut count = 0;
    for index in 0..sample.len() {
        if key(&sample[index]).map(SortKey::major) == Some(major) {
            sample.swap(count, index);
            count += 1;
        }
    }
    let ties = &mut sample[..count];
    ties.sort_unstable_by_key(&key);
    let last = ties.iter().find(|record| {
        sum += record.weight;
        sum > bytes
    })?;
    key(last)
}

/// Like [`lowest`], for the highest keys. If they do not exceed `bytes`, it includes all.
#[inline(always)]
pub(super) fn highest(
    sample: &mut [SampledRecord],
    bytes: u64,
    tolerance: u64,
    key: impl Fn(&SampledRecord) -> SortKey,
) -> SortKey {
    let reversed = lowest(sample, bytes, tolerance, |record| Some(key(record).reversed()));
    reversed.map_or(SortKey::default(), SortKey::reversed)
}

/// The bytes of a sample for each value of a property.
pub(super) struct Weights([u64; 256]);

impl Weights {
    #[inline(always)]
    pub fn by(sample: &[SampledRecord], property: impl Fn(&SampledRecord) -> Option<u8>) -> Self {
        let mut weights = Self([0; 256]);
        for record in sample {
            if let Some(value) = property(record) {
                weights.0[usize::from(value)] += record.weight;
            }
        }
        weights
    }

    /// The value at which the lowest ones exceed `bytes`.
    pub fn lowest(&self, bytes: u64) -> u8 {
        exceeds_at(self.0.iter(), bytes)
    }

    /// The value at which the highest ones exceed `bytes`.
    pub fn highest(&self, bytes: u64) -> u8 {
        u8::MAX - exceeds_at(self.0.iter().rev(), bytes)
    }
}

fn exceeds_at<'a>(mut weights: impl Iterator<Item = &'a u64>, bytes: u64) -> u8 {
    let mut sum = 0;
    let position = weights.position(|weight| {
        sum += weight;
        sum > bytes
    });
    position.map_or(u8::MAX, |at| at as u8)
}
