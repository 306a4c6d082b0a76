//! The test kit: it starts servers and clusters, writes to them, disturbs them and checks their
//! replies. The tests of the node and of the bridge use it, and so does `ringbench`.
//!
//! It uses no other crate of Ringcache, so a mistake in the server is not repeated in its tests.
//! Functions panic on errors, unless they return a `Result`.
//!
//! ```text
//! error random wait ports frames     errors, and modules that use no others
//! process network proxy admin        child processes, links between them, the admin socket
//! server certificates etcd disk      one server, connections to it, and its disk
//! http terminal                      its HTTP port, and `ringctl` on a terminal
//! writers                            clients that check each reply against a model
//! application                        a client that keeps a cache full, and counts its hits
//! careless                           clients that ignore errors, and count stale values
//! cluster                            several nodes, and when they are ready
//! fault                              the faults of a cluster, and their repair
//! manual                             the pages that repeat `--help`
//! records                            fixed records, and waits until nodes have them
//! ```

#![forbid(unsafe_code)]

pub mod admin;
pub mod application;
pub mod careless;
#[cfg(feature = "tls")]
pub mod certificates;
pub mod cluster;
pub mod disk;
pub mod documents;
pub mod error;
pub mod etcd;
pub mod fault;
pub mod frames;
pub mod http;
#[cfg(feature = "manual")]
pub mod manual;
pub mod network;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod random;
pub mod records;
pub mod server;
pub mod terminal;
pub mod wait;
pub mod writers;

/// The output of a program as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

/// Locks a mutex. If a thread has panicked with it, the test reports that elsewhere.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
