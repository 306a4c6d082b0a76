//! Waking workers that sleep in the kernel.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicI32, Ordering};

use crossbeam_utils::CachePadded;

use crate::sleep_flag::SleepFlag;
use crate::sys;

/// Wakes workers, from other workers or from any other thread.
pub struct Wakers {
    wakers: Box<[CachePadded<Waker>]>,
}

struct Waker {
    sleep_flag: SleepFlag,
    /// Descriptor of the worker's ring; -1 until it exists.
    ring: AtomicI32,
    /// An eventfd that the worker's ring always reads from.
    event: OwnedFd,
}

impl Wakers {
    /// Creates one eventfd and one sleep flag per worker.
    ///
    /// Errors: an eventfd cannot be created.
    pub fn new(workers: u16) -> io::Result<Self> {
        let waker = || -> io::Result<_> {
            let event = sys::event()?;
            Ok(CachePadded::new(Waker {
                sleep_flag: SleepFlag::new(),
                ring: AtomicI32::new(-1),
                event,
            }))
        };
        Ok(Self { wakers: (0..workers).map(|_| waker()).collect::<io::Result<_>>()? })
    }

    /// The sleep flag of a worker.
    pub fn sleep_flag(&self, worker: u16) -> &SleepFlag {
        &self.wakers[usize::from(worker)].sleep_flag
    }

    /// Publishes the descriptor of a worker's ring, to which others send wake-ups.
    pub fn set_ring(&self, worker: u16, ring: i32) {
        self.wakers[usize::from(worker)].ring.store(ring, Ordering::Release);
    }

    /// The descriptor of a worker's ring, once it exists.
    pub fn ring(&self, worker: u16) -> Option<i32> {
        let ring = self.wakers[usize::from(worker)].ring.load(Ordering::Acquire);
        (ring >= 0).then_some(ring)
    }

    /// The eventfd that wakes the worker when it is signalled.
    pub fn event(&self, worker: u16) -> BorrowedFd<'_> {
        self.wakers[usize::from(worker)].event.as_fd()
    }

    /// Wakes every worker, even if it is awake. Costs one system call per worker; callable from any
    /// thread.
    pub fn wake_all(&self) {
        for waker in &self.wakers {
            sys::signal_event(waker.event.as_fd());
        }
    }
}
