//! Code that several test programs share: it starts servers and talks to them over real sockets.
//!
//! It uses no other crate of Ringcache, so a mistake in the server is not repeated in its tests.
//! Functions panic on errors, unless they return a `Result`.

#![forbid(unsafe_code)]

#[cfg(feature = "tls")]
pub mod certificates;
pub mod frames;
pub mod ports;
pub mod server;
pub mod wait;
