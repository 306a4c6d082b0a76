//! The interface through which sessions query and control their node. Only administrative commands
//! and rare events use it, never a read or write.

use std::sync::{Arc, OnceLock};

use ringcache_engine::Now;

/// Identifies a session to its worker, which chooses the number. Sessions only pass it on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionId(pub u64);

/// The node as administrative commands see it.
pub trait NodeControl {
    /// Appends the complete reply of `stats <args>`. Returns false, and leaves `out` unchanged, if
    /// there are no such statistics.
    fn write_stats(&self, args: &[u8], now: Now, out: &mut Vec<u8>) -> bool;

    /// Sets the counters of `stats` to zero.
    fn reset_stats(&self);

    /// Sets the log verbosity.
    fn set_verbosity(&self, level: u8);

    /// The memory limit in bytes.
    fn memory_limit(&self) -> u64;

    /// Changes the memory limit. Returns false if the machine has less memory or the change is not
    /// possible.
    fn set_memory_limit(&self, bytes: u64) -> bool;

    /// Passes `ext_item_size`, `ext_recache_rate` and `ext_max_frag` to the flash tier, if there is
    /// one, after they may have changed.
    fn apply_tuning(&self) {}

    /// Starts reloading the certificates for new connections. `worker` is the number of the
    /// session's worker.
    fn reload_certificates(&self, worker: u16, session_id: SessionId) -> DelayedReply;

    /// Stops, restarts or moves the clock. Only called if `SessionOptions::debug_clock` is set.
    fn change_clock(&self, change: ClockChange);

    /// Starts the shutdown of the node. With `keeps_memory`, the next start reuses the memory file.
    fn shut_down(&self, keeps_memory: bool);

    /// Whether the user exists and has this password.
    fn verify_password(&self, user: &[u8], password: &[u8]) -> bool;

    /// Logs a client's error, with a rate limit.
    fn log_misuse(&self, session_id: SessionId, now: Now, misuse: Misuse<'_>);

    /// The file descriptor of a session's connection, which `watch` shows as `cfd`. `worker` is the
    /// number of the session's worker.
    fn socket(&self, worker: u16, session_id: SessionId) -> i32;
}

/// A reply line that another thread prepares. When it is complete, the node calls
/// `Session::handle_resume`.
#[derive(Clone, Debug, Default)]
pub struct DelayedReply(Arc<OnceLock<String>>);

impl DelayedReply {
    /// Sets the line, without its end.
    ///
    /// # Panics
    ///
    /// If it was set before.
    pub fn complete(&self, line: String) {
        self.0.set(line).expect("a reply is completed once");
    }

    /// The line, once it is complete.
    pub fn line(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}

/// A change of the clock that `debugtime` requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockChange {
    /// Stop it.
    Stop,
    /// Restart it at the system's time.
    Restart,
    /// Move it by this number of seconds.
    Move(i64),
    /// Act as if the system's wall clock had been set forward by this number of seconds.
    SetSystemForward(i64),
}

/// An error of a client that is worth a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misuse<'m> {
    /// A login failed for this reason.
    FailedLogin(&'m str),
    /// The client started a TLS handshake on a port without TLS.
    UnexpectedTls,
}
