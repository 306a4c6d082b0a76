//! Checks at startup that the kernel has the io_uring features that Ringcache needs.

use std::io;

use io_uring::{IoUring, Probe, opcode};

use crate::sys;

/// The first kernel with deferred task work, multishot receive and buffer rings.
const KERNEL_MIN: (u32, u32) = (6, 1);
/// The lowest RLIMIT_MEMLOCK that glommio, which starts the worker threads, accepts.
const LOCKED_BYTES_MIN: u64 = 512 * 1024;

/// The reason why this machine cannot provide a driver, and what to change.
#[derive(Debug, thiserror::Error)]
pub enum UnsupportedMachine {
    /// io_uring does not work, and the kernel is older than Linux 6.1.
    #[error(
        "{cause}; the kernel is {release}, but io_uring with deferred task work needs 6.1 or \
         later, or a distribution's backport"
    )]
    KernelTooOld {
        /// The kernel release, as `uname -r` prints it.
        release: String,
        /// The failure of the ring.
        cause: Box<UnsupportedMachine>,
    },
    /// A ring can be created, but another system call of io_uring fails.
    #[error(
        "{name} is refused here ({source}): allow io_uring_setup, io_uring_enter and \
         io_uring_register in the seccomp profile of the container or the SystemCallFilter= of the \
         unit"
    )]
    CallRefused {
        /// The system call.
        name: &'static str,
        /// Its error.
        source: io::Error,
    },
    /// A seccomp profile or a sysctl forbids io_uring.
    #[error(
        "io_uring is forbidden here (EPERM): allow io_uring_setup, io_uring_enter and \
         io_uring_register in the container's seccomp profile, or set kernel.io_uring_disabled to 0"
    )]
    Forbidden,
    /// The system calls of io_uring do not exist.
    #[error(
        "io_uring does not exist here (ENOSYS): the kernel was built without it (CONFIG_IO_URING), \
         or a sandbox hides it"
    )]
    Missing,
    /// RLIMIT_MEMLOCK is too low and cannot be raised.
    #[error(
        "only {bytes} bytes of memory may be locked, but at least {LOCKED_BYTES_MIN} are needed: \
         raise the limit (ulimit -l, LimitMEMLOCK=, --ulimit memlock=)"
    )]
    LockedMemory {
        /// The current limit.
        bytes: u64,
    },
    /// Setting up a ring failed with ENOMEM.
    #[error(
        "not enough locked memory for io_uring: raise the limit (ulimit -l 8192 is enough for 4 \
         workers; all processes of the user share it)"
    )]
    NoMemory,
    /// The kernel lacks an io_uring operation that Linux 6.1 has.
    #[error("the kernel's io_uring lacks {0}")]
    Operation(&'static str),
    /// Setting up a ring failed for another reason.
    #[error("cannot set up a ring: {0}")]
    Other(io::Error),
    /// The kernel has refused an epoll instance, a timer or memory.
    #[error("cannot set up epoll: {0}")]
    Epoll(io::Error),
}

impl UnsupportedMachine {
    /// Converts the error of creating a ring.
    pub(super) fn of(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => UnsupportedMachine::Forbidden,
            Some(libc::ENOSYS) => UnsupportedMachine::Missing,
            Some(libc::ENOMEM) => UnsupportedMachine::NoMemory,
            _ => UnsupportedMachine::Other(error),
        }
    }
}

/// Checks that workers can use io_uring. Call it before they start. Raises the limit of locked
/// memory if that is allowed.
pub fn check_uring() -> Result<(), UnsupportedMachine> {
    if sys::raise_limit(sys::Resource::LockedMemory, LOCKED_BYTES_MIN).is_err() {
        let bytes = sys::limit(sys::Resource::LockedMemory).soft;
        return Err(UnsupportedMachine::LockedMemory { bytes });
    }
    // Distributions backport io_uring, so the version only explains a failure.
    try_ring().map_err(|cause| {
        let release = sys::kernel_release();
        let is_old = sys::kernel_version(&release).is_some_and(|version| version < KERNEL_MIN);
        if is_old && !matches!(cause, UnsupportedMachine::NoMemory) {
            UnsupportedMachine::KernelTooOld { release, cause: Box::new(cause) }
        } else {
            cause
        }
    })
}

/// Uses each of the three system calls once. glommio and the workers panic if one is refused.
fn try_ring() -> Result<(), UnsupportedMachine> {
    let ring: IoUring = IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .build(8)
        .map_err(UnsupportedMachine::of)?;
    let refused = |name| move |source| UnsupportedMachine::CallRefused { name, source };
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(refused("io_uring_register"))?;
    ring.submit().map_err(refused("io_uring_enter"))?;
    let needed = [
        (opcode::AcceptMulti::CODE, "accept"),
        (opcode::RecvMulti::CODE, "receive"),
        (opcode::Send::CODE, "send"),
        (opcode::SendMsg::CODE, "vectored send"),
        (opcode::RecvMsgMulti::CODE, "receive of messages"),
        (opcode::AsyncCancel::CODE, "cancel"),
        (opcode::Close::CODE, "close"),
        (opcode::Read::CODE, "read"),
    ];
    match needed.into_iter().find(|(code, _)| !probe.is_supported(*code)) {
        Some((_, name)) => Err(UnsupportedMachine::Operation(name)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::KERNEL_MIN;
    use crate::sys::kernel_version as version;

    #[test]
    fn releases_are_compared_by_number() {
        assert_eq!(version("6.1.0-18-amd64"), Some((6, 1)));
        assert_eq!(version("5.15"), Some((5, 15)));
        assert_eq!(version("6.18+"), Some((6, 18)));
        assert_eq!(version("strange"), None);
        assert!(version("5.19.3") < Some(KERNEL_MIN) && version("6.10.1") > Some(KERNEL_MIN));
    }
}
