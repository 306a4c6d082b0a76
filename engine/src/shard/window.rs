//! Tells how many plain bytes were written since the log had reached a sequence.

use std::collections::VecDeque;

/// The end of the log at regular amounts of written bytes, oldest first.
#[derive(Default)]
pub(super) struct WriteWindow(VecDeque<(u64, u64)>);

impl WriteWindow {
    /// The precision in a shard with this `share` of the memory. The packer wakes up once per
    /// stride.
    pub(super) fn stride(share: u64) -> u64 {
        (share / 128).min(512 * 1024)
    }

    pub(super) fn is_outdated(&self, written: u64, share: u64) -> bool {
        self.0.back().is_none_or(|(_, then)| written >= then + Self::stride(share))
    }

    /// Keeps the marks of the last `reach` bytes.
    pub(super) fn observe(&mut self, log_end: u64, written: u64, share: u64, reach: u64) {
        if self.is_outdated(written, share) {
            self.0.push_back((log_end, written));
            while self.0.get(1).is_some_and(|(_, then)| written - then > reach) {
                self.0.pop_front();
            }
        }
    }

    /// Everything before this sequence was followed by at least `bytes`, or is from before the
    /// first observation.
    pub(super) fn end_before(&self, bytes: u64) -> u64 {
        let Some((_, written)) = self.0.back() else { return 0 };
        self.0[self.0.partition_point(|(_, then)| written - then >= bytes).saturating_sub(1)].0
    }
}
