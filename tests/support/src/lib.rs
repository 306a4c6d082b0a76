//! Code that several test programs share: it starts servers and talks to them over real sockets.
//!
//! It uses no other crate of Ringcache, so a mistake in the server is not repeated in its tests.
//! Functions panic on errors, unless they return a `Result`.

#![forbid(unsafe_code)]

#[cfg(feature = "tls")]
pub mod certificates;
pub mod frames;
pub mod ports;
pub mod random;
pub mod server;
pub mod wait;

/// Prints that a part of the tests is skipped. Use [`server::skip`] unless CI lacks the requirement
/// too.
pub fn report_skipped(reason: &str) {
    use std::io::Write;

    // The test harness would hide the output of `eprintln!` for a test that passes.
    let _ = writeln!(std::io::stderr(), "skipped: {reason}");
}
