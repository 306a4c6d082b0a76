//! The access word of a record: its credit, and the time of its last use on two clocks.
//!
//! ```text
//!            31..28     27         26       25..18    17      16..0
//! in memory  credit | fetched | unreported | tick | coarse | seconds
//! exported   credit | fetched |              seconds
//! ```
//!
//! A tick means nothing to another process. So links and files have the exported form, and the
//! record's age in ticks in the place of its mark.

use std::num::NonZeroU8;

use crate::time::Seconds;

const CREDIT_SHIFT: u32 = 28;
const CREDIT_MASK: u32 = u32::MAX << CREDIT_SHIFT;
pub(crate) const ACCESS_FETCHED: u32 = 1 << 27;
/// The record was read, and the other nodes of the group have not been told.
pub(crate) const ACCESS_UNREPORTED: u32 = 1 << 26;
/// The word of a record with full credit that was just read, without its times.
pub(crate) const ACCESS_OF_A_HIT: u32 = ACCESS_FETCHED | ACCESS_UNREPORTED | CREDIT_MASK;
const TICK_SHIFT: u32 = 18;
const TICK_MASK: u32 = 0xff << TICK_SHIFT;
/// The time counts in units of 1,024 seconds, because seconds wrap after 36 hours.
const COARSE: u32 = 1 << 17;
const COARSE_SHIFT: u32 = 10;
const TIME_MASK: u32 = COARSE - 1;
const EXPORTED_TIME_MASK: u32 = ACCESS_FETCHED - 1;
/// [`refreshed`] makes the time of a record coarse after this long, and must do so before twice
/// that has passed.
pub(crate) const FINE_SECONDS: u32 = COARSE / 2;
/// How far the clocks of another thread may be ahead.
const SECONDS_AHEAD_MAX: u32 = 256;
const TICKS_AHEAD_MAX: u8 = 3;
/// Higher ages are not told apart. Ticks wrap, which at worst spares an old record once more.
pub(crate) const AGE_MAX: u8 = 127;
/// Highest credit; the field has four bits.
pub(crate) const CREDIT_MAX: u32 = u32::MAX >> CREDIT_SHIFT;
/// Credit of a new record.
pub(crate) const CREDIT_OF_A_STORE: u32 = 2;
/// Credit added by each access (docs/decisions/0005-eviction.md).
pub(crate) const CREDIT_OF_AN_ACCESS: u32 = 3;
/// A record with more credit is *popular*.
pub(crate) const CREDIT_OF_ONE_READ: u32 = CREDIT_OF_A_STORE + CREDIT_OF_AN_ACCESS;

/// The age of a copied record in ticks, plus one. A new write has none.
pub(crate) type CopiedAge = Option<NonZeroU8>;

/// The clocks with which records are exported.
#[derive(Clone, Copy)]
pub(crate) struct ExportClocks {
    pub(crate) now: Seconds,
    /// `None` for a record that its receiver should count as a new write.
    pub(crate) tick: Option<u32>,
}

impl ExportClocks {
    /// The exported access word, and the byte of a [`CopiedAge`].
    #[inline]
    pub(crate) fn export(self, access: u32) -> (u32, u8) {
        (exported(access, self.now), self.tick.map_or(0, |tick| age_of(access, tick) + 1))
    }
}

/// The access word of a record stored at `now`, without its tick.
#[inline]
pub(crate) fn stored_access(now: Seconds) -> u32 {
    CREDIT_OF_A_STORE << CREDIT_SHIFT | now.0 & TIME_MASK
}

/// The word after an access, unless it stays the same. `stamp` is [`ACCESS_OF_A_HIT`] with a tick.
/// The first read leaves the tick alone, because for many records it is also the last.
#[inline]
pub(super) fn accessed(before: u32, stamp: u32, now: Seconds) -> Option<u32> {
    let hottest = stamp | now.0 & TIME_MASK;
    if before == hottest {
        return None;
    }
    let Some(raised) = before.checked_add(CREDIT_OF_AN_ACCESS << CREDIT_SHIFT) else {
        return Some(hottest);
    };
    let is_first = credit_of(before) <= CREDIT_OF_A_STORE;
    let kept = if is_first { CREDIT_MASK | TICK_MASK } else { CREDIT_MASK };
    Some(hottest & !kept | raised & kept)
}

#[inline]
pub(crate) fn credit_of(access: u32) -> u32 {
    access >> CREDIT_SHIFT
}

#[inline]
pub(crate) fn with_credit(access: u32, credit: u32) -> u32 {
    access & !CREDIT_MASK | credit.min(CREDIT_MAX) << CREDIT_SHIFT
}

#[inline]
pub(crate) fn with_tick(access: u32, tick: u32) -> u32 {
    access & !TICK_MASK | tick << TICK_SHIFT & TICK_MASK
}

#[inline]
pub(crate) fn with_age(access: u32, age: u8, tick: u32) -> u32 {
    with_tick(access, tick.wrapping_sub(age.min(AGE_MAX).into()))
}

/// Ticks since the store or the last repeated read, at most [`AGE_MAX`].
#[inline]
pub(crate) fn age_of(access: u32, tick: u32) -> u8 {
    let age = tick.wrapping_sub(access >> TICK_SHIFT) as u8;
    if age > u8::MAX - TICKS_AHEAD_MAX { 0 } else { age.min(AGE_MAX) }
}

/// Seconds since the last use.
#[inline]
pub(crate) fn idle_seconds(access: u32, now: Seconds) -> u32 {
    if access & COARSE != 0 {
        return seconds_since(access << COARSE_SHIFT, now);
    }
    let ahead = now.0.wrapping_add(SECONDS_AHEAD_MAX);
    (ahead.wrapping_sub(access) & TIME_MASK).saturating_sub(SECONDS_AHEAD_MAX)
}

#[inline]
pub(crate) fn with_idle_seconds(access: u32, idle: u32, now: Seconds) -> u32 {
    let used = now.0.wrapping_sub(idle);
    let time = if idle < FINE_SECONDS {
        used & TIME_MASK
    } else {
        used >> COARSE_SHIFT & TIME_MASK | COARSE
    };
    access & !(COARSE | TIME_MASK) | time
}

/// The same word, with a time that will not wrap soon.
#[inline]
pub(crate) fn refreshed(access: u32, now: Seconds) -> u32 {
    match idle_seconds(access, now) {
        idle @ FINE_SECONDS.. => with_idle_seconds(access, idle, now),
        _ => access,
    }
}

#[inline]
pub(crate) fn exported(access: u32, now: Seconds) -> u32 {
    access & !EXPORTED_TIME_MASK
        | now.0.wrapping_sub(idle_seconds(access, now)) & EXPORTED_TIME_MASK
}

/// The inverse of [`exported`], without the tick. A time in the future counts as now.
#[inline]
pub(crate) fn imported(exported: u32, now: Seconds) -> u32 {
    let idle = Some(seconds_since(exported, now)).filter(|idle| *idle < EXPORTED_TIME_MASK / 8 * 7);
    with_idle_seconds(exported & !EXPORTED_TIME_MASK, idle.unwrap_or(0), now)
}

/// Seconds from the time in an exported word to `now`.
#[inline]
pub(super) fn seconds_since(exported: u32, now: Seconds) -> u32 {
    now.0.wrapping_sub(exported) & EXPORTED_TIME_MASK
}
