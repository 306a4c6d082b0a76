//! Starts threads.

use std::io;
use std::sync::{RwLock, mpsc};
use std::thread::{self, Thread};
use std::time::Duration;

use glommio::{LocalExecutorBuilder, Placement};

use crate::limits::{EXECUTOR_BYTES, EXECUTOR_PREEMPT_TIME, EXECUTOR_RING_DEPTH};

/// Runs `run` on a new, detached thread with this name.
///
/// Errors: the process has reached its limit of threads or memory.
pub fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<Thread> {
    let handle = thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(handle.thread().clone())
}

/// Runs `run` on a thread that may hang. Returns `None` if it has no result after `time`.
pub fn within<T: Send + 'static>(
    time: Duration,
    run: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (result, received) = mpsc::channel();
    spawn("bounded", move || _ = result.send(run())).ok()?;
    received.recv_timeout(time).ok()
}

/// Prepares a thread with a glommio executor. It needs io_uring, and starts a second thread. Call
/// [`check_room`] first, because glommio panics if it cannot.
pub fn executor(name: &str, placement: Placement) -> LocalExecutorBuilder {
    LocalExecutorBuilder::new(placement)
        .name(name)
        .io_memory(EXECUTOR_BYTES)
        .ring_depth(EXECUTOR_RING_DEPTH)
        .preempt_timer(EXECUTOR_PREEMPT_TIME)
}

/// Checks that the system allows `count` more threads, by starting them.
pub fn check_room(count: usize) -> io::Result<()> {
    let gate = RwLock::new(());
    let closed = gate.write().expect("no other thread uses it");
    thread::scope(|scope| {
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.read())).map(drop);
        let started = (0..count).try_for_each(start);
        drop(closed);
        started
    })
}
