//! What the earlier messages of a partition say about the next one. It is committed with the
//! offset, so it survives restarts and rebalances. No I/O.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::change::{Action, Change, Condition};
use crate::queues::message::{DecodedMessage, MessageKind, RecordRule};

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct EventHistory {
    /// The timestamp of the last truncate for which this partition's keys were deleted. It is in
    /// one partition only, so older rows can follow it in the others.
    pub truncated: u64,
    /// Whether it was in this partition, so that all later rows are newer.
    pub had_truncate: bool,
    /// The timestamp of the last message.
    last_millis: u64,
    stage: TopicStage,
    /// The hash of the message key of the last delete, whose tombstone follows.
    deleted: u64,
    /// Whether a message has shown that plain message keys are not the field of the cache key.
    has_other_keys: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
enum TopicStage {
    #[default]
    Unread,
    Snapshot,
    Changes,
}

/// A sign that keys have changed for which no message will come.
#[derive(Debug, PartialEq)]
pub(super) enum MissingEvent {
    SecondSnapshot,
    DeleteOfTombstone,
}

impl EventHistory {
    /// Notes a message, and gives a tombstone its change if earlier messages determine that.
    pub fn note(
        &mut self,
        decoded: &mut DecodedMessage,
        rule: &RecordRule,
        (message_key, millis): (&[u8], u64),
    ) -> Option<MissingEvent> {
        let (before, plain) = (*self, rule.plain_key(message_key));
        (self.last_millis, self.stage) = (millis, TopicStage::Changes);
        self.has_other_keys |= plain
            .as_ref()
            .zip(decoded.changes[1].as_ref())
            .is_some_and(|(plain, it)| *plain != it.key);
        match decoded.kind {
            MessageKind::Delete => self.deleted = xxh3_64(message_key),
            MessageKind::Tombstone
                if decoded.changes[1].is_none() && self.deleted != xxh3_64(message_key) =>
            {
                let Some(key) = plain.filter(|_| !self.has_other_keys) else {
                    return Some(MissingEvent::DeleteOfTombstone);
                };
                decoded.changes[1] = Some(Change::new(key, Action::Delete, Condition::Always));
            }
            MessageKind::Snapshot { is_first, is_last } => {
                self.stage = if is_last { TopicStage::Changes } else { TopicStage::Snapshot };
                let is_second = before.stage == TopicStage::Changes
                    || is_first && before.stage == TopicStage::Snapshot;
                // Another partition may have shown it already.
                return (is_second && !before.is_truncated(before.last_millis))
                    .then_some(MissingEvent::SecondSnapshot);
            }
            MessageKind::Tombstone | MessageKind::Truncate | MessageKind::Other => {}
        }
        None
    }

    /// Whether a row with this timestamp may precede the last truncate.
    pub fn is_truncated(&self, millis: u64) -> bool {
        self.truncated > 0 && !self.had_truncate && millis <= self.truncated
    }

    /// The history of a partition that is read again from its start.
    pub fn rewound(self) -> Self {
        Self { truncated: self.truncated, ..Self::default() }
    }
}
