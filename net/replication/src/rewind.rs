//! Rewinds a replaced primary to the position of its successor (docs/decisions/0078-staleness.md).
//!
//! The former primary reads its own log after that position, and turns each change into a
//! [`Repair`]. The successor applies the repairs, which puts their results into its log. The former
//! primary can then follow from the position without a full copy.
//!
//! ```text
//! former primary                              successor
//!                 <-- its position ----------
//!   LogRewind     --- repairs -------------->   Repair::apply
//!                 <-- done ------------------
//!   withdraws its own records, and follows
//! ```

mod link;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use ringcache_engine::{
    InstallOutcome, KeyHash, LogCursor, LogStep, Now, RecordContent, RecordHead, RecordKind, Shard,
    Version, tombstone_of,
};

use crate::limits::REWIND_STEP_BYTES;
use crate::log_receiver::shard_job::has_room;
pub use link::{RewindError, RewindLink, RewindRequest};

/// What a primary must do about a change that it has missed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Evict the key, unless its record is newer than this version.
    Evict(Box<[u8]>, Version),
    /// Send the record of the key to the followers again.
    Resend(Box<[u8]>),
    /// Remove all records up to this version.
    Flush(Version),
}

impl Repair {
    /// The key, unless it concerns all of them.
    pub fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Evict(key, _) | Self::Resend(key) => Some(key),
            Self::Flush(_) => None,
        }
    }

    /// Applies repairs of the shard's keys, as far as this turn allows, and removes them.
    pub fn apply(repairs: &mut Vec<Self>, shard: &mut Shard, now: Now) {
        while has_room(shard)
            && let Some(repair) = repairs.last()
        {
            match repair {
                Self::Evict(key, version) => {
                    if shard.evict_missed(key, *version, now) == Ok(InstallOutcome::TryAgain) {
                        return;
                    }
                }
                Self::Resend(key) => shard.resend(key, now),
                Self::Flush(version) => shard.observe_flushed(*version),
            }
            repairs.pop();
        }
    }
}

/// What is known about the changes after the position of a [`LogRewind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// The successor lacks them, and clients may rely on them: their keys are evicted.
    Missed,
    /// The successor lacks them, but no client got a reply: they are undone.
    Unanswered,
    /// Other nodes may have some of them: only older records are evicted.
    Uncertain,
}

/// The result of a step of a [`LogRewind`].
#[derive(Debug, Default)]
pub struct RewindStep {
    /// For the present primaries of their keys.
    pub repairs: Vec<Repair>,
    /// Pass these keys to [`Shard::withdraw`] when the repairs have been applied.
    pub undone: Vec<Box<[u8]>>,
    /// Whether the log has no further change.
    pub is_last: bool,
}

/// Reads the changes of one shard after a position. Nothing may write to the shard meanwhile.
#[derive(Debug)]
pub struct LogRewind {
    position: Version,
    divergence: Divergence,
    /// The hashes of keys whose changes are [`Divergence::Unanswered`] in any case.
    pub unanswered: BTreeSet<u64>,
    cursor: LogCursor,
}

impl LogRewind {
    /// Begins after `position`, which the shard or its former process has issued.
    pub fn new(position: Version, divergence: Divergence) -> Self {
        let cursor = LogCursor::new(position).at_own_position().without_evicted_values();
        Self { position, divergence, unanswered: BTreeSet::new(), cursor }
    }

    /// Reads about [`REWIND_STEP_BYTES`] of changes.
    pub fn step(&mut self, shard: &mut Shard, now: Now) -> RewindStep {
        let mut step = RewindStep::default();
        if shard.latest() <= self.position {
            return RewindStep { is_last: true, ..step };
        }
        let mut records = Vec::new();
        let end = self.cursor.read(shard, now, REWIND_STEP_BYTES, &mut records);
        let mut rest = &records[..];
        while let Ok(head) = RecordHead::read(rest) {
            self.classify(head, rest, now, &mut step);
            rest = &rest[head.total..];
        }
        match end {
            LogStep::Large(large) => {
                let short = tombstone_of(&large.head, now).unwrap_or_default();
                if let Ok(head) = RecordHead::read(&short) {
                    let head = RecordHead { kind: RecordKind::Value, ..head };
                    self.classify(head, &short, now, &mut step);
                }
            }
            LogStep::CaughtUp(_) => step.is_last = true,
            LogStep::Full => {}
        }
        step
    }

    fn classify(&self, head: RecordHead<'_>, record: &[u8], now: Now, step: &mut RewindStep) {
        let invalidated = match head.kind {
            RecordKind::Flush => {
                if let Ok((_, RecordContent::Flushed(version))) = RecordContent::read(record) {
                    step.repairs.push(Repair::Flush(version));
                }
                return;
            }
            RecordKind::Touch => RecordContent::shortened_version(record, now),
            // The log returns an older value after its touch.
            RecordKind::Value => Some(head.version).filter(|version| *version > self.position),
            RecordKind::Tombstone => Some(head.version),
        };
        let key = Box::<[u8]>::from(head.key);
        let is_unanswered = self.unanswered.contains(&KeyHash::of(head.key).0);
        let divergence = if is_unanswered { Divergence::Unanswered } else { self.divergence };
        let repair = match (invalidated, divergence) {
            (Some(version), Divergence::Missed) => Repair::Evict(key, version),
            (Some(version), Divergence::Uncertain) if head.kind == RecordKind::Value => {
                Repair::Evict(key, Version(version.0 - 1))
            }
            (Some(version), Divergence::Uncertain) => Repair::Evict(key, version),
            (None, Divergence::Uncertain) => return,
            (Some(_), Divergence::Unanswered) => {
                step.undone.push(key.clone());
                Repair::Resend(key)
            }
            (None, Divergence::Missed | Divergence::Unanswered) => Repair::Resend(key),
        };
        step.repairs.push(repair);
    }
}
