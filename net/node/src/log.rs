//! The log on stderr: warnings and events by default, more with each `-v`. The `verbosity` command
//! changes the level.

use std::sync::OnceLock;

use ringcache_uring::queued_stderr::QueuedStderr;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Registry, fmt, reload};

/// The target of the lines that are logged without `-v`, although they are no warnings.
pub const EVENTS: &str = "events";

/// The level of the process's log.
static LEVEL: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts the log of this process. It gets its thread in `server::serve`.
///
/// # Panics
///
/// If the log was already started.
pub fn start(verbosity: u8, is_json: bool) {
    let (filter, handle) = reload::Layer::new(level(verbosity));
    let print =
        fmt::layer().with_writer(|| QueuedStderr).with_ansi(false).log_internal_errors(false);
    let print = if is_json { print.json().flatten_event(true).boxed() } else { print.boxed() };
    // Not `init`: in a build with the bridge, it also forwards the `log` crate, through which
    // glommio reports a harmless probe of a disk as an error.
    let subscriber = tracing_subscriber::registry().with(filter).with(print);
    tracing::subscriber::set_global_default(subscriber).expect("the log is started once");
    LEVEL.set(handle).expect("the log is started once");
}

/// Changes the log level. Does nothing if there is no log, as in tests.
pub fn set_verbosity(verbosity: u8) {
    if let Some(handle) = LEVEL.get() {
        handle.reload(level(verbosity)).expect("the log lives as long as the process");
    }
}

fn level(verbosity: u8) -> Targets {
    let level = match verbosity {
        0 => LevelFilter::WARN,
        1 => LevelFilter::INFO,
        2 => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    };
    Targets::new().with_default(level).with_target(EVENTS, LevelFilter::INFO)
}
