//! Starts detached threads.

use std::io;
use std::thread::{self, Thread};

/// Runs `run` on a new thread with this name.
///
/// Errors: the process has reached its limit of threads or memory.
pub fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<Thread> {
    // With a box, the code of `Builder::spawn` is compiled only once.
    let run: Box<dyn FnOnce() + Send> = Box::new(run);
    let handle = thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(handle.thread().clone())
}
