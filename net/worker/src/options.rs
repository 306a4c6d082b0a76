//! The options of workers. The node fills them in from its command line.

use std::path::PathBuf;
use std::time::Duration;

use ringcache_protocol::options::Binding;

use crate::limits::SPIN_US_DEFAULT;

/// The options that all workers of a node have in common.
#[derive(Clone, Copy, Debug)]
pub struct WorkerOptions {
    /// Limits and timeouts of client connections.
    pub clients: ClientOptions,
    /// `-U`; `None`: UDP is off.
    pub udp_port: Option<u16>,
    /// `-o ssl_wbuf_size`: bytes that are encrypted for one send.
    pub tls_send_bytes: usize,
    /// `--warm-timeout-ms`: how long a miss may wait for the upstream.
    pub upstream_timeout: Duration,
    /// `--copy-memory`: each worker's part, in bytes.
    pub copy_bytes: usize,
    /// The result of [`queue_bytes_max`](crate::limits::queue_bytes_max).
    pub queue_bytes: usize,
    /// The limit for large replies from other nodes that clients have not read yet.
    pub reply_bytes: usize,
}

/// How workers accept connections and wait for their requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClientOptions {
    /// `-c`: the maximum number of client connections.
    pub connections_max: u32,
    /// `-o maxconns_fast`, the default: clients over the limit get an error instead of waiting.
    pub maxconns_fast: bool,
    /// `-o idle_timeout`, in seconds; 0: off.
    pub idle_timeout_seconds: u32,
    /// `--spin-us`: how long a worker polls before it sleeps, in microseconds; 0: not at all.
    pub spin_us: u32,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            maxconns_fast: true,
            idle_timeout_seconds: 0,
            spin_us: SPIN_US_DEFAULT,
        }
    }
}

/// Settings of one listener that override the rest of the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListenerSettings {
    /// The protocol from `proto[..]:`; `None` means the one of `-B`.
    pub binding: Option<Binding>,
    /// The encryption from `notls:`, `btls:` or `mtls:`.
    pub encryption: Encryption,
}

/// How a listener's connections are encrypted, from the prefixes of `-l`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// According to `-Z` and `ssl_verify_mode`.
    #[default]
    ByFlags,
    /// `notls:`: not encrypted.
    Off,
    /// `btls:`: encrypted, without client certificates.
    ServerOnly,
    /// `mtls:`: encrypted, with required client certificates.
    Mutual,
}

/// The flash files and settings that workers need.
#[derive(Clone, Debug)]
pub struct WorkerFlashOptions {
    /// The names of the files, for messages.
    pub paths: Vec<PathBuf>,
    /// For tests: move records to flash in each turn, although memory is free.
    pub demotes_everything: bool,
}
