//! The comparison of a move's copy with its source, which precedes the fence.

use std::time::Duration;

use crate::ids::Time;

/// A comparison that has waited for the copy for this time needs the source to slow its clients.
const CATCH_UP_AFTER: Duration = Duration::from_millis(100);
/// How long a copy from an older source may lag before its move continues without a comparison.
/// Such a source slows its clients only for the fence.
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);
/// Time from one comparison to the next, if it fails. It grows by this time with each try.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The state of the latest [`ImportStep::Compare`](super::ImportStep::Compare) of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ComparisonState {
    /// None has begun, or it has failed without a result.
    #[default]
    Idle,
    /// It has no result yet.
    Running {
        /// A number that grows while it makes progress.
        steps: u64,
        /// Whether it waits until the copy has caught up with the source.
        is_waiting: bool,
    },
    /// The copy is equal to the source.
    Equal,
    /// At least this number of records differ.
    Different(u64),
}

/// How far a copy is behind its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyStage {
    Copying,
    /// It is slower than the writes of clients.
    FallingBehind,
    /// It has all records, and receives changes as they are made.
    Following,
}

/// What the validation needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValidationNeed {
    Time,
    Comparison,
    CatchUp,
    /// A reply of the source which shows that no flush and no failover explains the difference.
    Confirmation,
    /// The fence may follow.
    Nothing,
}

/// The validation of one copy.
#[derive(Debug, Default)]
pub(super) struct Validation {
    /// The most steps that a comparison has made. A repeated one is no progress until it has more.
    pub steps: u64,
    waits_since: Option<Time>,
    tries: u32,
    next_try: Time,
    is_given_up: bool,
}

impl Validation {
    /// `is_supported`: the source announces that it supports validation.
    pub fn need(
        &mut self,
        stage: CopyStage,
        comparison: ComparisonState,
        is_supported: bool,
        now: Time,
    ) -> ValidationNeed {
        let is_waiting = match comparison {
            ComparisonState::Equal => return ValidationNeed::Nothing,
            ComparisonState::Different(_) => return ValidationNeed::Confirmation,
            _ if self.is_given_up => return ValidationNeed::Nothing,
            ComparisonState::Idle if stage == CopyStage::Following && now >= self.next_try => {
                self.tries += 1;
                (self.next_try, self.waits_since) = (now + RETRY_PAUSE * self.tries, None);
                return ValidationNeed::Comparison;
            }
            ComparisonState::Idle => stage == CopyStage::FallingBehind,
            ComparisonState::Running { steps, is_waiting } => {
                if steps > self.steps {
                    (self.steps, self.waits_since) = (steps, None);
                }
                is_waiting
            }
        };
        self.waits_since = is_waiting.then(|| self.waits_since.unwrap_or(now));
        let waited = self.waits_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        self.is_given_up = !is_supported && waited >= GIVE_UP_AFTER;
        match is_supported && waited >= CATCH_UP_AFTER {
            true => ValidationNeed::CatchUp,
            false => ValidationNeed::Time,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ComparisonState, CopyStage, Time, Validation, ValidationNeed};

    #[test]
    fn a_copy_that_stays_behind_gets_pauses_or_else_the_fence() {
        let waiting = ComparisonState::Running { steps: 0, is_waiting: true };
        for (stage, comparison) in
            [(CopyStage::FallingBehind, ComparisonState::Idle), (CopyStage::Following, waiting)]
        {
            let needs = |is_supported| {
                let mut validation = Validation::default();
                [0, 1, 5, 6].map(|second| {
                    validation.need(stage, comparison, is_supported, Time::from_secs(second))
                })
            };
            let (time, catch_up) = (ValidationNeed::Time, ValidationNeed::CatchUp);
            assert_eq!(needs(true), [time, catch_up, catch_up, catch_up]);
            assert_eq!(needs(false), [time, time, time, ValidationNeed::Nothing]);
        }
    }
}
