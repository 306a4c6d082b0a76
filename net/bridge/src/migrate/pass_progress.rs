//! Logs how far a pass over a list of keys has come.

use std::time::{Duration, Instant};

/// Shorter passes are not logged.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one pass.
pub(super) struct PassProgress {
    label: &'static str,
    started: Instant,
    due: Duration,
    done: u64,
    total: u64,
}

impl PassProgress {
    /// Starts the clock for `total` keys. Log lines begin with `label`.
    pub fn start(label: &'static str, total: u64) -> Self {
        Self { label, started: Instant::now(), due: FIRST_DELAY, done: 0, total }
    }

    /// Counts `keys` as done, and logs a line if one is due.
    pub fn advance(&mut self, keys: usize) {
        self.done += keys as u64;
        let elapsed = self.started.elapsed();
        if elapsed >= self.due && self.done > 0 {
            self.due = elapsed + INTERVAL;
            tracing::info!("{}: {}", self.label, describe(self.done, self.total, elapsed));
        }
    }
}

fn describe(done: u64, total: u64, elapsed: Duration) -> String {
    let left = match (elapsed.as_secs_f64() * (total - done) as f64 / done as f64).ceil() as u64 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    };
    format!("{}% ({done} of {total} keys), about {left} left", done * 100 / total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_speed_so_far() {
        let after = |done, total, seconds| describe(done, total, Duration::from_secs(seconds));
        assert_eq!(after(25, 100, 10), "25% (25 of 100 keys), about 30 s left");
        assert_eq!(after(1, 101, 6), "0% (1 of 101 keys), about 10 min left");
        assert_eq!(after(1, 2, 7500), "50% (1 of 2 keys), about 2 h 5 min left");
    }
}
