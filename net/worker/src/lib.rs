//! The worker threads of a Ringcache node, which serve all requests of clients.
//!
//! A [`Worker`](worker::Worker) connects one driver to sessions, replication links and its
//! shard: socket -> session -> shard -> session -> socket. This crate starts no threads and binds
//! no ports. `net/node` does that, and reaches a running worker through [`tasks`].
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! limits options identity endpoint   constants, options and IDs
//! tasks                              queues from other threads
//! clock allowance backup_state       the time, limits of UDP replies, positions of backups
//! site_clock                         the time on which the nodes of a site agree
//! counters clients traffic           data for `stats` and for monitoring
//! client_memory socket_memory        the buffers of connections, and those of the kernel
//! tls                                encryption of byte buffers
//! upstream                           reads from the servers of `--warm-from`
//! mesh                               queues and loans between workers
//! write_times held_records           what workers must know of the writes of other workers
//! routes routing                     the view that workers have of their cluster
//! forwarding                         commands for other nodes of a cluster
//! shared                             the state that all workers share
//! worker                             the event loop
//! ```

#![forbid(unsafe_code)]

pub mod allowance;
pub mod backup_state;
pub mod client_memory;
pub mod clients;
pub mod clock;
pub mod counters;
pub mod endpoint;
pub mod forwarding;
pub mod held_records;
pub mod identity;
pub mod limits;
pub mod mesh;
pub mod options;
pub mod routes;
pub mod routing;
pub mod shared;
pub mod site_clock;
pub mod socket_memory;
pub mod tasks;
pub mod tls;
pub mod traffic;
pub mod upstream;
pub mod worker;
pub mod write_times;

/// The types that `tests/mesh_model.rs` replaces with those of loom.
mod sync {
    pub use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    pub use std::sync::{Mutex, MutexGuard};
}
