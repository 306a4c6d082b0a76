//! The optional fields for locks.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 37 | settings | `lock-prefix`: prefixes with commas between them, as text |
//! | 38 | settings | `lock-ttl-max`, in seconds |
//! | 39 | settings | `lock-floor`: a token |
//! | 40 | the topology | the generation of tokens |
//! | 41 | the topology | [`QuietPeriod`]: term, milliseconds, and two slots of 16 bits per range |
//! | 42 | heartbeats | a generation of which the sender has few tokens left |

use std::time::Duration;

use crate::format::OptionalFields;
use crate::ids::Epoch;
use crate::timing;

const PREFIXES: u16 = 37;
const TTL_MAX: u16 = 38;
const FLOOR: u16 = 39;
const GENERATION: u16 = 40;
const QUIET: u16 = 41;
const SCARCE_GENERATION: u16 = 42;

/// The time in which some slots grant and renew no locks, because their primary may lack one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuietPeriod {
    /// The epoch in which slots were last added.
    pub term: Epoch,
    /// Counted from when all nodes that are up know the term.
    pub duration: Duration,
    /// The first slot of each range and the slot after its last one, in ascending order.
    pub bounds: Vec<[u16; 2]>,
}

impl OptionalFields {
    /// The prefixes of the keys that are locks. Empty: locks are off.
    pub fn lock_prefixes(&self) -> Vec<String> {
        let text = self.get(PREFIXES).and_then(|text| std::str::from_utf8(text).ok());
        let prefixes = text.into_iter().flat_map(|text| text.split(','));
        prefixes.filter(|prefix| !prefix.is_empty()).map(str::to_owned).collect()
    }

    /// Whether these settings have a lock prefix.
    pub fn has_locks(&self) -> bool {
        self.get(PREFIXES).is_some()
    }

    pub(crate) fn set_lock_prefixes(&mut self, prefixes: &[&str]) {
        let text = prefixes.join(",");
        self.set(PREFIXES, Some(text.as_bytes()).filter(|text| !text.is_empty()));
    }

    /// The longest time to live of a lock, in seconds.
    pub fn lock_ttl_max(&self) -> u32 {
        let seconds = self.number(TTL_MAX).and_then(|seconds| u32::try_from(seconds).ok());
        seconds.unwrap_or(timing::LOCK_TTL_MAX_SECONDS)
    }

    pub(crate) fn set_lock_ttl_max(&mut self, seconds: u32) {
        let is_default = seconds == timing::LOCK_TTL_MAX_SECONDS;
        self.set_number(TTL_MAX, (!is_default).then_some(seconds.into()));
    }

    /// All new tokens are above this one.
    pub fn lock_floor(&self) -> u64 {
        self.number(FLOOR).unwrap_or(0)
    }

    pub(crate) fn set_lock_floor(&mut self, token: u64) {
        self.set_number(FLOOR, Some(token).filter(|token| *token > 0));
    }

    pub(crate) fn lock_generation(&self) -> u64 {
        self.number(GENERATION).unwrap_or(0)
    }

    pub(crate) fn set_lock_generation(&mut self, generation: u64) {
        self.set_number(GENERATION, Some(generation));
    }

    pub(crate) fn quiet_period(&self) -> Option<QuietPeriod> {
        let (term, rest) = self.get(QUIET)?.split_first_chunk()?;
        let (millis, rest) = rest.split_first_chunk()?;
        let (ranges, _) = rest.as_chunks::<4>();
        let bounds = |&[a, b, c, d]: &[u8; 4]| [[a, b], [c, d]].map(u16::from_le_bytes);
        Some(QuietPeriod {
            term: u64::from_le_bytes(*term),
            duration: Duration::from_millis(u32::from_le_bytes(*millis).into()),
            bounds: ranges.iter().map(bounds).collect(),
        })
    }

    pub(crate) fn set_quiet_period(&mut self, period: Option<&QuietPeriod>) {
        let bytes = period.map(|period| {
            let millis = u32::try_from(period.duration.as_millis()).unwrap_or(u32::MAX);
            let slots = period.bounds.iter().flatten().flat_map(|slot| slot.to_le_bytes());
            let head = period.term.to_le_bytes().into_iter().chain(millis.to_le_bytes());
            head.chain(slots).collect::<Vec<u8>>()
        });
        self.set(QUIET, bytes.as_deref());
    }

    pub(crate) fn scarce_generation(&self) -> Option<u64> {
        self.number(SCARCE_GENERATION)
    }

    pub(crate) fn set_scarce_generation(&mut self, generation: u64) {
        self.set_number(SCARCE_GENERATION, Some(generation));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(tag: u16, value: &[u8]) -> OptionalFields {
        OptionalFields::default().with(tag, value).expect("it is short")
    }

    #[test]
    fn a_quiet_period_keeps_its_bytes() {
        let bounds = vec![[0, 3], [0x0102, 0x4000]];
        let period = QuietPeriod { term: 9, duration: Duration::from_millis(0x01_0203), bounds };
        let bytes = [9, 0, 0, 0, 0, 0, 0, 0, 3, 2, 1, 0, 0, 0, 3, 0, 2, 1, 0, 0x40];
        let mut fields = OptionalFields::default();
        fields.set_quiet_period(Some(&period));
        assert_eq!(fields, stored(41, &bytes));
        assert_eq!(fields.quiet_period(), Some(period));
        fields.set_quiet_period(None);
        assert_eq!(fields, OptionalFields::default());
    }

    #[test]
    fn a_scarce_generation_keeps_its_bytes() {
        let mut fields = OptionalFields::default();
        fields.set_scarce_generation(0x0102);
        assert_eq!(fields, stored(42, &[2, 1, 0, 0, 0, 0, 0, 0]));
        assert_eq!(fields.scarce_generation(), Some(0x0102));
    }

    /// Goal: a cluster without locks can stay in format 2.
    #[test]
    fn default_settings_need_no_field() {
        let mut fields = OptionalFields::default();
        fields.set_lock_prefixes(&[]);
        fields.set_lock_ttl_max(timing::LOCK_TTL_MAX_SECONDS);
        fields.set_lock_floor(0);
        assert_eq!(fields, OptionalFields::default());
    }
}
