//! Notices that the writes alone are faster than a link.

use std::time::Duration;

use crate::counters::LinkRates;

/// A link is measured when it has been behind the writes for this long.
const WINDOW: Duration = Duration::from_secs(1);

/// The time, and the written and the acknowledged bytes, when a link last had sent all writes.
#[derive(Default)]
pub(super) struct LinkPace {
    since: Option<(Duration, u64, u64)>,
    pub(super) acknowledged: u64,
}

impl LinkPace {
    pub(super) fn restart(&mut self, at: Duration, written: u64) {
        self.since = Some((at, written, self.acknowledged));
    }

    /// The rates of a link that is behind, at the end of a window or of the link.
    pub(super) fn measure(
        &mut self,
        at: Duration,
        written: u64,
        has_ended: bool,
    ) -> Option<LinkRates> {
        let since = *self.since.get_or_insert((at, written, self.acknowledged));
        let time = Some(at.saturating_sub(since.0)).filter(|time| has_ended || *time >= WINDOW)?;
        self.restart(at, written);
        let rate = |bytes: u64| bytes * 1000 / (time.as_millis() as u64).max(1);
        Some(LinkRates { writes: rate(written - since.1), link: rate(self.acknowledged - since.2) })
    }
}
