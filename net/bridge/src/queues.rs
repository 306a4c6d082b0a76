//! Message brokers as sources and targets. `message` has the formats, which both brokers share, and
//! `debezium` reads the change events of Debezium.

mod debezium;
pub(crate) mod kafka;
mod message;
pub(crate) mod rabbitmq;

use std::path::{Path, PathBuf};

/// The host name and the absolute path of the `state` directory. Together they identify a bridge
/// across its restarts.
fn bridge_identity(state: &Path) -> (String, Option<PathBuf>) {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    (host, std::path::absolute(state).ok())
}
