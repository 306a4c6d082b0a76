//! Keeps a node in `serve` mode from acting on a role that it may have lost while it did not run
//! (section 5 of docs/internals/cluster.md).

use crate::ids::Time;
use crate::timing;

/// The heartbeats of a node show whether it runs: the voters judge it by them too.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    /// When the node has last sent a heartbeat, or has joined.
    ran_at: Time,
    /// When it has last continued after a pause.
    woke_at: Option<Time>,
    is_out_of_touch: bool,
    /// How often it has woken, or has lost or regained touch with its cluster.
    pub lapses: u64,
}

impl Pauses {
    pub fn join(&mut self, now: Time) {
        self.ran_at = now;
    }

    /// Notes a heartbeat. `is_out_of_touch`: the node is down, or no majority answers it. Returns
    /// whether the number of lapses has changed.
    pub fn note_heartbeat(&mut self, is_out_of_touch: bool, now: Time) -> bool {
        let was_paused = now >= std::mem::replace(&mut self.ran_at, now) + timing::FAILURE_TIMEOUT;
        if was_paused {
            self.woke_at = Some(now);
        }
        let has_changed =
            std::mem::replace(&mut self.is_out_of_touch, is_out_of_touch) != is_out_of_touch;
        self.lapses += u64::from(was_paused || has_changed);
        was_paused || has_changed
    }

    /// Whether the node has woken, and still waits for a renewal of its lease.
    pub fn awaits_renewal(&self, renewed_at: Option<Time>) -> bool {
        self.woke_at.is_some_and(|woke_at| {
            renewed_at < Some(woke_at) && self.ran_at < woke_at + timing::WAKE_WAIT
        })
    }

    /// When the node must stop serving unless it sends another heartbeat.
    pub fn serves_until(&self, renewed_at: Option<Time>) -> Time {
        if self.awaits_renewal(renewed_at) {
            Time::ZERO
        } else {
            self.ran_at + timing::FAILURE_TIMEOUT
        }
    }
}
