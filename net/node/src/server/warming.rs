//! Ends `--warm-from` at a restart. Only a running process remembers which keys clients have
//! written or deleted, so its successor would fetch their old values. A running cluster decides
//! that for each slot, but one that forms again has no record of earlier writes.

use std::path::PathBuf;

use super::restart::trace::AddressState;
use crate::config::Config;
use crate::files;
use crate::node::Node;

/// The note contains the list of servers, which is always shorter than this.
const NOTE_BYTES_MAX: u64 = 64 << 10;
const NO_PLACE: &str = "a restart must know that it was used, and /var/tmp is not a durable place \
                        here. Set STATE_DIRECTORY to a folder that outlasts this process \
                        (StateDirectory=, a volume), or accept the risk with --warm-anyway";

/// A file that records that this process has used `--warm-from`. Dropping the value removes the
/// file, so a start that fails leaves none.
#[derive(Default)]
pub(super) struct WarmingNote {
    path: Option<PathBuf>,
    is_kept: bool,
}

impl WarmingNote {
    /// Writes the note. If an earlier process has left one, removes the upstream from `config`.
    pub fn write(config: &mut Config, trace: &AddressState) -> Self {
        let servers = match &config.cluster {
            Some(cluster) => cluster.settings.fields.warm_from().join(","),
            None => config.upstream.servers.join(","),
        };
        if !servers.is_empty() && !config.accepts_lost_note && trace.may_lose_notes() {
            end(config, NO_PLACE);
            return Self::default();
        }
        // A supervisor's folder belongs to one node, whose address can change.
        let state = config.process.service.state_directory.as_ref();
        let own = state.map(|it| it.join(format!("warmed-{}", config.sockets.port.unwrap_or(0))));
        let is_own = own.is_some();
        let Some(path) = own.or_else(|| trace.note_path("warmed", !servers.is_empty())) else {
            return Self::default();
        };
        if servers.is_empty() {
            _ = files::remove(&path);
            return Self::default();
        }
        // In `/var/tmp`, a note with other servers belongs to an unrelated use of the address.
        let is_same =
            || files::read(&path, NOTE_BYTES_MAX).is_ok_and(|it| it == servers.as_bytes());
        if is_own && path.exists() || is_same() {
            let path = path.display();
            end(config, &format!("an earlier process has used it. To warm anyway, remove {path}"));
            return Self::default();
        }
        if let Err(error) = files::replace(&path, &servers) {
            end(config, &format!("cannot write {}: {error}", path.display()));
        }
        Self { path: Some(path), is_kept: false }
    }

    /// Call this before clients can write.
    pub fn keep(&mut self) {
        self.is_kept = true;
    }

    /// Removes the note of a single node that has stopped, if its clients have changed nothing.
    pub fn remove_if_unused(mut self, node: &Node) {
        // A node that has ignored the flag does not track writes.
        let has_writes = node.shared.upstream.as_ref().is_none_or(|it| it.report(0).has_writes);
        self.is_kept = has_writes || node.cluster.is_some();
    }
}

impl Drop for WarmingNote {
    fn drop(&mut self) {
        _ = self.path.as_deref().filter(|_| !self.is_kept).map(files::remove);
    }
}

/// Removes the upstream from `config`, because the records are those of an earlier process.
pub(super) fn end_for_saved_records(config: &mut Config) {
    if config.cluster.is_none() && !config.upstream.servers.is_empty() {
        end(config, "the records are those of an earlier process");
    }
}

fn end(config: &mut Config, reason: &str) {
    config.omit(format!("--warm-from is ignored, because old values could return: {reason}"));
    config.upstream.servers = Default::default();
    config.ignores_upstream = true;
    config.cluster.iter_mut().for_each(|cluster| cluster.has_warmed = true);
}
