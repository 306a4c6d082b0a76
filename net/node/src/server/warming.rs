//! Ends `--warm-from` at a restart. Only a running process remembers which keys clients have
//! written or deleted, so its successor would fetch their old values. A cluster decides that for
//! each slot.

use crate::config::Config;
use crate::files;

/// Removes the upstream from `config` if an earlier process has served this node's clients. That
/// shows in saved records, or in a note in the directory that a supervisor provides. A start by
/// hand has no such directory, and may repeat the flag on purpose.
pub(super) fn end_at_restart(config: &mut Config, has_saved_records: bool) {
    let name = format!("warmed-{}", config.sockets.port.unwrap_or(0));
    let note = config.process.service.state_directory.as_ref().map(|it| it.join(name));
    if config.upstream.servers.is_empty() || config.cluster.is_some() {
        _ = note.map(|note| files::remove(&note));
        return;
    }
    let obstacle = match note {
        Some(note) if note.exists() => {
            Some(format!("an earlier process has used it, as {} shows", note.display()))
        }
        Some(note) => {
            let written = files::replace(&note, "");
            written.err().map(|error| format!("cannot write {}: {error}", note.display()))
        }
        None => None,
    };
    let saved = has_saved_records.then(|| "the records are those of an earlier process".to_owned());
    if let Some(reason) = saved.or(obstacle) {
        tracing::warn!("--warm-from is ignored, because old values could return: {reason}");
        config.upstream.servers = Default::default();
    }
}
