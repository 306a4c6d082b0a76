//! Starts a node from a checked configuration, runs it, and shuts it down. [`serve`] is the entry
//! point. Each phase consumes the one before: `Bound`, `Loaded`, `Serving`, `Stopped`. Only their
//! modules, `bound` and `serving`, see the whole `Node`, and they pass each other module the parts
//! that it uses.
//!
//! - Sockets: `sockets`, with `addresses` and `open_files`.
//! - Threads: `worker_parts` and `worker_threads` for the workers, `handshakes` for TLS,
//!   `replication`, `upstream`, `scrubbing` for corrupted memory, `signals`, `reload` (changed
//!   files), `watchdog` for blocked workers, `compression`, `http`, `memory_limit` (`-m auto`).
//! - Records at the start: `records`, with `restart` (what may be loaded),
//!   `memory_file` (`-e`), `keeper` (`--keep`), `saved_state` and `saved_claim`
//!   (the replication state and a cluster's claim in it), `flash_files` (`-o ext_path`),
//!   `restoring` (`--restore`), `warming` (`--warm-from`), `hash_seed`.
//! - Operation: `admin_socket` (for `ringctl`), `start_report` (pid file, port file and systemd),
//!   `permissions` (warnings about unprotected files), `distinct_files` (one file in two flags),
//!   `core_dumps`, `check` (`--check`).

mod addresses;
mod admin_socket;
mod bound;
mod check;
mod compression;
mod core_dumps;
mod distinct_files;
mod error;
mod flash_files;
mod handshakes;
mod hash_seed;
mod http;
mod keeper;
mod memory_file;
mod memory_limit;
mod open_files;
mod permissions;
mod records;
mod reload;
mod replication;
mod restart;
mod restoring;
mod saved_claim;
mod saved_state;
mod scrubbing;
mod serving;
mod signals;
mod sockets;
mod start_report;
mod supervisor;
mod upstream;
mod warming;
mod watchdog;
mod worker_parts;
mod worker_threads;

use crate::config::Config;
pub use check::check;
pub use error::ServeError;
pub use memory_file::run_note::note_panic;

/// Runs a node until a signal or a command stops it. Errors in the configuration are reported
/// before the process becomes a daemon.
pub fn serve(config: Config) -> Result<(), ServeError> {
    let Some(loaded) = bound::Bound::open(config)?.load()? else { return Ok(()) };
    loaded.serve()?.await_stop()?.save()
}
