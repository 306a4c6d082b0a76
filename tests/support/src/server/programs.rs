//! The programs under test, and the driver that their servers use.

use std::path::PathBuf;
use std::process::Command;

/// The value of `--io` for all servers under test, from `RINGCACHE_TEST_IO`.
pub fn forced_io() -> Option<String> {
    std::env::var("RINGCACHE_TEST_IO").ok().filter(|name| !name.is_empty())
}

/// The flags for [`forced_io`]. Pass them first, so that a test's own `--io` overrides them.
pub fn io_flags() -> Option<String> {
    forced_io().map(|name| format!("--io={name}"))
}

/// The command that starts the server under test, with [`io_flags`].
pub fn ringcached_command() -> Command {
    let mut command = Command::new(ringcached_path());
    command.args(io_flags());
    command
}

/// The server under test: the binary just built, or the one in `RINGCACHE_TEST_SERVER`, so that the
/// transcripts can test another server.
pub fn ringcached_path() -> PathBuf {
    std::env::var_os("RINGCACHE_TEST_SERVER").map_or_else(|| built("ringcached"), PathBuf::from)
}

/// The operator's tool, built with the server.
pub fn ringctl_path() -> PathBuf {
    built("ringctl")
}

/// A program that Cargo has built for this test. Older versions of Cargo do not set the variable at
/// run time; they put programs into the parent of the test's folder.
fn built(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("Linux has /proc/self/exe");
    let folder = test.parent().expect("a file is in a folder");
    std::env::var_os(format!("CARGO_BIN_EXE_{name}"))
        .map_or_else(|| folder.with_file_name(name), PathBuf::from)
}
