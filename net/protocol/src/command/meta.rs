//! The meta commands: `mg`, `ms`, `md`, `ma`, `mn`, `me`.

pub mod arithmetic;
pub mod debug;
pub mod delete;
pub mod get;
pub mod set;
mod site;

/// The reply to `mn`, which marks the end of a pipeline of quiet commands.
pub const NOOP_REPLY: &[u8] = b"MN\r\n";
