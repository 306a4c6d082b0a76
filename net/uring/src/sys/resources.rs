//! The limits, priorities and cores of this process and its threads.
#![allow(unsafe_code)]

use std::io;

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{self, Rlimit, getrlimit, setpriority_process, setrlimit};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Lowers the priority of this thread (`nice`, 0 to 19).
pub fn set_nice(nice: i32) {
    // On Linux this affects only the calling thread; a refusal changes nothing.
    let _ = setpriority_process(None, nice);
}

/// Runs this thread only when its core is otherwise idle (`SCHED_IDLE`). Any other thread that
/// wakes up preempts it at once; a thread with only a high `nice` value may first finish its time
/// slice.
pub fn set_idle_priority() {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the pointer is valid for reads of one sched_param; 0 is the calling thread. A refusal
    // changes nothing.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const parameters) };
}

/// Like [`set_nice`], with the shortest time slice, so that a thread that wakes up does not wait
/// for milliseconds. Linux before 6.12 ignores the slice.
pub fn set_nice_with_short_slices(nice: i32) {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_BATCH as u32,
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: 100_000,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the pointer is valid for reads of the size that it names; 0 is the calling thread. A
    // refusal changes nothing.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

/// A resource limit of this process.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// The current (soft) limit.
    pub soft: u64,
    /// The hard limit, which only a privileged process can raise.
    pub hard: u64,
}

/// A limited resource.
#[derive(Clone, Copy, Debug)]
pub enum Resource {
    /// Open file descriptors.
    OpenFiles,
    /// Locked memory, in bytes.
    LockedMemory,
    /// Size of a core dump, in bytes.
    CoreDump,
    /// All mappings, in bytes.
    AddressSpace,
    /// Private writable mappings, in bytes.
    Data,
}

impl Resource {
    fn number(self) -> process::Resource {
        match self {
            Resource::OpenFiles => process::Resource::Nofile,
            Resource::LockedMemory => process::Resource::Memlock,
            Resource::CoreDump => process::Resource::Core,
            Resource::AddressSpace => process::Resource::As,
            Resource::Data => process::Resource::Data,
        }
    }
}

/// Returns the limit of `resource`. `u64::MAX` means that there is none.
pub fn limit(resource: Resource) -> Limit {
    let Rlimit { current, maximum } = getrlimit(resource.number());
    Limit { soft: current.unwrap_or(u64::MAX), hard: maximum.unwrap_or(u64::MAX) }
}

/// Raises the soft limit of `resource` to at least `minimum`. Only root can exceed the hard limit.
pub fn raise_limit(resource: Resource, minimum: u64) -> io::Result<()> {
    let limit = limit(resource);
    if limit.soft >= minimum {
        return Ok(());
    }
    let raised = Rlimit { current: Some(minimum), maximum: Some(limit.hard.max(minimum)) };
    Ok(setrlimit(resource.number(), raised)?)
}

/// Locks all present and future memory of the process, so that it is never swapped. Reserved
/// address space does not use memory until its first access.
pub fn lock_all_memory() -> io::Result<()> {
    Ok(mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT)?)
}

/// The numbers of the cores that this process may use, also if the calling thread is pinned.
pub fn allowed_processors() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(Some(process::getpid())) else { return Vec::new() };
    (0..CpuSet::MAX_CPU).filter(|number| set.is_set(*number)).collect()
}

/// Binds the calling thread to one of the [`allowed_processors`].
pub fn pin_thread(processor: usize) -> io::Result<()> {
    let mut set = CpuSet::new();
    set.set(processor);
    Ok(sched_setaffinity(None, &set)?)
}
