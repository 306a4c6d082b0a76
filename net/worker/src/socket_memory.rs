//! The memory of the kernel's socket buffers, which version 2 of cgroups counts towards a
//! container's limit. The kernel takes up to 4 MiB of replies for each client that does not read.
//!
//! While sockets have more than their share, the kernel gets only what it can transmit. The rest
//! stays in the node's own buffers, which are bounded. This is not done all the time, because
//! clients that send a whole batch before they read rely on the kernel's buffer.
//!
//! The kernel also receives for clients that wait for memory. Only closing them frees that.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Workers check the share whenever they have sent `1 / CHECKS_PER_SHARE` of its size.
const CHECKS_PER_SHARE: u64 = 4;

/// The share of sockets in a cgroup's limit.
pub struct SocketShare {
    /// The group's `memory.stat`.
    pub statistics: File,
    /// The bytes that sockets may use.
    pub bytes: AtomicU64,
    /// The group's limit.
    pub limit: AtomicU64,
}

impl SocketShare {
    /// The bytes of sockets, and all bytes that the kernel cannot reclaim.
    fn usage(&self) -> Option<(u64, u64)> {
        // The lines are among the first ten.
        let mut text = [0; 1024];
        let length = self.statistics.read_at(&mut text, 0).ok()?;
        let text = str::from_utf8(&text[..length]).ok()?;
        let bytes =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        Some((
            bytes("sock ")?,
            ["anon ", "kernel ", "sock ", "shmem "].into_iter().filter_map(bytes).sum(),
        ))
    }

    /// If sockets exceed their share, and as much again would reach the limit: the bytes that they
    /// must release.
    pub fn dangerous_bytes(&self) -> Option<usize> {
        let (sockets, all) = self.usage()?;
        let above_limit = (all + sockets).checked_sub(self.limit.load(Relaxed))? / 2;
        Some(sockets.checked_sub(self.bytes.load(Relaxed))?.min(above_limit) as usize)
    }
}

/// One worker's view of a [`SocketShare`].
#[derive(Default)]
pub struct SocketGauge {
    /// Whether the share was exceeded at the last check.
    pub is_exceeded: bool,
    /// The worker's count of sent bytes at which the next check is due, and the second of the last.
    due: (u64, u32),
}

impl SocketGauge {
    /// Checks the share if one of the `workers` has `sent` enough since its last check, and once
    /// per `second` while it is exceeded.
    #[inline]
    pub fn update(&mut self, share: &SocketShare, workers: usize, sent: u64, second: u32) {
        if sent >= self.due.0 || self.is_exceeded && second != self.due.1 {
            self.due =
                (sent + share.bytes.load(Relaxed) / CHECKS_PER_SHARE / workers as u64, second);
            self.is_exceeded =
                share.usage().is_some_and(|(sockets, _)| sockets > share.bytes.load(Relaxed));
        }
    }
}
