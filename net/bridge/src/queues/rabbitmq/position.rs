//! What a source keeps in its checkpoint. No I/O.

use std::ops::Not;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::content::MessageContent;
use super::limits::ReadProgress;
use super::queue::QueueCounts;

/// The position of a source. Its existence shows the next run that the queue has existed.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct QueuePosition {
    queue: String,
    /// These two hold a [`ReadProgress`], if the queue has limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    caught_up_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog_bytes: Option<u64>,
    /// The name of the [`Sentinel`](super::sentinel::Sentinel) that was bound to the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<String>,
    /// Whether the deletion of an earlier queue has not been repaired yet.
    #[serde(skip_serializing_if = "Not::not")]
    pub was_deleted: bool,
    #[serde(flatten)]
    pub copy: Option<SavedCopy>,
}

impl QueuePosition {
    pub fn new(queue: &str, progress: Option<ReadProgress>) -> Self {
        Self {
            queue: queue.to_owned(),
            caught_up_ms: progress.map(|progress| progress.caught_up_at.as_millis() as u64),
            backlog_bytes: progress.map(|progress| progress.backlog_bytes),
            ..Self::default()
        }
    }

    /// Returns `None` if `saved` is not a position in `queue`.
    pub fn parse(saved: &Value, queue: &str) -> Option<Self> {
        if *saved == queue {
            return Some(Self::new(queue, None));
        }
        Self::deserialize(saved).ok().filter(|position| position.queue == queue)
    }

    pub fn to_value(&self) -> Value {
        serde_json::to_value(self).expect("a position has only strings as keys")
    }

    /// A checkpoint without a time is treated as if the source had never caught up.
    pub fn progress(&self) -> ReadProgress {
        ReadProgress {
            caught_up_at: Duration::from_millis(self.caught_up_ms.unwrap_or(0)),
            backlog_bytes: self.backlog_bytes.unwrap_or(0),
        }
    }
}

/// A message that the source is writing, and that may fail again.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedCopy {
    /// If the queue becomes shorter than this, the message may have been removed.
    pub ready_messages: u32,
    pub content: MessageContent,
}

impl SavedCopy {
    /// Whether the original seems to wait in the queue. `None` if the counts are inconclusive: a
    /// consumer, such as that of the last run, may hold it, and RabbitMQ reports a quorum queue as
    /// empty if its leader does not answer within 250 ms.
    pub fn is_queued(&self, counts: QueueCounts) -> Option<bool> {
        let is_conclusive = counts.consumers == 0 && counts.ready_messages > 0;
        is_conclusive.then_some(counts.ready_messages >= self.ready_messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As release 0.6.0 writes and reads it.
    const WITH_COPY: &str = r#"{"queue":"q","ready_messages":2,
        "content":{"routing_key":"q","headers":[],"bytes":1,"body":"ew=="}}"#;

    fn position_in(fixture: &str) -> QueuePosition {
        let checkpoint: Value = fixture.parse().unwrap();
        assert!(QueuePosition::parse(&checkpoint["source"], "another").is_none());
        QueuePosition::parse(&checkpoint["source"], "orders").unwrap()
    }

    #[test]
    fn only_a_queue_with_messages_and_without_consumers_is_conclusive() {
        let copy = QueuePosition::parse(&WITH_COPY.parse().unwrap(), "q").unwrap().copy.unwrap();
        let found = [(0, 0), (1, 0), (2, 0), (3, 0), (1, 1), (3, 1)]
            .map(|(ready_messages, consumers)| QueueCounts { ready_messages, consumers })
            .map(|counts| copy.is_queued(counts));
        assert_eq!(found, [None, Some(false), Some(true), Some(true), None, None]);
    }

    #[test]
    fn a_saved_copy_is_written_as_it_was_read() {
        let saved: Value = WITH_COPY.parse().unwrap();
        assert_eq!(QueuePosition::parse(&saved, "q").unwrap().to_value(), saved);
    }

    /// Otherwise the deletion of the queue during an upgrade would be no gap.
    #[test]
    fn the_checkpoint_of_cdd4f531_shows_that_its_queue_has_existed() {
        let fixture =
            include_str!("../../../../../tests/released/cdd4f531/rabbitmq-checkpoint.json");
        assert_eq!(position_in(fixture).progress().caught_up_at, Duration::ZERO);
    }

    /// Otherwise each upgrade would be a gap in a queue with a TTL.
    #[test]
    fn the_checkpoint_of_5156f8ec_shows_when_its_queue_was_empty() {
        let fixture =
            include_str!("../../../../../tests/released/5156f8ec/rabbitmq-checkpoint.json");
        let caught_up_at = position_in(fixture).progress().caught_up_at;
        assert_eq!(caught_up_at, Duration::from_millis(1_799_392_105_744));
    }

    /// Otherwise a queue that is replaced during an upgrade would be no gap.
    #[test]
    fn the_checkpoint_of_b9b4a554_names_its_sentinel() {
        let fixture =
            include_str!("../../../../../tests/released/b9b4a554/rabbitmq-checkpoint.json");
        let position = position_in(fixture);
        assert_eq!(position.sentinel.as_deref(), Some("ringcache-bridge.fecdd11566d86b3e"));
        assert_eq!(position.backlog_bytes, Some(0));
    }
}
