//! Runs `ringctl` on a pseudo-terminal.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::server::{Server, peer_program, ringctl_path, run};
use crate::text;
use crate::wait::await_value;

/// A pseudo-terminal, which the program `script` provides.
pub struct Terminal(PathBuf);

impl Terminal {
    /// Returns `None` if `script` is not installed.
    pub fn open() -> Option<Self> {
        peer_program("script").map(Self)
    }

    /// The exit code, and the output to both streams. `TERM=dumb` turns progress bars and colors
    /// off, so every control character is a fault.
    #[track_caller]
    pub fn run(&self, prefix: &str, node: &Server, arguments: &[&str]) -> (i32, String) {
        let (program, socket) = (ringctl_path(), node.admin.socket().display().to_string());
        let words = [&[program.to_str().expect("UTF-8"), "--socket", &socket], arguments].concat();
        let mut command = Command::new(&self.0);
        let line = format!("{prefix} '{}'", words.join("' '"));
        command.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        let output = run(command.env("TERM", "dumb").env("SHELL", "/bin/sh").stdin(Stdio::null()));
        let screen = text(&output.stdout).replace("\r\n", "\n");
        assert!(!screen.contains(|it: char| it.is_control() && it != '\n'), "{screen:?}");
        (output.status.code().expect("no signal"), screen)
    }

    /// Runs a command that succeeds with a short answer, which has this start.
    #[track_caller]
    pub fn expect(&self, node: &Server, arguments: &[&str], start: &str) -> String {
        let (code, screen) = self.run("", node, arguments);
        let lines = screen.lines().filter(|line| !line.starts_with("waiting: "));
        let answer = lines.collect::<Vec<_>>().join("\n");
        assert!(code == 0 && answer.starts_with(start), "{arguments:?}, code {code}: {screen}");
        assert!(answer.lines().count() <= 12, "{screen}");
        answer
    }

    /// Waits until the output of `ringctl status` has this start, and returns it.
    pub fn await_status(&self, node: &Server, start: &str) -> String {
        await_value(|| self.run("", node, &["status"]).1, |screen| screen.starts_with(start))
    }
}
