//! The limits of the server. `docs/security.md` lists the attacks that they stop.

use std::time::Duration;

/// Open connections. One more closes another one.
pub const CONNECTIONS_MAX: usize = 128;
/// Bytes of a request line with its headers.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Time for the TLS handshake and the first request of a connection.
pub const FIRST_REQUEST_TIME: Duration = Duration::from_secs(5);
/// Time to read a response and to send the next request. Longer than the usual scrape intervals.
pub const NEXT_REQUEST_TIME: Duration = Duration::from_secs(75);
/// New connections per second, and requests per second. More of them wait.
pub const RATE_MAX: u32 = 200;
/// After a quiet time, the connections or requests of this period are served at once.
pub const BURST_TIME: Duration = Duration::from_secs(1);
/// The kernel's send buffer of each connection. It would grow to megabytes for a client that never
/// reads.
pub const SEND_BUFFER_BYTES: u32 = 64 * 1024;
