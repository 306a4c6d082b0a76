//! The statistics by which a program notices that the cache has lost what it wrote.

use ringcache_worker::routes::Routes;
use ringcache_worker::shared::WorkerShared;

use super::Lines;

/// Each number changes with one kind of loss, and is 0 until the first one.
#[derive(Default)]
pub(super) struct LossMarks {
    /// Records are gone.
    loss: u64,
    /// The records come from a replica or a backup, which may have lacked the last writes.
    takeover: u64,
    flush: u64,
}

impl LossMarks {
    /// `process` distinguishes this process from the node's earlier ones.
    pub(super) fn of(shared: &WorkerShared, routes: Option<&Routes>, process: u64) -> Self {
        let flush = shared.engine.flushed().0;
        if let Some(routes) = routes {
            let topology = routes.topology.as_deref();
            let loss = topology.and_then(|it| it.last_loss()).unwrap_or(0);
            return Self {
                loss,
                takeover: topology.map_or(0, |it| it.fields.last_takeover()),
                flush,
            };
        }
        let (loss, history) = match &shared.replication {
            Some(it) => (it.emptied_at(), it.histories().current.0 as u64),
            None => (shared.emptied_at, process),
        };
        Self { loss, takeover: if loss == 0 { history } else { 0 }, flush }
    }

    pub(super) fn write(&self, lines: &mut Lines) {
        lines.line("ringcache_last_loss", self.loss);
        lines.line("ringcache_last_takeover", self.takeover);
        lines.line("ringcache_last_flush", self.flush);
    }
}
