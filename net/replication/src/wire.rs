//! The bytes between two nodes: the handshake, frames and their payloads, and the heartbeat.

pub mod frame;
mod frame_error;
pub mod greeting;
pub mod link_error;
pub mod liveness;
pub mod message;
pub(crate) mod stream;
pub mod usage;
