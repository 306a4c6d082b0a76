//! Decides when a node takes a sample for a new dictionary: if the ratio has changed, because so
//! have the values, and now and then, because other values can have the same ratio.

use crate::time::Seconds;

/// The relative change of the ratio that counts.
const DRIFT: f64 = 0.1;
const ROUTINE_SECONDS: u32 = 600;
/// A loading job changes the values much sooner. Each useless training doubles this number.
const ROUTINE_PERIODS: u64 = 16;
/// The seconds for which a useful and a useless training count, and those that can be saved up.
const USEFUL_SECONDS: u32 = 4;
const USELESS_SECONDS: u32 = 16;
const SAVED_SECONDS_MAX: u32 = 60;

#[derive(Default)]
pub(super) struct Renewal {
    /// The plain and the packed bytes of the present period.
    period: (usize, usize),
    /// The ratio in the first period after the last training.
    expected: Option<f64>,
    has_drifted: bool,
    /// The periods since the last training, and the trainings since the last useful one.
    periods: u64,
    useless: u32,
    trained_at: Option<Seconds>,
    /// No training begins before this second.
    allowed_at: u32,
}

impl Renewal {
    /// Counts packed values. The ratio is measured in periods of `period_bytes`.
    pub(super) fn count(&mut self, (plain, packed): (usize, usize), period_bytes: usize) {
        self.period = (self.period.0 + plain, self.period.1 + packed);
        if self.period.0 >= period_bytes {
            let (plain, packed) = std::mem::take(&mut self.period);
            self.periods += 1;
            let ratio = plain as f64 / packed as f64;
            self.has_drifted = (ratio / *self.expected.get_or_insert(ratio) - 1.0).abs() > DRIFT;
        }
    }

    pub(super) fn is_due(&self, now: Seconds) -> bool {
        self.has_drifted && now.0 >= self.allowed_at
            || self.periods.unbounded_shr(self.useless) >= ROUTINE_PERIODS
            || self.trained_at.is_none_or(|at| now.0 >= at.0 + ROUTINE_SECONDS)
    }

    pub(super) fn note_training(&mut self, was_useful: bool, now: Seconds) {
        let allowed_at = self.allowed_at.max(now.0.saturating_sub(SAVED_SECONDS_MAX))
            + if was_useful { USEFUL_SECONDS } else { USELESS_SECONDS };
        let useless = if was_useful { 0 } else { self.useless + 1 };
        let allowed_at = allowed_at.min(now.0 + USELESS_SECONDS);
        *self = Self { trained_at: Some(now), allowed_at, useless, ..Self::default() };
    }
}
