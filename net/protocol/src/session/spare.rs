//! Empty input buffers of this worker, for the next values that arrive in parts.

use std::cell::{Cell, RefCell};

use crate::limits::{INPUT_UNIT_BYTES, LONG_WRITE_BYTES, SPARE_HEADS_MAX, SPARE_INPUT_BYTES_MAX};

thread_local! {
    static LONGEST: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    static HEADS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A buffer for a command with its value.
pub(super) fn for_value() -> Vec<u8> {
    LONGEST.take()
}

/// A buffer for a command whose value is received into its record.
pub(super) fn for_head() -> Vec<u8> {
    HEADS.with_borrow_mut(Vec::pop).unwrap_or_default()
}

/// Keeps a used buffer if one of its length is wanted.
pub(super) fn keep(mut buffer: Vec<u8>) {
    buffer.clear();
    match buffer.capacity() {
        ..INPUT_UNIT_BYTES if HEADS.with_borrow(Vec::len) < SPARE_HEADS_MAX => {
            HEADS.with_borrow_mut(|heads| heads.push(buffer));
        }
        LONG_WRITE_BYTES..=SPARE_INPUT_BYTES_MAX => {
            LONGEST.set(std::cmp::max_by_key(buffer, LONGEST.take(), Vec::capacity));
        }
        _ => {}
    }
}
