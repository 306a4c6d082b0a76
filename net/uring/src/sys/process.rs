//! System calls for the whole process: signals, changing the user, and running as a daemon.
#![allow(unsafe_code)]

use std::ffi::CString;
use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::process::{getpid, getppid, set_parent_process_death_signal};

use super::checked;

/// The signals that [`wait_for_signal`] waits for: SIGTERM, SIGINT, SIGUSR1 and SIGHUP.
const AWAITED_SIGNALS: [i32; 4] = [libc::SIGTERM, libc::SIGINT, libc::SIGUSR1, libc::SIGHUP];

fn awaited_signals() -> libc::sigset_t {
    let mut set = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: `sigemptyset` initialises the set, `sigaddset` gets an initialised one.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in AWAITED_SIGNALS {
            libc::sigaddset(set.as_mut_ptr(), signal);
        }
        set.assume_init()
    }
}

/// Blocks the awaited signals in this thread and in all threads that it starts later.
pub fn block_signals() {
    let set = awaited_signals();
    // SAFETY: the set is initialised, and the pointer for the old set may be null.
    let result =
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) };
    assert_eq!(result, 0, "blocking a valid set of signals cannot fail");
}

/// The action that a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// SIGTERM or SIGINT.
    Stop,
    /// SIGUSR1: stop, and keep the memory file for the next start.
    StopAndKeep,
    /// SIGHUP: reload the files of the configuration.
    Reload,
}

/// Sleeps until one of the blocked signals arrives.
pub fn wait_for_signal() -> Signal {
    let set = awaited_signals();
    let mut signal = 0;
    // SAFETY: the set is initialised and the pointer is valid for a write of one number.
    while unsafe { libc::sigwait(&raw const set, &raw mut signal) } != 0 {}
    match signal {
        libc::SIGHUP => Signal::Reload,
        libc::SIGUSR1 => Signal::StopAndKeep,
        _ => Signal::Stop,
    }
}

/// Sends this process the signal for a request, which [`wait_for_signal`] then returns.
pub fn request_by_signal(request: Signal) {
    let signal = match request {
        Signal::Stop => libc::SIGINT,
        Signal::StopAndKeep => libc::SIGUSR1,
        Signal::Reload => libc::SIGHUP,
    };
    // SAFETY: a process may send signals to itself, and these are blocked until `sigwait` returns
    // them.
    let result = unsafe { libc::kill(libc::getpid(), signal) };
    assert_eq!(result, 0, "sending a valid signal to this process cannot fail");
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    user_id() == 0
}

/// The effective user ID of this process.
pub fn user_id() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// A user of the system.
#[derive(Clone, Copy, Debug)]
pub struct User {
    /// The user ID.
    pub id: u32,
    /// The ID of its primary group.
    pub group: libc::gid_t,
}

/// Looks a user up by name.
pub fn find_user(name: &str) -> Option<User> {
    let name = CString::new(name).ok()?;
    let mut buffer = vec![0; 16 * 1024];
    let mut entry = MaybeUninit::<libc::passwd>::uninit();
    let mut found = std::ptr::null_mut();
    // SAFETY: the name ends with a zero, and every pointer is valid for the length given with it.
    let result = unsafe {
        libc::getpwnam_r(
            name.as_ptr(),
            entry.as_mut_ptr(),
            buffer.as_mut_ptr(),
            buffer.len(),
            &raw mut found,
        )
    };
    if result != 0 || found.is_null() {
        return None;
    }
    // SAFETY: the call succeeded and found the user, so the entry is filled.
    let entry = unsafe { entry.assume_init() };
    Some(User { id: entry.pw_uid, group: entry.pw_gid })
}

/// Switches from root to `user` and its group.
pub fn become_user(user: User) -> io::Result<()> {
    // SAFETY: an empty list of groups may be null.
    checked(unsafe { libc::setgroups(0, std::ptr::null()) })?;
    // SAFETY: no pointers.
    checked(unsafe { libc::setgid(user.group) })?;
    // SAFETY: no pointers.
    checked(unsafe { libc::setuid(user.id) }).map(drop)
}

/// The daemon's process. The process that started it waits until [`Daemon::detach`] is called.
#[derive(Debug)]
pub struct Daemon {
    ready_writer: PipeWriter,
    keeps_output: bool,
}

/// Continues in a new process without a terminal. The old process exits with 0 when
/// [`Daemon::detach`] is called, or with the exit code of the new one if that exits first. Call it
/// while there is only one thread.
pub fn daemonize(keep_directory: bool, keep_output: bool) -> io::Result<Daemon> {
    let (mut ready_reader, ready_writer) = io::pipe()?;
    if let Some(child) = fork()? {
        drop(ready_writer);
        let is_serving = ready_reader.read(&mut [0]).is_ok_and(|count| count == 1);
        std::process::exit(if is_serving { 0 } else { exit_code(child.cast_signed()) });
    }
    leave_session()?;
    if !keep_directory {
        std::env::set_current_dir("/")?;
    }
    Ok(Daemon { ready_writer, keeps_output: keep_output })
}

/// Copies this process. Returns the ID of the copy, and `None` in the copy. Call it while there is
/// only one thread.
pub fn fork() -> io::Result<Option<u32>> {
    // SAFETY: the caller guarantees that there is only one thread. Otherwise the child would lack
    // the other threads, but stay memory safe: it accesses only what it owns.
    let child = checked(unsafe { libc::fork() })?;
    Ok((child != 0).then_some(child.unsigned_abs()))
}

/// Starts a new session, which signals to the terminal or to the former process group do not reach.
pub fn leave_session() -> io::Result<()> {
    Ok(rustix::process::setsid().map(drop)?)
}

/// Makes the kernel kill the process of `command` when the thread that spawns it ends. This is
/// not inherited, and has no effect on a program that changes its user.
pub fn kill_with_parent(command: &mut Command) {
    let parent = getpid();
    let arm = move || {
        set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        // The parent may have ended before the signal was set.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    };
    // SAFETY: between fork and exec, the closure only makes two system calls. It neither allocates
    // nor takes a lock.
    unsafe { command.pre_exec(arm) };
}

/// Waits for a child process and returns its exit code; 1 if a signal killed it.
fn exit_code(child: libc::pid_t) -> i32 {
    let mut status = 0;
    // SAFETY: the pointer is valid for writes of one number.
    let waited = unsafe { libc::waitpid(child, &raw mut status, 0) };
    if waited == child && libc::WIFEXITED(status) { libc::WEXITSTATUS(status) } else { 1 }
}

impl Daemon {
    /// Redirects the standard streams to `/dev/null`, unless `keep_output` was set, and lets the
    /// old process exit with 0.
    pub fn detach(mut self) -> io::Result<()> {
        if !self.keeps_output {
            let null = File::options().read(true).write(true).open("/dev/null")?;
            for stream in 0..=2 {
                // SAFETY: no pointers; both descriptors are open.
                checked(unsafe { libc::dup2(null.as_raw_fd(), stream) })?;
            }
        }
        self.ready_writer.write_all(&[1])
    }
}
