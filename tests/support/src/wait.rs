//! Waits for a condition instead of a fixed time, so that tests pass on slow and busy machines.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::error::KitError;

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until `condition` returns true. After a minute, panics with the description `what`.
#[track_caller]
pub fn await_that(what: &str, condition: impl FnMut() -> bool) {
    assert!(poll(TIMEOUT, condition, |holds| *holds).is_ok(), "{what}: not within {TIMEOUT:?}");
}

/// Calls `read` until its result satisfies `condition`, and returns that result. After a minute,
/// panics with the last result.
#[track_caller]
pub fn await_value<T: Debug>(read: impl FnMut() -> T, condition: impl Fn(&T) -> bool) -> T {
    match poll(TIMEOUT, read, condition) {
        Ok(value) => value,
        Err(last) => panic!("timed out; the last value was {last:?}"),
    }
}

/// Calls `attempt` until it returns a value. After a minute, panics with the description `what`.
#[track_caller]
pub fn await_some<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    let value = poll(TIMEOUT, attempt, Option::is_some).ok().flatten();
    value.unwrap_or_else(|| panic!("{what}: not within {TIMEOUT:?}"))
}

/// Polls `condition`, and returns whether it became true within `timeout`.
#[must_use]
pub fn holds_within(timeout: Duration, condition: impl FnMut() -> bool) -> bool {
    poll(timeout, condition, |holds| *holds).is_ok()
}

/// Calls `pending_reason` until it returns `None`. After a minute, the error has the last reason.
pub fn await_condition(pending_reason: impl FnMut() -> Option<String>) -> Result<(), KitError> {
    poll(TIMEOUT, pending_reason, Option::is_none).map(drop).map_err(|reason| {
        KitError::Violation(format!("after {TIMEOUT:?}: {}", reason.unwrap_or_default()))
    })
}

/// Calls `read` until its result satisfies `condition`. After `timeout`, the error has the last
/// result.
pub fn poll<T>(
    timeout: Duration,
    mut read: impl FnMut() -> T,
    condition: impl Fn(&T) -> bool,
) -> Result<T, T> {
    let started = Instant::now();
    loop {
        let value = read();
        if condition(&value) {
            return Ok(value);
        }
        if started.elapsed() > timeout {
            return Err(value);
        }
        std::thread::sleep((started.elapsed() / 16).clamp(POLL_INTERVAL, 4 * POLL_INTERVAL));
    }
}
