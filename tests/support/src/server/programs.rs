//! The programs under test and their peers: where they are, and how to run them to their end.

use std::fmt::Display;
use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// Long enough to compile and run a client in Java on a busy machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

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

/// A binary that Cargo has built. Cargo names only those of the test's own package. The others are
/// in the profile's directory, next to ringbench and at some depth above the tests.
pub fn built(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("Linux has /proc/self/exe");
    let mut candidates = test.ancestors().map(|ancestor| ancestor.with_file_name(name));
    let path = candidates.find(|path| path.is_file()).unwrap_or_else(|| test.with_file_name(name));
    std::env::var_os(format!("CARGO_BIN_EXE_{name}")).map_or(path, PathBuf::from)
}

/// Runs `ringcached` until it exits, for flags that it answers or refuses. Kills it if it starts to
/// serve.
pub fn run_ringcached(flags: &[&str]) -> Output {
    run(ringcached_command().args(flags))
}

/// Like [`run_ringcached`], under a limit of `descriptors` open files.
pub fn run_limited(descriptors: u32, flags: &[&str]) -> Output {
    let script = format!("ulimit -n {descriptors} && exec \"$0\" \"$@\"");
    run(Command::new("sh")
        .arg("-c")
        .arg(script)
        .arg(ringcached_path())
        .args(io_flags())
        .args(flags))
}

/// Like [`run_ringcached`], for any command.
pub fn run(command: &mut Command) -> Output {
    run_within(RUN_TIMEOUT, command)
}

/// Like [`run`], with a custom timeout.
pub fn run_within(timeout: Duration, command: &mut Command) -> Output {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.spawn().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    let deadline = Instant::now() + timeout;
    while child.try_wait().expect("it is a child process").is_none() {
        if Instant::now() > deadline {
            child.kill().expect("it is a child process");
            let output = child.wait_with_output().expect("it is a child process");
            panic!("{command:?} does not exit: {}", String::from_utf8_lossy(&output.stderr));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    child.wait_with_output().expect("it is a child process")
}

/// A command that runs the shell script `setup` in a new namespace, such as `--net`, and then its
/// further arguments. Returns `None` if this machine does not allow that.
pub fn in_namespace(kind: &str, setup: &str) -> Option<Command> {
    let command = || {
        let mut unshare = Command::new("unshare");
        unshare.args((!is_root()).then_some("--map-root-user"));
        unshare.args([kind, "sh", "-ec", &format!("{setup}; exec \"$@\""), "sh"]);
        unshare
    };
    if !command().arg("true").output().is_ok_and(|output| output.status.success()) {
        skip(&format!("cannot set up a namespace with `{setup}`"));
        return None;
    }
    Some(command())
}

/// Sends the signal `name`, such as `TERM`, to a process. It uses the shell's `kill`, because
/// minimal systems have no such program.
#[track_caller]
pub fn send_signal(name: &str, process: impl Display) {
    let output = run(Command::new("sh").args(["-c", &format!("kill -s {name} {process}")]));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Finds a third-party program in `PATH`. Returns `None` if it is not installed, which is an error
/// in CI.
pub fn peer_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|directory| directory.join(name))
        .find(|file| file.is_file());
    if found.is_none() {
        skip(&format!("no {name}"));
    }
    found
}

/// Reports that a part of the tests is skipped because a requirement is missing. This is an error
/// in CI.
pub fn skip(reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "{reason}, and CI must have it");
    // The test harness would hide the output of `eprintln!` for a test that passes.
    let _ = writeln!(std::io::stderr(), "skipped: {reason}");
}

/// Whether the tests run as root. If so, memcached requires a user name.
pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}
