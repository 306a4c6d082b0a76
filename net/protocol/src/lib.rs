//! memcached as a state machine: the bytes of a client in, the replies out.
//!
//! A [`session`] executes the commands of one connection against the shards of an engine. It has no
//! socket, thread or clock, and contains no code for replication or the upstream. It reaches the
//! rest of the node only through the traits in [`context`], [`fetch`], [`forward`], [`lock`] and
//! [`node_control`]. Behaviour and texts follow memcached 1.6.45; `docs/reference/protocol.md`
//! lists the differences.
//!
//! The modules are layers. Each one may use only those before it:
//!
//! ```text
//! limits counters options tuning node_control wire    settings, counters, and parsing
//! client                                               requests to other servers
//! dump observe fetch forward lock sampler shared       state outside the shards
//! missed                                               evictions after writes that may be lost
//! reply                                                encoding of replies
//! context                                              the state that commands use
//! command                                              one file per group of commands
//! session                                              one connection or datagram
//! ```

#![forbid(unsafe_code)]

pub mod client;
pub mod command;
pub mod context;
pub mod counters;
pub mod dump;
pub mod fetch;
pub mod forward;
pub mod limits;
pub mod lock;
pub mod missed;
pub mod node_control;
pub mod observe;
pub mod options;
pub mod reply;
pub mod sampler;
pub mod session;
pub mod shared;
pub mod tuning;
pub mod wire;

/// The memcached release whose behaviour Ringcache follows. Clients derive the available features
/// from it.
pub const MEMCACHED_VERSION: &str = "1.6.45";
