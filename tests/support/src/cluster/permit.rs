//! Limits the tests that run clusters at the same time. Nodes that get no CPU for half a second
//! fail over, which most tests do not expect.

use std::sync::{Condvar, Mutex};

const TESTS_PER_CORE: usize = 2;

static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

struct ClusterPermit;

impl ClusterPermit {
    fn acquire() -> Self {
        let most = TESTS_PER_CORE * std::thread::available_parallelism().map_or(1, usize::from);
        let running = RUNNING.lock().expect("no holder panics");
        *ENDED.wait_while(running, |running| *running >= most).expect("no holder panics") += 1;
        Self
    }
}

impl Drop for ClusterPermit {
    fn drop(&mut self) {
        *RUNNING.lock().expect("no holder panics") -= 1;
        ENDED.notify_one();
    }
}

/// Waits until this test may start clusters. It may then start any number until its thread ends.
pub(super) fn await_permit() {
    thread_local!(static PERMIT: ClusterPermit = ClusterPermit::acquire());
    PERMIT.with(|_| ());
}
