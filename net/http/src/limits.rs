//! The limits of the server. `docs/security.md` lists the attacks that they stop.

use std::time::Duration;

/// Open connections. At this limit, each new connection replaces an existing one.
pub const CONNECTIONS_MAX: usize = 128;
/// Bytes of a request line with its headers.
pub const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Time for the TLS handshake and the first request of a connection.
pub const FIRST_REQUEST_TIME: Duration = Duration::from_secs(5);
/// Time to read a response and to send the next request. Longer than the usual scrape intervals.
pub const NEXT_REQUEST_TIME: Duration = Duration::from_secs(75);
/// New connections per second, and requests per second. The excess is delayed.
pub const RATE_MAX: u32 = 200;
/// The burst allowance: after an idle period, this much time's worth of [`RATE_MAX`] is served
/// without delay.
pub const BURST_TIME: Duration = Duration::from_secs(1);
/// The kernel's send buffer of each connection. Without a limit, it would grow to megabytes for a
/// client that never reads.
pub const SEND_BUFFER_BYTES: u32 = 64 * 1024;
