//! Limits the writes to the disk: by a daily budget, and by a pause after errors.

use crate::time::Seconds;

const DAY_SECONDS: u64 = 86_400;
/// The unused budget of this many seconds is kept.
const BURST_SECONDS: u64 = 3600;
const ERRORS_BEFORE_PAUSE: u32 = 8;
const PAUSE_SECONDS: u32 = 60;

/// The writes that are allowed at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Allowance {
    All,
    /// No cleaning, and only records that a client has fetched.
    Fetched,
    Nothing,
}

pub(super) struct Wear {
    /// `None` without a limit.
    per_day: Option<u64>,
    /// A token bucket, in bytes times [`DAY_SECONDS`], so that no fraction is lost.
    budget: i128,
    refilled: Option<Seconds>,
    errors_in_a_row: u32,
    paused_until: Option<Seconds>,
}

impl Wear {
    pub(super) fn new(per_day: Option<u64>) -> Self {
        let empty =
            Self { per_day, budget: 0, refilled: None, errors_in_a_row: 0, paused_until: None };
        Self { budget: empty.budget_of(BURST_SECONDS), ..empty }
    }

    fn budget_of(&self, seconds: u64) -> i128 {
        i128::from(self.per_day.unwrap_or(0)) * i128::from(seconds)
    }

    pub(super) fn tick(&mut self, now: Seconds) {
        let elapsed = self.refilled.map_or(0, |refilled| now.0.saturating_sub(refilled.0));
        self.refilled = self.refilled.max(Some(now));
        self.budget =
            (self.budget + self.budget_of(elapsed.into())).min(self.budget_of(BURST_SECONDS));
        self.paused_until.take_if(|until| *until <= now);
    }

    pub(super) fn allowance(&self) -> Allowance {
        match self.per_day {
            _ if self.is_paused() => Allowance::Nothing,
            Some(_) if self.budget <= 0 => Allowance::Nothing,
            Some(_) if self.budget < self.budget_of(BURST_SECONDS / 2) => Allowance::Fetched,
            Some(_) | None => Allowance::All,
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    pub(super) fn spend(&mut self, bytes: u32) {
        self.budget -= i128::from(bytes) * i128::from(DAY_SECONDS);
    }

    pub(super) fn note_success(&mut self) {
        self.errors_in_a_row = 0;
    }

    pub(super) fn note_error(&mut self, now: Seconds) {
        self.errors_in_a_row += 1;
        if self.errors_in_a_row >= ERRORS_BEFORE_PAUSE {
            self.errors_in_a_row = 0;
            self.paused_until = Some(Seconds(now.0 + PAUSE_SECONDS));
        }
    }
}
