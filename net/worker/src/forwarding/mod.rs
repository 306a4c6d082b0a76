//! Forwards commands to the cluster node that serves their key. This module does no I/O.
//!
//! ```text
//! session --> Router --> Proxy --> connection to the key's node --> RelayedCommand
//!    ^          |                                                        |
//!    +-- copy --+------- Proxy <-- NotServed: try again, or the reply <--+
//! ```
//!
//! - `frame`, `payloads`, `terms`: the wire format of commands and replies.
//! - `router`: decides whether a copy, a replica or the primary answers a read.
//! - `heat`, `copies`: which keys get a copy, and the copies.
//! - `proxy`: commands that this node has forwarded, until their replies arrive.
//! - `executors`: which worker executes the commands of another node.
//! - `sequences`: the order in which this node executes the commands of others.
//! - `values`: replies without a value that their reader has.
//! - `room`: whether a client can take such a reply.
//!
//! `worker/forwarding.rs` sends and receives, and executes the commands of other nodes.

mod copies;
pub mod executors;
pub mod frame;
mod heat;
pub mod payloads;
pub(crate) mod proxy;
pub(crate) mod room;
pub(crate) mod router;
pub(crate) mod sequences;
#[cfg(test)]
mod simulation;
pub(crate) mod terms;
pub(crate) mod values;
