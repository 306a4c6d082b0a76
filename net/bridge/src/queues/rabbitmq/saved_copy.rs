//! The copy of a message in a checkpoint, and whether its queue still has the original. No I/O.

use serde::{Deserialize, Serialize};

use super::content::MessageContent;
use super::queue::QueueCounts;

/// The position of the source while it writes a message that may fail again.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedCopy {
    pub queue: String,
    /// If the queue becomes shorter than this, the message may have been removed.
    pub ready_messages: u32,
    pub content: MessageContent,
    /// As in the position without a copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caught_up_ms: Option<u64>,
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

    #[test]
    fn only_a_queue_with_messages_and_without_consumers_is_conclusive() {
        let saved = r#"{"queue":"q","ready_messages":2,
            "content":{"routing_key":"q","headers":[],"bytes":1,"body":"ew=="}}"#;
        let copy: SavedCopy = serde_json::from_str(saved).unwrap();
        let found = [(0, 0), (1, 0), (2, 0), (3, 0), (1, 1), (3, 1)]
            .map(|(ready_messages, consumers)| QueueCounts { ready_messages, consumers })
            .map(|counts| copy.is_queued(counts));
        assert_eq!(found, [None, Some(false), Some(true), Some(true), None, None]);
    }
}
