//! The processes below this one, from `/proc`. A process group would miss those that leave it.

use std::collections::HashMap;
use std::{fs, io, process};

use ringcache_uring::sys;

/// Makes sure that all descendants of this process can be found, even after their parents end.
pub fn track_descendants() -> io::Result<()> {
    let own = fs::read_link("/proc/self").ok();
    if own.is_none_or(|own| own.to_str() != Some(&process::id().to_string())) {
        return Err(io::Error::other("/proc is not mounted for this PID namespace"));
    }
    sys::adopt_orphans()
}

/// The IDs of a process's parent and of its group; `None` if it has ended.
pub fn parent_and_group(process: u32) -> Option<(u32, u32)> {
    let stat = fs::read(format!("/proc/{process}/stat")).ok()?;
    // The program's name comes before these fields, and can have any bytes.
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    let mut numbers = str::from_utf8(fields).ok()?.split_whitespace().skip(1);
    numbers.next()?.parse().ok().zip(numbers.next()?.parse().ok())
}

/// The descendants of this process, parents first, without `spared` and their descendants.
pub fn descendants(spared: &[u32]) -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut children = HashMap::<u32, Vec<u32>>::new();
    for child in all.filter(|child| !spared.contains(child)) {
        if let Some((parent, _)) = parent_and_group(child) {
            children.entry(parent).or_default().push(child);
        }
    }
    let (mut found, mut visited) = (children.remove(&process::id()).unwrap_or_default(), 0);
    while let Some(parent) = found.get(visited) {
        found.extend(children.remove(parent).unwrap_or_default());
        visited += 1;
    }
    found
}

/// Sends a signal to processes, some of which may have ended or belong to other users.
pub fn signal_all(processes: &[u32], signal: i32) {
    processes.iter().for_each(|process| drop(sys::send_signal(*process, signal)));
}

/// The signals that ringctl passes on. Those that it was started to ignore, as by `nohup`, are left
/// out: with a handler, the command would not inherit that.
pub fn forwarded_signals() -> Vec<i32> {
    use libc::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
    let status = fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    let signals = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2].into_iter();
    signals.filter(|signal| (ignored >> (signal - 1)) & 1 == 0).collect()
}
