//! Replication: a node sends the slab log of each of its shards to other nodes.
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! limits                            all limits
//! credential_text secrets           files of secrets, users and keys, as editors save them
//! role history guarantee            roles, comparable positions, a primary's guarantee
//! wire                              handshake, frames, messages, heartbeat
//! counters                          counters of a link
//! log_sender log_receiver roles     the two ends of a link; who follows whom
//! subscriber bookmark               the receiving end in another program; its saved position
//! site                              the changes that such a program sends to another site
//! state                             shared by a node's threads: role, open links, control
//! links                             all links of a worker, and the replies that wait for replicas
//! rewind                            the changes of a replaced primary that its successor lacks
//! verify                            comparing two nodes
//! ```
//!
//! There is one link for each shard of the primary. The worker that owns the shard serves it:
//!
//! ```text
//!   primary                                                replica
//!   worker i: shard i --> LogSender ===== link i =====> LogReceiver --> install --> shards
//!                            ^                              |
//!                            +-------- Ack, position -------+
//!   sessions <-- PendingAcks <--'
//! ```
//!
//! Nothing here opens a socket, starts a worker or sees a ring: everything takes bytes, events and
//! the time, and returns values. Only the driver of [`verify`] starts threads, and it works over
//! any stream.

#![forbid(unsafe_code)]

pub mod bookmark;
pub mod counters;
pub mod credential_text;
pub mod guarantee;
pub mod history;
pub mod limits;
pub mod links;
pub mod log_receiver;
pub mod log_sender;
pub mod rewind;
pub mod role;
pub mod roles;
pub mod secrets;
pub mod site;
pub mod state;
pub mod subscriber;
pub mod verify;
pub mod wire;
