//! Replies that wait until replicas have applied the write: semi-synchronous replication.
//!
//! A shard's owner keeps the reply to each write until enough replicas have acknowledged its
//! version. Replies are released in order, because sessions and the mesh depend on that. After a
//! timeout the reply is released as *in doubt*: this node has the write, but it may be lost if the
//! node fails.

use std::collections::VecDeque;
use std::time::Duration;

use ringcache_engine::Version;

use crate::wire::liveness::Moment;

struct PendingReply<R> {
    version: Version,
    since: Duration,
    reply: R,
}

/// The replies of one shard that wait for replicas, in the order of their versions.
pub struct PendingAcks<R> {
    queue: VecDeque<PendingReply<R>>,
    pub(super) timeout: Duration,
}

impl<R> PendingAcks<R> {
    /// Creates an empty queue whose replies wait for at most `timeout`.
    pub fn new(timeout: Duration) -> Self {
        Self { queue: VecDeque::new(), timeout }
    }

    /// Adds a reply that waits until replicas have applied `version`. Versions must not decrease.
    pub fn hold(&mut self, version: Version, reply: R, at: Duration) {
        debug_assert!(
            self.queue.back().is_none_or(|last| last.version <= version),
            "versions are ascending"
        );
        self.queue.push_back(PendingReply { version, since: at, reply });
    }

    /// Whether no reply is waiting.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The version of the newest waiting reply.
    pub fn last(&self) -> Option<Version> {
        self.queue.back().map(|last| last.version)
    }

    /// Removes the oldest reply if replicas have applied everything up to `position`, or if it has
    /// timed out. The flag is true if it has timed out, so the write is in doubt.
    pub fn release(&mut self, position: Version, moment: Moment) -> Option<(R, bool)> {
        let front = self.queue.front()?;
        let is_applied = front.version <= position;
        if !is_applied && moment.at.saturating_sub(front.since) < self.timeout {
            return None;
        }
        let released = self.queue.pop_front().expect("the queue is not empty");
        Some((released.reply, !is_applied))
    }

    /// Removes the oldest reply, whose write is in doubt.
    pub fn give_up(&mut self) -> Option<R> {
        self.queue.pop_front().map(|pending| pending.reply)
    }

    /// The time until the oldest reply times out.
    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        let front = self.queue.front()?;
        Some((front.since + self.timeout).saturating_sub(at))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringcache_engine::{Now, Version};

    use super::PendingAcks;
    use crate::wire::liveness::Moment;

    fn moment(millis: u64) -> Moment {
        Moment {
            now: Now::from_unix_millis(1_800_000_000_000 + millis),
            at: Duration::from_millis(millis),
        }
    }

    #[test]
    fn replies_are_released_in_order_when_applied_or_in_doubt() {
        let mut pending = PendingAcks::new(Duration::from_millis(100));
        (1..=3)
            .for_each(|number| pending.hold(Version(number * 10), number, moment(number * 10).at));
        assert!(pending.release(Version(9), moment(40)).is_none());
        assert_eq!(pending.release(Version(10), moment(40)), Some((1, false)));
        assert!(pending.release(Version(19), moment(119)).is_none());
        assert_eq!(pending.next_timeout(moment(119).at), Some(Duration::from_millis(1)));
        assert_eq!(pending.release(Version(19), moment(120)), Some((2, true)));
        assert!(
            pending.release(Version(19), moment(120)).is_none(),
            "the third has its own timeout"
        );
        assert_eq!(
            pending.release(Version(30), moment(300)),
            Some((3, false)),
            "late, but applied"
        );
        pending.hold(Version(40), 4, moment(300).at);
        assert_eq!((pending.give_up(), pending.give_up()), (Some(4), None));
        assert!(pending.is_empty());
    }
}
