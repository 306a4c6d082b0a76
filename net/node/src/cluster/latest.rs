//! Passes the newest value to another thread. Values that were not taken in time are replaced.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

/// A channel that holds only the newest value.
pub struct Latest<T> {
    value: Mutex<Option<T>>,
    changed: Condvar,
}

impl<T> Default for Latest<T> {
    fn default() -> Self {
        Self { value: Mutex::new(None), changed: Condvar::new() }
    }
}

impl<T> Latest<T> {
    /// Replaces the value.
    pub fn put(&self, value: T) {
        *self.value.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
        self.changed.notify_one();
    }

    /// Removes the value, and waits for one if there is none.
    pub fn take(&self) -> T {
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_while(value, |value| value.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).take().expect("it has waited for a value")
    }

    /// Removes the value. Waits for at most `time`.
    pub fn take_within(&self, time: Duration) -> Option<T> {
        let value = self.value.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.changed.wait_timeout_while(value, time, |value| value.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.take()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Latest;

    #[test]
    fn only_the_newest_value_is_passed_on() {
        let latest = Latest::default();
        (1..=3).for_each(|value| latest.put(value));
        assert_eq!(latest.take(), 3);
        assert_eq!(latest.take_within(Duration::ZERO), None);
        std::thread::scope(|scope| {
            let taken = scope.spawn(|| latest.take());
            latest.put(4);
            assert_eq!(taken.join().expect("it does not panic"), 4);
        });
    }
}
