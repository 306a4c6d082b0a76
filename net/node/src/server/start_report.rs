//! Reports a successful start: writes the pid file (`-P`) and the port file
//! (`MEMCACHED_PORT_FILENAME`) atomically, notifies systemd, and detaches a daemon.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use ringcache_uring::sys::{self, Daemon, SocketEnd};

use super::ServeError;
use super::sockets::Sockets;
use super::supervisor::notify;
use crate::config::ProcessOptions;
use crate::{files, retry};

const PID_FILE_BYTES_MAX: u64 = 4096;

/// The file of `-P`. A daemon removes it when it ends.
pub(super) struct PidFile(Option<PathBuf>);

impl PidFile {
    /// Writes the file if `-P` is given. As in memcached, a failure is only a warning.
    fn write(options: &ProcessOptions) -> Self {
        let Some(path) = &options.pid_file else { return Self(None) };
        let unused = retry::until_released(|| check_pid_file(path), |_| true);
        if let Err(error) = unused.and_then(|()| files::replace(path, &pid_line())) {
            tracing::warn!(path = %path.display(), %error, "cannot write the pid file");
            return Self(None);
        }
        Self(options.daemonize.then(|| path.clone()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // A server that was started in the meantime may have replaced the file.
        if let Some(path) = &self.0
            && fs::read_to_string(path).is_ok_and(|text| text == pid_line())
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove the pid file");
        }
    }
}

/// The process id in a pid file. `None` if the file is missing or empty.
///
/// Errors: it has other contents, which must not be replaced.
pub(super) fn read_pid_file(path: &Path) -> io::Result<Option<u32>> {
    let Some(status) = fs::symlink_metadata(path).ok().filter(|it| it.is_file()) else {
        return Ok(None);
    };
    let other = || io::Error::other("it has other contents than a process id");
    if status.len() > PID_FILE_BYTES_MAX {
        return Err(other());
    }
    let bytes = files::read(path, PID_FILE_BYTES_MAX).unwrap_or_default();
    // A power failure can leave zeros in place of the contents.
    match String::from_utf8_lossy(&bytes).trim_matches(|it: char| it.is_whitespace() || it == '\0')
    {
        "" => Ok(None),
        text => text.parse().map(Some).map_err(|_| other()),
    }
}

/// Errors: the file is no pid file, or names another memcached or ringcached that runs. Any other
/// process has only got the number of one that has ended.
fn check_pid_file(path: &Path) -> io::Result<()> {
    let Some(pid) = read_pid_file(path)? else { return Ok(()) };
    // It is empty as soon as a process begins to exit.
    let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let is_server = words.split('\0').next().is_some_and(|program| program.ends_with("cached"));
    // In a container, the number of an earlier process is often that of one of this one's threads.
    match is_server && !Path::new(&format!("/proc/self/task/{pid}")).exists() {
        true => Err(io::Error::other(format!("it belongs to the running server {pid}"))),
        false => Ok(()),
    }
}

fn pid_line() -> String {
    format!("{}\n", std::process::id())
}

/// Reports that the node is ready: through the files, to systemd, and for a daemon by ending the
/// process that started it.
pub(super) struct StartReport {
    /// The ports of the listeners, in the format that memcached's test harness reads.
    ports: String,
    daemon: Option<Daemon>,
}

impl StartReport {
    /// Collects the ports of all listeners.
    pub(super) fn of(sockets: &Sockets, daemon: Option<Daemon>) -> Self {
        let mut lines = String::new();
        let tcp = sockets.listeners.iter().map(|listener| ("TCP", listener.socket.as_raw_fd()));
        // The UDP sockets of all workers share the same ports.
        let udp =
            sockets.datagrams.iter().take(1).flatten().map(|socket| ("UDP", socket.as_raw_fd()));
        let http = sockets.http.iter().map(|socket| ("HTTP", socket.as_raw_fd()));
        for (kind, socket) in tcp.chain(udp).chain(http) {
            let Some(address) = sys::socket_address(socket, SocketEnd::Local) else { continue };
            let family = if address.is_ipv4() { "INET" } else { "INET6" };
            writeln!(lines, "{kind} {family}: {}", address.port())
                .expect("writing to a String can't fail");
        }
        Self { ports: lines, daemon }
    }

    /// Writes the requested files, notifies the service manager, and detaches a daemon.
    pub(super) fn publish(self, options: &ProcessOptions) -> Result<PidFile, ServeError> {
        let pid_file = PidFile::write(options);
        if let Some(path) = &options.port_file
            && let Err(error) = files::replace(path, &self.ports)
        {
            tracing::warn!(path = %path.display(), %error, "cannot write the port file");
        }
        if let Some(socket) = &options.service.notify_socket
            && let Err(error) = notify(socket, "READY=1")
        {
            tracing::warn!(socket, %error, "cannot notify the service manager");
        }
        if let Some(daemon) = self.daemon {
            let detached = daemon.detach();
            detached.map_err(|source| ServeError::System {
                what: "cannot detach the daemon",
                source,
            })?;
        }
        Ok(pid_file)
    }
}
