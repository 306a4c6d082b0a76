//! Starts `ringcache-bridge`, and checks how it exits.

use std::path::PathBuf;
use std::process::Command;

use ringcache_test_support::process::{Process, Signal};
use ringcache_test_support::server::Directory;

pub struct Bridge {
    pub process: Process,
}

impl Bridge {
    /// The bridge that was just built, or the one in `RINGCACHE_TEST_BRIDGE`.
    pub fn program() -> PathBuf {
        let built = env!("CARGO_BIN_EXE_ringcache-bridge");
        std::env::var_os("RINGCACHE_TEST_BRIDGE").unwrap_or(built.into()).into()
    }

    pub fn command() -> Command {
        Command::new(Self::program())
    }

    /// Starts `run` with this configuration. Bridges in one folder share their checkpoints.
    pub fn start(folder: &Directory, config: &str) -> Self {
        Self::start_with(folder, config, &["run"])
    }

    pub fn start_with(folder: &Directory, config: &str, arguments: &[&str]) -> Self {
        let name = format!("{:x}.toml", xxhash_rust::xxh3::xxh3_64(config.as_bytes()));
        let mut command = Self::command();
        command.args(arguments).arg(folder.write(&name, format!("state = 'state'\n{config}")));
        Self { process: Process::spawn(folder.path(), command) }
    }

    /// Waits until both ends are open.
    #[track_caller]
    pub fn running(mut self) -> Self {
        self.process.wait_for_log(": running");
        self
    }

    /// Waits for a successful end, and returns the output.
    #[track_caller]
    pub fn succeeds(mut self) -> String {
        assert!(self.process.wait().success());
        self.process.log()
    }

    /// Sends SIGTERM, and waits for the end.
    pub fn stop(mut self) {
        self.process.signal(Signal::TERM);
        self.process.wait();
    }

    /// Waits for a failure with this text in the output.
    #[track_caller]
    pub fn fails_with(mut self, text: &str) {
        assert_eq!(self.process.wait().code(), Some(1));
        assert!(self.process.log().contains(text), "`{text}` is not in the output");
    }

    /// Kills the bridge with SIGKILL, and starts it again. It must not have failed before.
    #[track_caller]
    pub fn restart(&mut self) {
        self.process.kill();
        assert!(matches!(self.process.wait().code(), None | Some(0)), "the bridge had failed");
        self.process.start();
    }
}
