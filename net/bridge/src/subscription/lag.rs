//! Tells how far the links of a source are behind, and since when a group has had none. No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::link::LinkEvent;

#[derive(Default)]
pub(super) struct LinkLag {
    /// By group: the first failure since its last accepted link.
    failing_since: BTreeMap<u64, Instant>,
    /// By group and shard: the first frame since the last one at the end of the log.
    behind_since: BTreeMap<(u64, u16), Instant>,
}

impl LinkLag {
    pub fn note(&mut self, group: u64, event: &LinkEvent, now: Instant) {
        match event {
            LinkEvent::Welcomed { shards, .. } => {
                self.failing_since.remove(&group);
                self.behind_since.retain(|(other, shard), _| *other != group || shard < shards);
            }
            LinkEvent::Records(frame) if frame.is_end_of_log => {
                self.behind_since.remove(&(group, frame.shard));
            }
            LinkEvent::Records(frame) => {
                self.behind_since.entry((group, frame.shard)).or_insert(now);
            }
            LinkEvent::Failed(_) => {
                self.failing_since.entry(group).or_insert(now);
            }
        }
    }

    pub fn retain(&mut self, exists: impl Fn(&u64) -> bool) {
        self.failing_since.retain(|group, _| exists(group));
        self.behind_since.retain(|(group, _), _| exists(group));
    }

    pub fn failing_since(&self) -> Option<Instant> {
        self.failing_since.values().min().copied()
    }

    pub fn lag(&self, now: Instant) -> Duration {
        self.behind_since.values().min().map_or(Duration::ZERO, |since| now - *since)
    }
}
