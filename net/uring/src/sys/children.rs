//! Child processes: adopting them, signalling them, and collecting their exit status.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::io::Errno;
use rustix::process::{self, Pid, Signal, WaitOptions};

/// Makes this process the parent of each descendant whose own parent ends.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(process::set_child_subreaper(Some(process::getpid()))?)
}

/// The result of [`reap`].
#[derive(Clone, Copy, Debug)]
pub enum Reaped {
    /// The child with this ID has ended.
    Ended(u32, ExitStatus),
    /// There are children, and none has ended.
    AllRunning,
    /// There are no children.
    NoChildren,
}

/// Collects one child process that has ended, without waiting.
pub fn reap() -> Reaped {
    match process::wait(WaitOptions::NOHANG) {
        Ok(Some((child, status))) => Reaped::Ended(
            child.as_raw_nonzero().get().unsigned_abs(),
            ExitStatus::from_raw(status.as_raw()),
        ),
        Err(Errno::CHILD) => Reaped::NoChildren,
        Ok(None) | Err(_) => Reaped::AllRunning,
    }
}

/// Sends a signal to one process.
///
/// Errors: the process has ended or belongs to another user; a number is invalid.
pub fn send_signal(process: u32, signal: i32) -> io::Result<()> {
    let process = i32::try_from(process).ok().and_then(Pid::from_raw).ok_or(Errno::INVAL)?;
    Ok(process::kill_process(process, Signal::from_named_raw(signal).ok_or(Errno::INVAL)?)?)
}
