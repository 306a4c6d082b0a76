//! Decides where a partition is read next, and whether messages before that were missed. No I/O.
//!
//! The group's offsets are the position, so that bridges can share partitions. The checkpoint has a
//! copy, which shows whether those offsets were lost or moved.

use super::history::EventHistory;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::gap::Repair;

/// How far a partition was read. It is committed as the metadata of the offset `next`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct ReadPosition {
    pub(super) next: i64,
    /// The Unix time in milliseconds up to which all messages were read.
    pub(super) read_until: u64,
    /// The last version of `version_from_offset`.
    pub(super) version: u64,
    /// Messages before this offset are read again, to repair the target.
    pub(super) replay_until: i64,
    /// The number of partitions at the group's first start. Later ones are read from offset 0.
    pub(super) first_partitions: i32,
    /// The Unix time in milliseconds at which the partition got its first offset. Another one shows
    /// that the offsets were lost, although a bridge has committed new ones since.
    pub(super) origin: u64,
    /// The number of the last repair. A partition is read again if another has a higher one, so a
    /// repair covers the partitions of all bridges.
    pub(super) repair: u64,
    /// Whether no message from `next` on was written. That is known only after an orderly release.
    pub(super) is_exact: bool,
    /// See [`super::KafkaSourceConfig::reader_id`]. Zero if it is unknown.
    #[serde(default)]
    pub(super) reader: u64,
    #[serde(default)]
    pub(super) history: EventHistory,
}

impl ReadPosition {
    /// Whether the partition was read for another cache, or with another rule.
    pub(super) fn is_foreign(&self, reader: u64) -> bool {
        self.reader != 0 && reader != 0 && self.reader != reader
    }
}

pub(super) type Positions = BTreeMap<i32, ReadPosition>;

/// The source's part of the checkpoint.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct KafkaPosition {
    pub(super) topic: String,
    pub(super) group: String,
    /// The notes of all partitions, without `read_until`.
    pub(super) committed: Positions,
    /// The cause of a gap to which `on_gap` has not been applied yet.
    pub(super) gap: Option<String>,
    /// Set until the group's offsets have returned to the oldest messages.
    pub(super) repair: Option<Repair>,
    /// The partition and the timestamp of Debezium's last truncate, as release 0.4.0 has saved it.
    pub(super) truncated: Option<(i32, u64)>,
}

/// The property `auto.offset.reset`: where a new group starts.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum FirstOffset {
    Oldest,
    Newest,
    Refused,
}

/// What the brokers say about a partition.
#[derive(Clone, Copy, Default)]
pub(super) struct OffsetFacts {
    pub(super) oldest: i64,
    pub(super) end: i64,
    pub(super) committed: Option<i64>,
    /// `None` if another program or an earlier release has committed the offset.
    pub(super) note: Option<ReadPosition>,
}

impl OffsetFacts {
    /// Whether the group no longer has the offsets of which `saved` is a copy.
    pub(super) fn has_lost(&self, saved: &ReadPosition) -> bool {
        self.committed.is_none() || self.note.is_some_and(|note| note.origin != saved.origin)
    }

    /// Returns where the partition `id` is read, and the cause if that skips messages. `saved` is
    /// the checkpoint's copy, and `first` the position of a group that has never read it.
    pub(super) fn resume(
        &self,
        id: i32,
        saved: Option<&ReadPosition>,
        first: ReadPosition,
    ) -> (ReadPosition, Option<String>) {
        let Self { oldest, end, committed, .. } = *self;
        let note = self.note.filter(|note| Some(note.next) == committed);
        let known = note.or(saved.map(|saved| ReadPosition {
            version: saved.version,
            origin: if committed.is_some() { saved.origin } else { first.origin },
            ..first
        }));
        let at = |next| ReadPosition { next, ..known.unwrap_or(first) };
        let gap = |next, cause: String| (at(next), Some(format!("partition {id}: {cause}")));
        let next = match (committed, saved) {
            (Some(next), _) => next,
            (None, Some(_)) => oldest,
            (None, None) if id >= first.first_partitions => 0,
            (None, None) => first.next.max(oldest),
        };
        if next < oldest {
            gap(oldest, format!("Kafka has removed the unread offsets {next} to {}", oldest - 1))
        } else if next > end {
            gap(oldest, format!("it ends at {end}, before the group's offset {next}"))
        } else if saved.is_some_and(|saved| note.is_none() && saved.next < next) {
            gap(next, format!("another program has advanced the group's offset to {next}"))
        } else {
            (at(next), None)
        }
    }
}

pub(super) const OFFSETS_ARE_GONE: &str =
    "the group's offsets are gone: they have expired, or the topic or the group was deleted";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_of_b9031d4c_is_read_whole() {
        let fixture = include_str!("../../../../../tests/released/b9031d4c/kafka-offset.json");
        let expected = ReadPosition {
            next: 1,
            read_until: 2,
            version: 3,
            replay_until: 4,
            first_partitions: 5,
            origin: 6,
            repair: 7,
            is_exact: true,
            ..ReadPosition::default()
        };
        assert_eq!(serde_json::from_str::<ReadPosition>(fixture).unwrap(), expected);
    }

    #[test]
    fn the_metadata_of_34908300_is_read_whole() {
        let fixture = include_str!("../../../../../tests/released/34908300/kafka-offset.json");
        let position: ReadPosition = serde_json::from_str(fixture).unwrap();
        assert_eq!((position.reader, position.history.truncated), (8, 9));
        assert_eq!(serde_json::json!(position), fixture.parse::<serde_json::Value>().unwrap());
    }

    #[test]
    fn offsets_that_are_gone_or_have_another_origin_are_lost() {
        let saved = ReadPosition { origin: 5, ..ReadPosition::default() };
        let with = |committed, origin: Option<u64>| {
            let note = origin.map(|origin| ReadPosition { origin, ..saved });
            OffsetFacts { committed, note, ..OffsetFacts::default() }.has_lost(&saved)
        };
        assert!(with(None, None) && with(Some(0), Some(6)));
        assert!(!with(Some(0), Some(5)) && !with(Some(0), None));
    }

    #[test]
    fn every_way_to_miss_messages_is_a_gap() {
        let at = |next| ReadPosition { next, first_partitions: 2, ..ReadPosition::default() };
        for (id, committed, is_own, saved, expected) in [
            (0, None, false, None, (15, None)),
            (2, None, false, None, (10, Some("removed the unread offsets 0 to 9"))),
            (0, None, false, Some(12), (10, None)),
            (0, Some(9), true, None, (10, Some("removed the unread offsets 9 to 9"))),
            (0, Some(21), true, None, (10, Some("it ends at 20"))),
            (0, Some(18), false, Some(12), (18, Some("offset to 18"))),
            (0, Some(18), true, Some(12), (18, None)),
            (0, Some(11), false, Some(12), (11, None)),
            (0, Some(20), false, None, (20, None)),
        ] {
            let note = committed.filter(|_| is_own).map(at);
            let facts = OffsetFacts { oldest: 10, end: 20, committed, note };
            let (position, cause) = facts.resume(id, saved.map(at).as_ref(), at(15));
            assert_eq!((position.next, cause.is_some()), (expected.0, expected.1.is_some()));
            assert!(cause.zip(expected.1).is_none_or(|(cause, text)| cause.contains(text)));
        }
    }
}
