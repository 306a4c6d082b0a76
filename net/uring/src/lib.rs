//! The interface to the kernel: io_uring rings, sockets, system calls, and the queue between two
//! workers.
//!
//! All unsafe code of a node is here or in the engine. Nothing here decides what a node does.
//! `driver` turns requests and completions into Rust values. `wakers` and `sleep_flag` let a worker
//! sleep in its ring without missing a message. `client_ring` is for the load generator.

pub mod client_ring;
pub mod connection;
pub mod driver;
pub mod limits;
pub mod queue;
pub mod sleep_flag;
pub mod sys;
pub mod wakers;

/// The synchronization primitives of the queue and the sleep flag. `tests/mesh_model.rs` replaces
/// them with loom's.
mod sync {
    pub use std::sync::Arc;
    pub use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};

    pub use crossbeam_utils::CachePadded;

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
