//! Ends `--warm-from` at a restart. Only a running process remembers which keys clients have
//! written or deleted, so its successor would fetch their old values. A running cluster decides
//! that for each slot, but one that forms again has no record of earlier writes.

use std::path::{Path, PathBuf};

use super::restart::trace::AddressState;
use crate::config::Config;
use crate::decisions::StartDecisions;
use crate::files;
use crate::node::Node;

/// The note contains the list of servers, which is always shorter than this.
const NOTE_BYTES_MAX: u64 = 64 << 10;
const KIND: &str = "warmed";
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
    /// Writes the note. If an earlier process has left one, decides to ignore the upstream.
    pub fn write(config: &Config, decisions: &mut StartDecisions, trace: &AddressState) -> Self {
        let servers = match &config.cluster {
            Some(cluster) => cluster.settings.fields.warm_from().join(","),
            None => config.upstream.servers.join(","),
        };
        // A supervisor's folder belongs to one node, whose address can change.
        let state = config.process.service.state_directory.as_ref();
        let own = state.map(|it| it.join(format!("warmed-{}", config.sockets.port.unwrap_or(0))));
        let is_own = own.is_some();
        let substitute = trace.in_shared_memory().note_path(KIND, false);
        if servers.is_empty() {
            for note in own.or_else(|| trace.note_path(KIND, false)).iter().chain(&substitute) {
                _ = files::remove(note);
            }
            return Self::default();
        }
        if !config.accepts_lost_note && trace.may_lose_notes() {
            return Self::without_place(decisions, trace, &servers, NO_PLACE);
        }
        let Some(path) = own.or_else(|| trace.note_path(KIND, true)) else {
            return Self::default();
        };
        let is_noted = is_own && path.exists() || names(&path, &servers);
        if !is_noted && let Err(error) = files::replace(&path, &servers) {
            let reason = format!("cannot write {}: {error}", path.display());
            return Self::without_place(decisions, trace, &servers, &reason);
        }
        let substitute = substitute.filter(|it| names(it, &servers));
        _ = substitute.as_deref().map(files::remove);
        if is_noted || substitute.is_some() && !config.accepts_lost_note {
            let path = path.display();
            let reason = format!("an earlier process has used it. To warm anyway, remove {path}");
            decisions.ignore_upstream(&reason);
            return Self::default();
        }
        Self { path: Some(path), is_kept: false }
    }

    /// Decides to ignore the upstream. Clients can still write, so a substitute in shared
    /// memory keeps the next start from warming after the place was repaired.
    fn without_place(
        decisions: &mut StartDecisions,
        trace: &AddressState,
        servers: &str,
        why: &str,
    ) -> Self {
        let advice = "Once clients have written here, it is too late to warm: remove --warm-from";
        decisions.ignore_upstream(&format!("{why}. {advice}"));
        let path = trace.in_shared_memory().note_path(KIND, true);
        let path = path.filter(|it| !names(it, servers) && files::replace(it, servers).is_ok());
        Self { path, is_kept: false }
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

/// Decides to ignore the upstream, because the records are those of an earlier process.
pub(super) fn end_for_saved_records(config: &Config, decisions: &mut StartDecisions) {
    if config.cluster.is_none() && !decisions.upstream_servers(config).is_empty() {
        decisions.ignore_upstream("the records are those of an earlier process");
    }
}

/// In a shared folder, a note with other servers belongs to an unrelated use of the address.
fn names(note: &Path, servers: &str) -> bool {
    files::read(note, NOTE_BYTES_MAX).is_ok_and(|it| it == servers.as_bytes())
}
