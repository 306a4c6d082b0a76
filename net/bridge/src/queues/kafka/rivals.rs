//! Finds a bridge that reads the same group for another cache, or with another rule. Kafka divides
//! the messages among the members of a group, so each of them would miss changes.

use crate::error::{Error, Result};
use std::time::{Duration, Instant};

use super::member::{GroupMember, notes_of};
use super::positions::Positions;

/// A running bridge changes its notes about every second. After its cache was replaced, it needs
/// some of this time to notice that.
const RIVAL_TIME: Duration = Duration::from_secs(4);
pub(super) const RIVAL: &str = "a bridge for another cache or with another `key` reads this \
    `group`, so each would get only a part of the messages: give each its own `group`";

#[derive(Default)]
pub(super) struct RivalWatch {
    /// When notes of others were first seen, and the sum of their positions.
    seen: Option<(Instant, u64)>,
}

impl RivalWatch {
    /// Returns whether notes of other readers than `own` still change after [`RIVAL_TIME`].
    pub fn look(&mut self, notes: &Positions, own: u64, now: Instant) -> bool {
        let foreign = notes.values().filter(|note| note.is_foreign(own));
        let before = self.seen;
        self.seen = foreign
            .map(|note| note.read_until + note.next.unsigned_abs())
            .reduce(u64::wrapping_add)
            .map(|sum| (before.map_or(now, |it| it.0), sum));
        before
            .zip(self.seen)
            .is_some_and(|((since, old), (_, new))| new != old && now >= since + RIVAL_TIME)
    }

    /// Refuses a group that a rival reads, before joining it would disturb that one. `saved` are
    /// the notes in this bridge's checkpoint.
    pub async fn wait_out(
        &mut self,
        member: &GroupMember,
        own: u64,
        saved: &Positions,
        timeout: Duration,
    ) -> Result<()> {
        for _ in 0..2 {
            let mut notes = notes_of(&member.offsets(timeout).await?);
            notes.retain(|_, note| !saved.values().any(|saved| saved.reader == note.reader));
            let had_suspect = self.has_suspect();
            if self.look(&notes, own, Instant::now()) {
                return Err(Error::fatal(RIVAL));
            }
            if had_suspect || !self.has_suspect() {
                break;
            }
            tokio::time::sleep(RIVAL_TIME).await;
        }
        self.seen = None;
        Ok(())
    }

    pub fn has_suspect(&self) -> bool {
        self.seen.is_some()
    }
}
