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
//! | 43 | the topology | [`SparedLocks`]: term, length (16 bits), prefixes, and ranges |

use std::time::Duration;

use crate::format::{HeartbeatFields, SettingFields, TopologyFields};
use crate::ids::Epoch;
use crate::timing;

const PREFIXES: u16 = 37;
const TTL_MAX: u16 = 38;
const FLOOR: u16 = 39;
const GENERATION: u16 = 40;
const QUIET: u16 = 41;
const SCARCE_GENERATION: u16 = 42;
const SPARED: u16 = 43;

/// The time in which some slots grant and renew no locks, because their primary may lack one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuietPeriod {
    /// The epoch in which slots were last added.
    pub term: Epoch,
    /// Counted from when all nodes that are up know the term.
    pub duration: Duration,
    /// The first slot of each range and the slot after its last one, in ascending order.
    pub bounds: Vec<[u16; 2]>,
    pub spared: Option<SparedLocks>,
}

/// The locks that a quiet period for a new prefix does not concern. An older node ignores this, and
/// an older leader voids it by a new term, so both pause more locks and not fewer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SparedLocks {
    pub prefixes: Vec<String>,
    /// The slots that are quiet for these prefixes too.
    pub bounds: Vec<[u16; 2]>,
}

fn decode_prefixes(bytes: &[u8]) -> Vec<String> {
    let prefixes = std::str::from_utf8(bytes).unwrap_or_default().split(',');
    prefixes.filter(|prefix| !prefix.is_empty()).map(str::to_owned).collect()
}

fn decode_bounds(bytes: &[u8]) -> Vec<[u16; 2]> {
    let (ranges, _) = bytes.as_chunks::<4>();
    ranges.iter().map(|&[a, b, c, d]| [[a, b], [c, d]].map(u16::from_le_bytes)).collect()
}

fn encode_bounds(bounds: &[[u16; 2]]) -> Vec<u8> {
    bounds.iter().flatten().flat_map(|slot| slot.to_le_bytes()).collect()
}

impl SettingFields {
    /// The prefixes of the keys that are locks. Empty: locks are off.
    pub fn lock_prefixes(&self) -> Vec<String> {
        decode_prefixes(self.get(PREFIXES).unwrap_or_default())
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
}

impl TopologyFields {
    pub(crate) fn lock_generation(&self) -> u64 {
        self.number(GENERATION).unwrap_or(0)
    }

    pub(crate) fn set_lock_generation(&mut self, generation: u64) {
        self.set_number(GENERATION, Some(generation));
    }

    pub(crate) fn quiet_period(&self) -> Option<QuietPeriod> {
        let (term, rest) = self.get(QUIET)?.split_first_chunk()?;
        let (millis, rest) = rest.split_first_chunk()?;
        let spared = self.get(SPARED).and_then(|bytes| {
            let (length, rest) = bytes.strip_prefix(term)?.split_first_chunk()?;
            let (prefixes, bounds) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
            Some(SparedLocks { prefixes: decode_prefixes(prefixes), bounds: decode_bounds(bounds) })
        });
        Some(QuietPeriod {
            term: u64::from_le_bytes(*term),
            duration: Duration::from_millis(u32::from_le_bytes(*millis).into()),
            bounds: decode_bounds(rest),
            spared,
        })
    }

    pub(crate) fn set_quiet_period(&mut self, period: Option<&QuietPeriod>) {
        let bytes = period.map(|period| {
            let millis = u32::try_from(period.duration.as_millis()).unwrap_or(u32::MAX);
            let (term, bounds) = (period.term.to_le_bytes(), encode_bounds(&period.bounds));
            [&term[..], &millis.to_le_bytes(), &bounds].concat()
        });
        self.set(QUIET, bytes.as_deref());
        let bytes = period.and_then(|period| {
            let SparedLocks { prefixes, bounds } = period.spared.as_ref()?;
            let (term, prefixes) = (period.term.to_le_bytes(), prefixes.join(","));
            let length = (prefixes.len() as u16).to_le_bytes();
            Some([&term[..], &length, prefixes.as_bytes(), &encode_bounds(bounds)].concat())
        });
        self.set(SPARED, bytes.as_deref());
    }
}

impl HeartbeatFields {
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
    use crate::OptionalFields;

    fn stored<Owner: Default>(tag: u16, value: &[u8]) -> OptionalFields<Owner> {
        OptionalFields::default().with(tag, value).expect("it is short")
    }

    #[test]
    fn a_quiet_period_keeps_its_bytes() {
        let bounds = vec![[0, 3], [0x0102, 0x4000]];
        let duration = Duration::from_millis(0x01_0203);
        let period = QuietPeriod { term: 9, duration, bounds, spared: None };
        let bytes = [9, 0, 0, 0, 0, 0, 0, 0, 3, 2, 1, 0, 0, 0, 3, 0, 2, 1, 0, 0x40];
        let mut fields = OptionalFields::default();
        fields.set_quiet_period(Some(&period));
        assert_eq!(fields, stored(41, &bytes));
        assert_eq!(fields.quiet_period(), Some(period));
        fields.set_quiet_period(None);
        assert_eq!(fields, OptionalFields::default());
    }

    #[test]
    fn spared_locks_keep_their_bytes_and_end_with_their_term() {
        let spared = SparedLocks { prefixes: vec!["a".into(), "b".into()], bounds: vec![[1, 2]] };
        let period =
            QuietPeriod { term: 9, duration: Duration::ZERO, bounds: vec![], spared: Some(spared) };
        let mut fields = OptionalFields::default();
        fields.set_quiet_period(Some(&period));
        assert_eq!(fields.get(43), Some(&b"\x09\0\0\0\0\0\0\0\x03\0a,b\x01\0\x02\0"[..]));
        assert_eq!(fields.quiet_period(), Some(period));
        fields.set(41, Some(&[10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]));
        assert_eq!(fields.quiet_period().map(|period| period.spared), Some(None));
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
