//! The two clocks of a node: a steady one for durations, and a wall clock that follows the system's
//! corrections.
//!
//! Both are the system's monotonic clock plus an offset. The steady clock's offset never changes
//! while the node runs. The wall clock's offset changes when the system's clock is set: immediately
//! if it is set back, because records then only live longer, and after [`CLOCK_TRIAL_MILLIS`] if it
//! is set forward, because a clock that is wrong for a moment must not expire records. With `-o
//! relaxed_privileges` the `debugtime` command stops and moves both, and sets the system's clock as
//! this node sees it.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use ringcache_engine::checksum::crc32c;
use ringcache_engine::{Now, STEADY_EPOCH_SECONDS, WALL_SECONDS_MIN};
use ringcache_uring::sys;

use crate::limits::{CLOCK_STEP_MILLIS_MIN, CLOCK_TRIAL_MILLIS};

const SAVED_MAGIC: [u8; 8] = *b"RINGTIME";
const SAVED_BYTES: usize = 8 + 4 * 8 + 4;
/// Upper bound of the steady clock at the start: its times have to stay below [`WALL_SECONDS_MIN`].
const STEADY_START_MILLIS_MAX: u64 = WALL_SECONDS_MIN as u64 * 500;

/// The system's clocks at one moment, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct SystemTime {
    /// The monotonic clock, which nobody can set.
    pub monotonic: u64,
    /// Unix time, which can be wrong and corrected.
    pub unix: u64,
}

impl SystemTime {
    /// Reads both clocks. Costs no system call.
    #[inline]
    pub fn read() -> Self {
        Self { monotonic: sys::monotonic_millis(), unix: sys::unix_millis() }
    }

    fn offset(self) -> i64 {
        self.unix.cast_signed().wrapping_sub(self.monotonic.cast_signed())
    }
}

/// The clocks of a node. Every worker reads them once per turn.
pub struct Clock {
    /// Steady clock minus monotonic clock, in milliseconds.
    steady_offset: AtomicI64,
    /// Wall clock minus monotonic clock, in milliseconds.
    wall_offset: AtomicI64,
    /// The offset after a forward step that is not trusted yet, and the monotonic time at which it
    /// was first seen. `trial_since` is 0 if there is no such step.
    trial_offset: AtomicI64,
    trial_since: AtomicU64,
    debug: Option<DebugClock>,
}

/// The state of `debugtime`.
#[derive(Default)]
struct DebugClock {
    /// The monotonic time at which both clocks were stopped; 0 while they run.
    stopped_at: AtomicU64,
    /// How far both clocks were moved, in milliseconds.
    moved: AtomicI64,
    /// How far the system's Unix time seems to be ahead, in milliseconds.
    unix_ahead: AtomicI64,
}

impl Clock {
    /// Creates the clocks from the system's time. With `debug`, `debugtime` can change them, and
    /// the system's Unix time seems to be ahead by this many seconds.
    pub fn new(debug: Option<i64>) -> Self {
        let debug = debug.map(|seconds| DebugClock {
            unix_ahead: AtomicI64::new(seconds.saturating_mul(1000)),
            ..DebugClock::default()
        });
        let clock = Self::begin(read(debug.as_ref()));
        Self { debug, ..clock }
    }

    /// Creates clocks that start at `time`.
    pub fn begin(time: SystemTime) -> Self {
        // A clock that shows 1970 or 2100 is wrong.
        let earliest = u64::from(STEADY_EPOCH_SECONDS) * 1000;
        let steady = time.unix.saturating_sub(earliest).clamp(1000, STEADY_START_MILLIS_MAX);
        Self {
            steady_offset: AtomicI64::new(steady.cast_signed() - time.monotonic.cast_signed()),
            wall_offset: AtomicI64::new(time.offset()),
            trial_offset: AtomicI64::new(0),
            trial_since: AtomicU64::new(0),
            debug: None,
        }
    }

    /// The current time of both clocks. Costs no system call.
    #[inline]
    pub fn now(&self) -> Now {
        self.at(read(self.debug.as_ref()))
    }

    /// The time of both clocks at the system's `time`.
    #[inline]
    pub fn at(&self, time: SystemTime) -> Now {
        let monotonic =
            self.debug.as_ref().map_or(time.monotonic, |debug| debug.apply(time.monotonic));
        let mut wall_offset = self.wall_offset.load(Ordering::Relaxed);
        let step = time.offset().wrapping_sub(wall_offset);
        if step.unsigned_abs() >= CLOCK_STEP_MILLIS_MIN
            || self.trial_since.load(Ordering::Relaxed) != 0
        {
            wall_offset = self.handle_step(time, step, monotonic);
        }
        let steady = monotonic.saturating_add_signed(self.steady_offset.load(Ordering::Relaxed));
        Now::of_clocks(steady, monotonic.saturating_add_signed(wall_offset))
    }

    /// Handles a step of the system's clock. Returns the wall clock's new offset. `monotonic`
    /// includes the changes of `debugtime`, so that tests can skip the trial period.
    #[cold]
    fn handle_step(&self, time: SystemTime, step: i64, monotonic: u64) -> i64 {
        let current = self.wall_offset.load(Ordering::Relaxed);
        if step.unsigned_abs() < CLOCK_STEP_MILLIS_MIN {
            self.trial_since.store(0, Ordering::Relaxed);
            return current;
        }
        let since = self.trial_since.load(Ordering::Relaxed);
        let moved =
            time.offset().wrapping_sub(self.trial_offset.load(Ordering::Relaxed)).unsigned_abs();
        if step > 0 && (since == 0 || moved >= CLOCK_STEP_MILLIS_MIN) {
            self.trial_offset.store(time.offset(), Ordering::Relaxed);
            self.trial_since.store(monotonic.max(1), Ordering::Relaxed);
            return current;
        }
        if step > 0 && monotonic.saturating_sub(since) < CLOCK_TRIAL_MILLIS {
            return current;
        }
        let exchanged = self.wall_offset.compare_exchange(
            current,
            time.offset(),
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
        if exchanged.is_ok() {
            self.trial_since.store(0, Ordering::Relaxed);
            tracing::warn!(
                seconds = step / 1000,
                "the system clock was set: absolute expiry times follow it, times to live do not"
            );
        }
        time.offset()
    }

    /// The state that the next process needs to continue the steady clock, by which the records in
    /// a memory file expire.
    pub fn save(&self) -> Vec<u8> {
        let time = read(self.debug.as_ref());
        let steady =
            time.monotonic.saturating_add_signed(self.steady_offset.load(Ordering::Relaxed));
        let mut bytes = SAVED_MAGIC.to_vec();
        for word in [steady, time.unix, time.monotonic, boot_id()] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Resumes the clock that is saved at the start of `bytes`, and returns the remaining bytes
    /// (all of them if there is no valid saved clock). Without a reboot since then, the elapsed
    /// time comes from the monotonic clock, otherwise from the wall clock.
    pub fn resume<'b>(&self, bytes: &'b [u8]) -> &'b [u8] {
        let Some(([steady, unix, monotonic, boot], rest)) = Self::parse(bytes) else {
            return bytes;
        };
        let time = read(self.debug.as_ref());
        let elapsed = if boot == boot_id() {
            time.monotonic.saturating_sub(monotonic)
        } else {
            time.unix.saturating_sub(unix)
        };
        let continued = steady.saturating_add(elapsed).min(steady.max(STEADY_START_MILLIS_MAX));
        let offset = continued.cast_signed() - time.monotonic.cast_signed();
        self.steady_offset.store(offset, Ordering::Relaxed);
        rest
    }

    /// The Unix time in milliseconds of the clock that is saved at the start of `bytes`.
    pub fn saved_at(bytes: &[u8]) -> Option<u64> {
        Self::parse(bytes).map(|([_, unix, ..], _)| unix)
    }

    /// The time since that clock was saved; `None` after a reboot.
    pub fn uptime_since(bytes: &[u8]) -> Option<std::time::Duration> {
        let ([.., monotonic, boot], _) = Self::parse(bytes)?;
        (boot == boot_id()).then(|| {
            std::time::Duration::from_millis(sys::monotonic_millis().saturating_sub(monotonic))
        })
    }

    /// For how long this machine has run since that clock was saved.
    pub fn downtime_since(&self, bytes: &[u8]) -> Option<std::time::Duration> {
        let ([_, unix, monotonic, boot], _) = Self::parse(bytes)?;
        Some(self.downtime(SystemTime { monotonic, unix }, boot))
    }

    /// For how long this machine has run since a time in the boot with this id. No program serves
    /// while it is off. A wall clock that is behind that time is wrong by at least as much.
    pub fn downtime(&self, since: SystemTime, boot: u64) -> std::time::Duration {
        let now = read(self.debug.as_ref());
        std::time::Duration::from_millis(match boot == boot_id() {
            true => now.monotonic.saturating_sub(since.monotonic),
            false => now.monotonic.min(now.unix.abs_diff(since.unix)),
        })
    }

    /// The words of a saved clock, and the bytes after it.
    fn parse(bytes: &[u8]) -> Option<([u64; 4], &[u8])> {
        let (saved, rest) = bytes.split_at_checked(SAVED_BYTES)?;
        let (fields, crc) = saved.split_at(SAVED_BYTES - 4);
        let word =
            |at: usize| u64::from_le_bytes(fields[at..at + 8].try_into().expect("eight bytes"));
        let is_valid = fields.starts_with(&SAVED_MAGIC) && crc32c(fields).to_le_bytes() == crc;
        is_valid.then(|| ([8, 16, 24, 32].map(word), rest))
    }

    /// Stops both clocks; they can still be moved.
    pub fn stop(&self) {
        if let Some(debug) = &self.debug {
            debug.stopped_at.store(sys::monotonic_millis(), Ordering::Relaxed);
        }
    }

    /// Restarts both clocks at the system's time.
    pub fn restart(&self) {
        if let Some(debug) = &self.debug {
            debug.stopped_at.store(0, Ordering::Relaxed);
        }
    }

    /// Simulates setting the system's clock forward, or back if `seconds` is negative.
    pub fn set_system_forward(&self, seconds: i64) {
        if let Some(debug) = &self.debug {
            debug.unix_ahead.fetch_add(seconds.saturating_mul(1000), Ordering::Relaxed);
        }
    }

    /// Moves both clocks forward, or back if `seconds` is negative.
    pub fn move_by(&self, seconds: i64) {
        if let Some(debug) = &self.debug {
            debug.moved.fetch_add(seconds.saturating_mul(1000), Ordering::Relaxed);
        }
    }
}

/// Reads the system's clocks, and applies the simulated offset of `debug`.
#[inline]
fn read(debug: Option<&DebugClock>) -> SystemTime {
    let time = SystemTime::read();
    let ahead = debug.map_or(0, |debug| debug.unix_ahead.load(Ordering::Relaxed));
    SystemTime { unix: time.unix.saturating_add_signed(ahead), ..time }
}

/// Identifies the current boot of the system; 0 if it is unknown.
pub fn boot_id() -> u64 {
    let id = std::fs::read("/proc/sys/kernel/random/boot_id");
    id.map_or(0, |id| u64::from(crc32c(&id)))
}

impl DebugClock {
    fn apply(&self, running: u64) -> u64 {
        let stopped = self.stopped_at.load(Ordering::Relaxed);
        let millis = if stopped == 0 { running } else { stopped };
        millis.saturating_add_signed(self.moved.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::{Clock, SystemTime};
    use crate::limits::CLOCK_TRIAL_MILLIS;

    const START: SystemTime = SystemTime { monotonic: 5_000_000, unix: 1_800_000_000_000 };

    fn later(millis: u64, ahead: i64) -> SystemTime {
        SystemTime {
            monotonic: START.monotonic + millis,
            unix: (START.unix + millis).saturating_add_signed(ahead),
        }
    }

    #[test]
    fn no_step_moves_the_steady_clock() {
        for start in
            [0, 3_600_000, -3_600_000, 172_800_000, -172_800_000, -1_700_000_000_000, 1 << 42]
        {
            let clock = Clock::begin(later(0, start));
            let began = clock.at(later(0, start)).seconds.0;
            for (second, ahead) in
                (0..300u32).zip([0, 3_600_000, -172_800_000, 172_800_000].iter().cycle())
            {
                assert_eq!(
                    clock.at(later(u64::from(second) * 1000, *ahead)).seconds.0,
                    began + second
                );
            }
        }
    }

    #[test]
    fn the_wall_clock_follows_back_at_once_and_forward_after_a_trial() {
        let clock = Clock::begin(START);
        let ahead = |millis, ahead| {
            let wall = clock.at(later(millis, ahead)).unix_millis;
            wall.cast_signed() - later(millis, 0).unix.cast_signed()
        };
        assert_eq!(ahead(1_000, 3_600_000), 0);
        assert_eq!(ahead(2_000, 0), 0, "a short error is ignored");
        assert_eq!(ahead(CLOCK_TRIAL_MILLIS + 2_000, 3_600_000), 0, "another trial");
        assert_eq!(ahead(2 * CLOCK_TRIAL_MILLIS + 2_000, 3_600_000), 3_600_000);
        assert_eq!(ahead(2 * CLOCK_TRIAL_MILLIS + 3_000, -172_800_000), -172_800_000);
    }

    #[test]
    fn a_saved_clock_continues() {
        let (before, after) = (Clock::new(None), Clock::begin(later(0, -172_800_000)));
        let saved = [before.save(), b"rest".to_vec()].concat();
        assert_eq!(after.resume(&saved), b"rest");
        assert!(after.now().seconds.0.abs_diff(before.now().seconds.0) <= 1);
        assert_eq!(after.resume(b"something else"), b"something else");
    }
}
