//! The limits, priorities and cores of this process and its threads.
#![allow(unsafe_code)]

use std::io;

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{self, Rlimit, getpid, getpriority_process, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// A background thread has a ninth of the weight of a worker, so it advances on a busy core too.
const BACKGROUND_NICE: i32 = 10;

/// Gives this thread a lower priority than the workers, and [short slices](use_short_slices). It is
/// only for long work that no client waits for, and cannot be undone.
pub fn run_in_background() {
    set_scheduling(libc::SCHED_BATCH, BACKGROUND_NICE);
}

/// Gives this thread the priority of the workers and the shortest time slice, so that a worker on
/// its core does not wait for milliseconds. Linux before 6.12 ignores the slice.
pub fn use_short_slices() {
    set_scheduling(libc::SCHED_OTHER, 0);
}

fn set_scheduling(policy: i32, nice_step: i32) {
    // The main thread has the value with which the process was started.
    let nice = getpriority_process(Some(getpid())).unwrap_or(0) + nice_step;
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: policy as u32,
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
