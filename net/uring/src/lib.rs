//! The interface to the kernel: io_uring, epoll, sockets, system calls, and the means by which two
//! workers exchange data.
//!
//! All unsafe code of a node is here or in the engine. This crate provides mechanisms only: its
//! callers decide what to send, when to receive and when to sleep. Start reading at [`driver`].
//!
//! The modules are layers. Each one may use only those before it:
//!
//! ```text
//! limits connection    buffer sizes, and the ids of connections
//! sys                  system calls outside of the ring
//! queued_stderr        a log that never blocks its callers
//! watched_files        noticing that files were replaced
//! queue sleep_flag     lock-free messages between two workers, without lost wake-ups
//! doorbell             which queues have messages
//! loan                 using a value of another worker while that one sleeps
//! wakers               waking a worker that sleeps in the kernel
//! driver               the socket I/O of a worker: requests in, completions out
//! client_ring          the ring of the load generator, independent of the driver
//! ```

pub mod client_ring;
pub mod connection;
pub mod doorbell;
pub mod driver;
pub mod limits;
pub mod loan;
pub mod queue;
pub mod queued_stderr;
pub mod sleep_flag;
pub mod sys;
pub mod wakers;
pub mod watched_files;

/// The synchronization primitives of the queue, the doorbell, the sleep flag and loans.
/// `tests/mesh_model.rs` replaces them with loom's.
mod sync {
    pub use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
    pub use std::sync::{Arc, Condvar, Mutex};

    pub use crossbeam_utils::CachePadded;

    /// How often a thread polls before it sleeps: for a few microseconds.
    pub const SPINS: usize = 200;

    /// The standard cell with loom's interface.
    pub struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

    impl<T> UnsafeCell<T> {
        pub fn new(value: T) -> Self {
            Self(std::cell::UnsafeCell::new(value))
        }

        #[inline]
        pub fn with_mut<R>(&self, access: impl FnOnce(*mut T) -> R) -> R {
            access(self.0.get())
        }
    }
}
