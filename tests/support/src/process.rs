//! Child processes with a log.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::error::{KitError, or_panic};
use crate::wait::poll;

/// Long enough for a database to start, or for a node to save gigabytes, on a busy machine.
pub const PROCESS_TIMEOUT: Duration = Duration::from_secs(120);
/// A failed test shows this number of lines from the end of each log.
const SHOWN_LINES: usize = 60;

/// A program that can be killed and started again. It is killed when it is dropped, and the end of
/// its output is shown if the test has failed.
pub struct Process {
    command: Command,
    child: Child,
    /// Set once the process has been reaped, after which its id may belong to another one.
    status: Option<ExitStatus>,
    log: PathBuf,
}

impl Process {
    /// Runs `command` in `folder`, with a new log there.
    pub fn spawn(folder: &Path, mut command: Command) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        command.current_dir(folder);
        let log = folder.join(format!("{}.log", COUNT.fetch_add(1, Ordering::Relaxed)));
        or_panic(Self::try_spawn(command, log))
    }

    /// Runs `command`, and appends its output to `log`.
    pub fn try_spawn(mut command: Command, log: PathBuf) -> Result<Self, KitError> {
        let failed = KitError::because(format!("cannot start {}", command.get_program().display()));
        let child = File::options().create(true).append(true).open(&log).and_then(|file| {
            command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file).spawn()
        });
        Ok(Self { child: child.map_err(failed)?, command, status: None, log })
    }

    /// Starts the same command again, after it has ended.
    pub fn start(&mut self) {
        assert!(!self.is_running());
        (self.child, self.status) = (self.command.spawn().expect("it has run before"), None);
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL to the process and its children, and waits for its end.
    pub fn kill(&mut self) {
        // Otherwise it could replace a killed child.
        self.send(Signal::STOP);
        self.send(Signal::KILL);
        self.status = self.child.wait().ok();
    }

    /// Sends a signal to the process and its children. For SIGSTOP, waits until it has stopped,
    /// because threads on other CPUs may still reply for a moment.
    pub fn signal(&self, signal: Signal) {
        self.send(signal);
        if signal == Signal::STOP {
            let is_active = || self.field("State:").is_some_and(|it| !it.starts_with(['T', 'Z']));
            let _ = poll(PROCESS_TIMEOUT, is_active, |is_active| !is_active);
        }
    }

    fn send(&self, signal: Signal) {
        if self.status.is_none() {
            let pid = self.pid();
            let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
            let all = format!("{pid} {}", children.unwrap_or_default());
            for pid in all.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
                // Fails only if the process has just ended.
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// The first word of a line of `/proc/PID/status`.
    fn field(&self, name: &str) -> Option<String> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        Some(status.split_once(name)?.1.split_whitespace().next()?.to_owned())
    }

    /// Its resident memory. `None` once the process has ended.
    pub fn resident_bytes(&self) -> Option<u64> {
        Some(self.field("VmRSS:")?.parse::<u64>().ok()? * 1024)
    }

    /// The highest resident memory so far. `None` once the process has ended.
    pub fn peak_mib(&self) -> Option<u64> {
        Some(self.field("VmHWM:")?.parse::<u64>().ok()? / 1024)
    }

    /// Its exit status, if it ends within `timeout`.
    pub fn wait_within(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let ended = || self.child.try_wait().expect("it is a child process");
        self.status = poll(timeout, ended, Option::is_some).ok().flatten();
        self.status
    }

    /// Whether it has not ended.
    pub fn is_running(&mut self) -> bool {
        self.status = self.child.try_wait().expect("it is a child process");
        self.status.is_none()
    }

    /// Waits for its end.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        self.wait_within(PROCESS_TIMEOUT).expect("the process ends")
    }

    /// Waits until `is_ready(log)`. Restarts a server that exits, because the kernel may not have
    /// released the ports of a killed predecessor yet.
    #[track_caller]
    pub fn wait_until_ready(&mut self, mut is_ready: impl FnMut(&str) -> bool) {
        let attempt = || {
            if !self.is_running() {
                self.start();
            }
            is_ready(&self.log())
        };
        poll(PROCESS_TIMEOUT, attempt, |is_ready| *is_ready).expect("the server gets ready");
    }

    /// The output of all runs.
    pub fn log(&self) -> String {
        read_log(&self.log, 0)
    }

    /// Waits until the output contains `text`. Panics if the process ends without it.
    #[track_caller]
    pub fn wait_for_log(&mut self, text: &str) {
        let has_ended_or_logged = || !self.is_running() || self.log().contains(text);
        let _ = poll(PROCESS_TIMEOUT, has_ended_or_logged, |is_done| *is_done);
        assert!(self.log().contains(text), "`{text}` is not in the output");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            eprintln!("--- {:?}, {}", self.command.get_program(), self.log.display());
            let earlier = log.lines().count().saturating_sub(SHOWN_LINES);
            log.lines().skip(earlier).for_each(|line| eprintln!("{line:.400}"));
        }
    }
}

/// The text of a log, starting at the byte `offset`. Empty if it does not exist.
pub(crate) fn read_log(path: &Path, offset: usize) -> String {
    let bytes = fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(bytes.get(offset..).unwrap_or_default()).into_owned()
}
