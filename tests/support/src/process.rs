//! Temporary folders, ports and child processes.

use std::fs::{self, File};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};

use super::wait_for;

fn next_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A temporary folder, removed when it is dropped.
pub struct Folder(PathBuf);

impl Folder {
    pub fn new() -> Self {
        let name = format!("ringcache-bridge-{}-{}", std::process::id(), next_id());
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path).unwrap();
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        fs::write(self.0.join(name), contents).unwrap();
        self.0.join(name)
    }

    /// Writes a file that only its owner can read.
    pub fn write_secret(&self, name: &str, contents: &str) {
        fs::set_permissions(self.write(name, contents), PermissionsExt::from_mode(0o600)).unwrap();
    }

    /// Writes a self-signed `cert.pem` for 127.0.0.1, and its `key.pem`.
    pub fn write_certificate(&self) {
        let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        self.write("cert.pem", signed.cert.pem());
        self.write_secret("key.pem", &signed.signing_key.serialize_pem());
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A TCP port that stays free while its server restarts: it is below the ephemeral range, and a UDP
/// socket reserves the number against other test processes.
pub fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    loop {
        let port = 14_000 + ((std::process::id() % 50 * 100 + next_id()) % 5_000) as u16;
        // Connecting instead of listening: a concurrent fork would keep a listener open.
        if let Ok(socket) = UdpSocket::bind(("127.0.0.1", port))
            && TcpStream::connect(("127.0.0.1", port)).is_err()
        {
            RESERVED.lock().unwrap().push(socket);
            return port;
        }
    }
}

/// A program that runs in a folder, and can be killed and started again. It is killed when it is
/// dropped, and the end of its output is shown if the test has failed.
pub struct Process {
    command: Command,
    child: Child,
    log: PathBuf,
}

impl Process {
    pub fn spawn(folder: &Folder, mut command: Command) -> Self {
        let log = folder.path().join(format!("{}.log", next_id()));
        let file = File::options().create(true).append(true).open(&log).unwrap();
        command.current_dir(folder.path()).stdin(Stdio::null());
        command.stdout(file.try_clone().unwrap()).stderr(file);
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self { command, child, log }
    }

    /// Starts the same command again, after it has ended.
    pub fn start(&mut self) {
        assert!(!self.is_running());
        self.child = self.command.spawn().unwrap();
    }

    /// Sends SIGKILL to the process and its children.
    pub fn kill(&mut self) {
        self.signal(Signal::STOP);
        self.signal(Signal::KILL);
        self.child.wait().unwrap();
    }

    /// Sends a signal to the process and its children.
    pub fn signal(&mut self, signal: Signal) {
        if self.is_running() {
            let pid = self.child.id();
            let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
            for pid in format!("{pid} {}", children.unwrap_or_default()).split_whitespace() {
                let _ = kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), signal);
            }
        }
    }

    /// The highest resident memory so far. `None` once the process has ended.
    pub fn peak_mib(&self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).ok()?;
        let kibibytes = status.split_once("VmHWM:")?.1.split_whitespace().next()?;
        Some(kibibytes.parse::<u64>().ok()? / 1024)
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until `is_ready(log)`. Restarts a server that exits, because the kernel may not have
    /// released the ports of a killed predecessor yet.
    pub fn wait_until_ready(&mut self, mut is_ready: impl FnMut(&str) -> bool) {
        wait_for("a server", || {
            if !self.is_running() {
                self.start();
            }
            is_ready(&self.log())
        });
    }

    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        wait_for("the end of a process", || !self.is_running());
        self.child.wait().unwrap()
    }

    /// The output of all runs.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    #[track_caller]
    pub fn wait_for_log(&mut self, text: &str) {
        wait_for(text, || {
            let (is_running, is_found) = (self.is_running(), self.log().contains(text));
            assert!(is_running || is_found, "the process ended without `{text}`");
            is_found
        });
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            eprintln!("--- {:?}", self.command.get_program());
            let earlier = log.lines().count().saturating_sub(15);
            log.lines().skip(earlier).for_each(|line| eprintln!("{line:.400}"));
        }
    }
}
