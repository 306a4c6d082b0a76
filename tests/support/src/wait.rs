//! Waits for a condition instead of a fixed time, so that tests pass on slow and busy machines.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until `condition` returns true. After a minute, panics with the description `what`.
#[track_caller]
pub fn await_that(what: &str, condition: impl FnMut() -> bool) {
    assert!(poll(condition, |holds| *holds).is_ok(), "{what}: not within {TIMEOUT:?}");
}

/// Calls `read` until its result satisfies `condition`, and returns that result. After a minute,
/// panics with the last result.
#[track_caller]
pub fn await_value<T: Debug>(read: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> T {
    match poll(read, condition) {
        Ok(value) => value,
        Err(last) => panic!("timed out; the last value was {last:?}"),
    }
}

/// Calls `attempt` until it returns a value. After a minute, panics with the description `what`.
#[track_caller]
pub fn await_some<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    let value = poll(attempt, Option::is_some).ok().flatten();
    value.unwrap_or_else(|| panic!("{what}: not within {TIMEOUT:?}"))
}

fn poll<T>(mut read: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> Result<T, T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let value = read();
        if condition(&value) {
            return Ok(value);
        }
        if Instant::now() > deadline {
            return Err(value);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
