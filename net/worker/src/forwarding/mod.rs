//! Commands on their way between the nodes of a cluster, without sockets.
//!
//! ```text
//! session --> Proxy --> connection to the key's node --> RelayedCommand
//!    ^                                                        |
//!    +----- Proxy <-- NotServed: try again, or the reply <----+
//! ```
//!
//! - `frame`: the bytes of commands and replies.
//! - `proxy`: commands that this node has forwarded, until their replies arrive.
//!
//! `worker/forwarding.rs` sends and receives, and executes the commands of other nodes.

pub mod frame;
pub mod proxy;
