//! The command-line settings that affect sessions, with memcached's defaults.

use crate::limits::{
    ITEM_CAS_BYTES, ITEM_ENDS_BYTES, ITEM_FLAGS_BYTES, ITEM_HEADER_BYTES, WATCHER_LOG_BYTES,
    WORKER_LOG_BYTES,
};

/// Which protocol a connection may speak (`-B`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Binding {
    /// Detected from the first byte.
    Auto,
    /// Text and meta only.
    Ascii,
    /// Binary only.
    Binary,
}

/// The settings of a node that its sessions read. They do not change while the node runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionOptions {
    /// The protocol of connections, unless their listener sets another one.
    pub binding: Binding,
    /// Whether clients see CAS uniques. Otherwise they see zeros.
    pub cas: bool,
    /// Whether they see uniques of 31 bits (`--small-cas`).
    pub small_cas: bool,
    /// The largest record that clients may store, in bytes as memcached counts them.
    pub item_bytes_max: u32,
    /// Maximum number of requests that one call into a session executes (`-R`).
    pub requests_limit: u32,
    /// Whether clients of the text protocol must log in.
    pub text_login: bool,
    /// Whether clients of the binary protocol must log in.
    pub binary_login: bool,
    /// Whether clients may send commands that change the node for all clients.
    pub admin_enabled: bool,
    /// Whether clients may delete all records, or most of them.
    pub flush_enabled: bool,
    /// Whether clients may list the keys.
    pub dump_enabled: bool,
    /// Whether clients may watch events.
    pub watch_enabled: bool,
    /// Whether clients may stop the node.
    pub shutdown_enabled: bool,
    /// Whether `debugtime` may change the clock.
    pub debug_clock: bool,
    /// Whether `stats sizes` counts the records of each size.
    pub track_sizes: bool,
    /// Whether missing keys are fetched from an upstream.
    pub has_upstream: bool,
    /// Whether commands are counted per key prefix from the start.
    pub detail_enabled: bool,
    /// The byte after the prefix of a key.
    pub prefix_delimiter: u8,
    /// Bytes of events that are buffered for each watcher.
    pub watcher_log_bytes: usize,
    /// Bytes of events that a worker records in a turn.
    pub worker_log_bytes: usize,
}

impl Default for SessionOptions {
    /// memcached's defaults.
    fn default() -> Self {
        Self {
            binding: Binding::Auto,
            cas: true,
            small_cas: false,
            item_bytes_max: 1 << 20,
            requests_limit: u32::MAX,
            text_login: false,
            binary_login: false,
            admin_enabled: true,
            flush_enabled: true,
            dump_enabled: true,
            watch_enabled: true,
            shutdown_enabled: false,
            debug_clock: false,
            track_sizes: false,
            has_upstream: false,
            detail_enabled: false,
            prefix_delimiter: b':',
            watcher_log_bytes: WATCHER_LOG_BYTES,
            worker_log_bytes: WORKER_LOG_BYTES,
        }
    }
}

impl SessionOptions {
    /// Whether a record of this size may be stored, calculated as in memcached.
    #[inline]
    pub fn fits(&self, key: &[u8], flags: u32, value_bytes: usize) -> bool {
        let header = ITEM_HEADER_BYTES + if self.cas { ITEM_CAS_BYTES } else { 0 };
        let flags = if flags != 0 { ITEM_FLAGS_BYTES } else { 0 };
        header + key.len() as u64 + flags + value_bytes as u64 + ITEM_ENDS_BYTES
            <= u64::from(self.item_bytes_max)
    }
}
