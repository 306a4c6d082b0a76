//! The lengths that a number may have after it has shrunk.
//!
//! If a new number has no more digits than the old one, memcached overwrites it in place and pads
//! it with spaces, but only if nothing else points to the item, such as a pending reply of any
//! connection or thread. Otherwise it creates a new item without spaces. So the result depends on
//! timing. Ringcache always pads.
//!
//! This module tracks the numbers that a client may read through every change, with the values that
//! each server may have. It explains a difference only if both replies are possible.

use std::collections::{BTreeSet, HashMap};

use crate::frames::{Frame, code};

/// Longest value that is tracked. A longer one will not become a number again soon.
const TRACKED_BYTES_MAX: usize = 4096;

/// Whether a number that becomes shorter may also lose its padding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrinking {
    /// memcached: it depends on timing.
    Sometimes,
    /// Ringcache: numbers always keep their length.
    Never,
}

/// The possible values on one server of all keys whose value is a number, or started as one.
pub struct Numbers {
    shrinking: Shrinking,
    possible: HashMap<Vec<u8>, BTreeSet<Vec<u8>>>,
}

impl Numbers {
    /// Starts without tracked keys.
    pub fn new(shrinking: Shrinking) -> Self {
        Self { shrinking, possible: HashMap::new() }
    }

    /// Records a value that was read. Returns false if `key` can't have this value.
    pub fn confirm(&mut self, key: &[u8], value: &[u8]) -> bool {
        let Some(possible) = self.possible.get_mut(key).filter(|possible| possible.contains(value))
        else {
            return false;
        };
        possible.retain(|other| other == value);
        true
    }

    /// Records a successful request. `response` is `None` for a quiet one.
    pub fn observe(&mut self, request: &Frame, response: Option<&Frame>) {
        let key = &request.key;
        match request.opcode {
            code::SET..=code::DELETE | code::SETQ..=code::DELETEQ => self.forget(key),
            code::INCREMENT | code::DECREMENT | code::INCREMENTQ | code::DECREMENTQ => {
                self.count(request)
            }
            code::APPEND | code::APPENDQ => self.change(key, |old| [old, &request.value].concat()),
            code::PREPEND | code::PREPENDQ => {
                self.change(key, |old| [&request.value, old].concat())
            }
            code::FLUSH | code::FLUSHQ => self.possible.clear(),
            // A quiet get-and-touch without a response has found nothing, and changed nothing.
            code::TOUCH | code::GAT | code::GATK if is_expired(request) => self.forget(key),
            code::GATQ | code::GATKQ if is_expired(request) && response.is_some() => {
                self.forget(key)
            }
            _ => {}
        }
    }

    fn forget(&mut self, key: &[u8]) {
        self.possible.remove(key);
    }

    fn change(&mut self, key: &[u8], change: impl Fn(&[u8]) -> Vec<u8>) {
        let Some(possible) = self.possible.get_mut(key) else { return };
        *possible = possible.iter().map(|old| change(old)).collect();
        if possible.iter().any(|value| value.len() > TRACKED_BYTES_MAX) {
            self.forget(key);
        }
    }

    fn count(&mut self, request: &Frame) {
        let number = |at: usize| {
            u64::from_be_bytes(request.extras[at..at + 8].try_into().expect("eight bytes"))
        };
        let (delta, initial) = (number(0), number(8));
        let is_decrement = matches!(request.opcode, code::DECREMENT | code::DECREMENTQ);
        let olds = self.possible.remove(&request.key).unwrap_or_default();
        let mut possible = BTreeSet::new();
        for old in &olds {
            let Some(number) = leading_number(old) else { continue };
            let number = if is_decrement {
                number.saturating_sub(delta)
            } else {
                number.wrapping_add(delta)
            };
            let mut text = number.to_string().into_bytes();
            if self.shrinking == Shrinking::Sometimes {
                possible.insert(text.clone());
            }
            text.resize(text.len().max(old.len()), b' ');
            possible.insert(text);
        }
        if possible.is_empty() {
            // Values that are not tracked are not numbers, so the key did not exist.
            possible.insert(initial.to_string().into_bytes());
        }
        self.possible.insert(request.key.clone(), possible);
    }
}

/// The number at the start of a value, which only spaces may follow.
fn leading_number(value: &[u8]) -> Option<u64> {
    let end = value.iter().position(|byte| *byte == b' ').unwrap_or(value.len());
    std::str::from_utf8(&value[..end]).ok()?.parse().ok()
}

/// Whether the extras, which are only an exptime, have a time in the past.
fn is_expired(request: &Frame) -> bool {
    const RELATIVE_SECONDS_MAX: u32 = 60 * 60 * 24 * 30;
    const LONG_PAST: u32 = 1_600_000_000;
    let exptime = u32::from_be_bytes(request.extras[..4].try_into().expect("four bytes"));
    (RELATIVE_SECONDS_MAX + 1..LONG_PAST).contains(&exptime)
}

#[cfg(test)]
mod tests {
    use super::{Numbers, Shrinking};
    use crate::frames::{Frame, code};

    fn numbers(shrinking: Shrinking, requests: &[Frame]) -> Numbers {
        let mut numbers = Numbers::new(shrinking);
        requests.iter().for_each(|request| numbers.observe(request, None));
        numbers
    }

    fn counted(opcode: u8, delta: u64) -> Frame {
        Frame::count(opcode, "key", delta, 100, 0)
    }

    fn joined(opcode: u8, value: &str) -> Frame {
        Frame::request(opcode).key("key").value(value)
    }

    #[test]
    fn only_shrunk_numbers_may_lack_trailing_spaces() {
        let history = [
            counted(code::INCREMENTQ, 0),
            counted(code::DECREMENTQ, 91),
            joined(code::APPENDQ, " v"),
            joined(code::PREPENDQ, "w"),
        ];
        for (shrinking, value, is_possible) in [
            (Shrinking::Sometimes, "w9 v", true),
            (Shrinking::Sometimes, "w9   v", true),
            (Shrinking::Sometimes, "w9  v", false),
            (Shrinking::Sometimes, "w9 v  ", false),
            (Shrinking::Never, "w9   v", true),
            (Shrinking::Never, "w9 v", false),
        ] {
            let mut numbers = numbers(shrinking, &history);
            assert_eq!(
                numbers.confirm(b"key", value.as_bytes()),
                is_possible,
                "{shrinking:?}: {value}"
            );
            assert!(!numbers.confirm(b"other", value.as_bytes()));
        }
    }

    #[test]
    fn a_length_that_was_seen_is_the_only_possible_one() {
        let history = [counted(code::INCREMENT, 0), counted(code::DECREMENT, 1)];
        let mut numbers = numbers(Shrinking::Sometimes, &history);
        assert!(numbers.confirm(b"key", b"99"));
        assert!(!numbers.confirm(b"key", b"99 "));
        numbers.observe(&counted(code::INCREMENT, 1), None);
        assert!(numbers.confirm(b"key", b"100"));
    }

    #[test]
    fn a_new_value_has_no_padding() {
        let history = [counted(code::INCREMENT, 0), counted(code::DECREMENT, 1)];
        let touch =
            |exptime: u32| Frame::request(code::TOUCH).extras(exptime.to_be_bytes()).key("key");
        for (last, is_tracked) in [
            (Frame::store(code::SETQ, "key", 0, 0, "v"), false),
            (Frame::request(code::DELETE).key("key"), false),
            (Frame::request(code::FLUSHQ), false),
            (touch(2_592_001), false),
            (touch(2_592_000), true),
            (touch(0), true),
            (touch(u32::MAX), true),
        ] {
            let mut numbers = numbers(Shrinking::Sometimes, &history);
            numbers.observe(&last, None);
            assert_eq!(numbers.confirm(b"key", b"99"), is_tracked, "{last:?}");
        }
    }
}
