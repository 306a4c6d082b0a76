//! The process that starts the command, and ends it with all of its descendants. It uses no network
//! and prints nothing, so nothing can block it.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{self, Command};
use std::thread;
use std::time::Duration;

use libc::{SIGCHLD, SIGKILL, SIGTERM};
use ringcache_uring::sys::{self, Reaped};
use serde::{Deserialize, Serialize};

use super::processes::{self, descendants, parent_and_group, signal_all};
use super::schedule::{Due, KILL_EVERY, KILL_TIME_MAX, KillSchedule};

const TOKEN_VARIABLE: &str = "RINGCACHE_LOCK_TOKEN";
/// The guard looks for ended children this often, in case it was started with SIGCHLD blocked.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// A message from ringctl to the guard.
#[derive(Serialize, Deserialize)]
pub enum GuardOrder {
    /// The first message: starts the command.
    Start { token: u64, sent_at: Duration },
    /// A renewal that was sent at this time is acknowledged.
    Extend(Duration),
    /// Passes a signal to the command.
    Forward { signal: i32, is_from_terminal: bool },
    /// The lock is lost.
    End,
}

/// The only message from the guard.
#[derive(Serialize, Deserialize)]
pub enum CommandOutcome {
    /// All processes have ended before the deadline, the command with this exit code.
    Exited(u8),
    /// The deadline has come first. All processes have ended.
    Expired,
    /// The command could not be started. The code is the one of a shell.
    NotExecuted { code: u8, reason: String },
    /// These processes have outlasted SIGKILL.
    Survived(Vec<u32>),
    /// The guard has failed, and ringctl has killed all processes.
    Unguarded,
}

fn send(mut socket: &UnixStream, message: &impl Serialize) {
    let line = serde_json::to_string(message).expect("plain data") + "\n";
    // If the other process has ended, the next read shows that.
    let _ = socket.write_all(line.as_bytes());
}

/// ringctl's end of the connection to the guard. Dropping it ends the command.
pub struct Guard {
    socket: UnixStream,
    /// Children that ringctl has inherited, such as those of a shell's `>(command)`.
    inherited: Vec<u32>,
}

impl Guard {
    /// Creates the guard's process, which waits for [`GuardOrder::Start`]. Call it while there is
    /// only one thread.
    pub fn fork(command: &[OsString], ttl: Duration) -> io::Result<Self> {
        processes::track_descendants()?;
        let inherited =
            if matches!(sys::reap(), Reaped::NoChildren) { Vec::new() } else { descendants(&[]) };
        let (socket, other_end) = UnixStream::pair()?;
        if sys::fork()?.is_some() {
            return Ok(Self { socket, inherited });
        }
        drop(socket);
        // `killall ringctl` must leave a process that ends the command's descendants.
        let _ = std::fs::write("/proc/self/comm", "lock-guard");
        if let Ok(outcome) = guard(&other_end, command, ttl) {
            send(&other_end, &outcome);
        }
        process::exit(0)
    }

    /// Sends an order.
    pub fn order(&self, order: &GuardOrder) {
        send(&self.socket, order);
    }

    /// Waits until the command's processes have ended.
    pub fn await_outcome(&self) -> CommandOutcome {
        let mut line = Vec::new();
        // The guard's exit is an error if it has left an order unread.
        let _ = (&self.socket).read_to_end(&mut line);
        serde_json::from_slice(&line).unwrap_or_else(|_| self.kill_orphans())
    }

    fn kill_orphans(&self) -> CommandOutcome {
        let ends_at = sys::boot_time() + KILL_TIME_MAX;
        loop {
            let orphans = descendants(&self.inherited);
            if orphans.is_empty() {
                return CommandOutcome::Unguarded;
            } else if sys::boot_time() > ends_at {
                return CommandOutcome::Survived(orphans);
            }
            signal_all(&orphans, SIGKILL);
            thread::sleep(KILL_EVERY);
            while let Reaped::Ended(..) = sys::reap() {}
        }
    }
}

/// The guard's whole life. After an error, ringctl kills the processes.
fn guard(socket: &UnixStream, words: &[OsString], ttl: Duration) -> io::Result<CommandOutcome> {
    let (mut orders, mut line) = (BufReader::new(socket), Vec::new());
    orders.read_until(b'\n', &mut line)?;
    let GuardOrder::Start { token, sent_at } = serde_json::from_slice(&line)? else {
        return Err(ErrorKind::InvalidData.into());
    };
    processes::track_descendants()?;
    // A service manager signals all processes, and that must not end the guard.
    let (signals, waker) = UnixStream::pair()?;
    for signal in processes::forwarded_signals().into_iter().chain([SIGCHLD]) {
        signal_hook::low_level::pipe::register(signal, waker.try_clone()?)?;
    }
    signals.set_nonblocking(true)?;
    socket.set_nonblocking(true)?;
    let mut schedule = KillSchedule::new(ttl, sent_at);
    if !matches!(schedule.due(sys::boot_time()), Due::Nothing(_)) {
        return Ok(CommandOutcome::Expired);
    }
    let group = parent_and_group(process::id()).map(|(_, group)| group);
    let mut command = Command::new(&words[0]);
    sys::kill_with_parent(command.args(&words[1..]).env(TOKEN_VARIABLE, token.to_string()));
    let child = match command.spawn() {
        Ok(child) => child.id(),
        Err(error) => {
            let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
            let reason = format!("cannot run {}: {error}", words[0].display());
            return Ok(CommandOutcome::NotExecuted { code, reason });
        }
    };
    sys::leave_session()?;
    let orders = Some((orders, Vec::new()));
    RunningCommand { child, group, code: None, schedule, orders }.watch(&signals)
}

struct RunningCommand<'s> {
    child: u32,
    /// The process group of ringctl.
    group: Option<u32>,
    code: Option<u8>,
    schedule: KillSchedule,
    /// The connection with the start of its next line; `None` when ringctl has ended.
    orders: Option<(BufReader<&'s UnixStream>, Vec<u8>)>,
}

impl RunningCommand<'_> {
    fn watch(mut self, mut signals: &UnixStream) -> io::Result<CommandOutcome> {
        loop {
            while signals.read(&mut [0; 64]).is_ok_and(|count| count > 0) {}
            self.take_orders();
            if let Some(code) = self.reap() {
                let has_expired = self.schedule.has_expired(sys::boot_time());
                return Ok(match has_expired {
                    true => CommandOutcome::Expired,
                    false => CommandOutcome::Exited(code),
                });
            }
            match self.schedule.due(sys::boot_time()) {
                Due::Nothing(time) => {
                    let mut sources = vec![signals.as_fd()];
                    sources.extend(self.orders.iter().map(|(orders, _)| orders.get_ref().as_fd()));
                    sys::await_input(&sources, time.min(SLEEP_MAX))?;
                }
                Due::Terminate => signal_all(&descendants(&[]), SIGTERM),
                Due::Kill => {
                    // Listing the others takes time on a machine with many processes.
                    self.signal_command(SIGKILL);
                    signal_all(&descendants(&[]), SIGKILL);
                    thread::sleep(KILL_EVERY);
                }
                Due::GiveUp => return Ok(CommandOutcome::Survived(descendants(&[]))),
            }
        }
    }

    fn take_orders(&mut self) {
        while let Some((orders, line)) = &mut self.orders {
            if orders.read_until(b'\n', line).is_err_and(|it| it.kind() == ErrorKind::WouldBlock) {
                return;
            }
            match serde_json::from_slice(&std::mem::take(line)) {
                Ok(GuardOrder::Extend(sent_at)) => self.schedule.extend(sent_at),
                Ok(GuardOrder::Forward { signal, is_from_terminal }) => {
                    // A terminal signals the whole group, and a second Ctrl-C may mean "at once".
                    let group = parent_and_group(self.child).map(|(_, group)| group);
                    if !is_from_terminal || group != self.group {
                        self.signal_command(signal);
                    }
                }
                Ok(GuardOrder::End | GuardOrder::Start { .. }) => self.schedule.end(),
                Err(_) => {
                    self.orders = None;
                    self.schedule.end();
                }
            }
        }
    }

    fn signal_command(&self, signal: i32) {
        // After its end, another process may have its ID.
        if self.code.is_none() {
            signal_all(&[self.child], signal);
        }
    }

    /// Returns the command's exit code when no process is left.
    fn reap(&mut self) -> Option<u8> {
        loop {
            match sys::reap() {
                Reaped::Ended(child, status) if child == self.child && self.code.is_none() => {
                    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0));
                    self.code = Some(code as u8);
                    self.schedule.end();
                }
                Reaped::Ended(..) => {}
                Reaped::AllRunning => return None,
                Reaped::NoChildren => return self.code,
            }
        }
    }
}
