//! Forwards commands to the cluster node that serves their key. This module does no I/O.
//!
//! ```text
//! session --> Proxy --> connection to the key's node --> RelayedCommand
//!    ^                                                        |
//!    +----- Proxy <-- NotServed: try again, or the reply <----+
//! ```
//!
//! - `frame`: the wire format of commands and replies.
//! - `proxy`: commands that this node has forwarded, until their replies arrive.
//! - `room`: whether a client can take such a reply.
//!
//! `worker/forwarding.rs` sends and receives, and executes the commands of other nodes.

pub mod frame;
pub(crate) mod proxy;
pub(crate) mod room;
