//! Classifies a key as equal, explained or different, from two consecutive reads on both nodes.
//! Between them the replica has applied everything that the primary had at the first read.

use ringcache_engine::{Expiry, KeyHash, Now, RecordDigest, Seconds, Version};

use crate::limits::{VERIFY_CLOCK_SECONDS, VERIFY_TTL_SECONDS};

/// The state of a key on both nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyStates {
    /// The primary's record or tombstone.
    pub primary: Option<RecordDigest>,
    /// The replica's record or tombstone.
    pub replica: Option<RecordDigest>,
}

/// How a replica differs from its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The replica lacks a record, although it has evicted none.
    Missing,
    /// The replica has a record that the primary lacks: a delete was lost or undone.
    Kept,
    /// The replica has an older version, although it has applied everything.
    Older,
    /// The replica has a version that the primary never had.
    Newer,
    /// The version is the same, but not the content.
    Content,
    /// The version is the same, but not the expiry time.
    Expiry,
    /// A record on one of the nodes has a checksum mismatch.
    Damaged,
}

impl Difference {
    /// All kinds, in order.
    pub const ALL: [Difference; 7] = [
        Difference::Missing,
        Difference::Kept,
        Difference::Older,
        Difference::Newer,
        Difference::Content,
        Difference::Expiry,
        Difference::Damaged,
    ];

    /// The name in the output of `ringctl`.
    pub fn name(self) -> &'static str {
        match self {
            Difference::Missing => "missing",
            Difference::Kept => "kept",
            Difference::Older => "older",
            Difference::Newer => "newer",
            Difference::Content => "content",
            Difference::Expiry => "expiry",
            Difference::Damaged => "damaged",
        }
    }
}

/// The result of [`classify`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Both nodes have the same record, or none.
    Equal,
    /// The record has expired on one node, or will within two seconds.
    Expired,
    /// The record is missing on a node that has evicted records.
    Evicted,
    /// The key has changed since the last read, and the replica follows the changes.
    Changing,
    /// The key must be read again.
    Again,
    /// There is a difference.
    Differs(Difference),
}

/// Facts about the nodes that can explain a missing key.
#[derive(Clone, Copy, Debug)]
pub struct NodeFacts {
    /// The clocks of the primary and of the replica.
    pub clocks: [Now; 2],
    /// The later one of both nodes' last flushes.
    pub flushed: Version,
    /// The primary has evicted records since its start, or had no memory for some. The keys of
    /// these records are unknown.
    pub primary_has_lost: bool,
    /// The replica has evicted records since its start, or had no memory for some.
    pub replica_has_lost: bool,
}

impl NodeFacts {
    /// Whether a record may have expired on the other node. `index` is 0 for a record of the
    /// primary and 1 for one of the replica.
    fn may_have_expired(&self, index: usize, record: RecordDigest) -> bool {
        record.expiry.is_past(self.clocks[index].plus(VERIFY_CLOCK_SECONDS))
    }

    /// Whether both have the same record, and only the expiry differs because the clocks do. A
    /// replica keeps the remaining time to live.
    fn has_same_ttl(&self, states: &KeyStates) -> bool {
        let [Some(one), Some(other)] = states.live() else { return false };
        let [here, there] = self.clocks;
        let differ = |one: Seconds, other: Seconds| one.0.abs_diff(other.0) >= VERIFY_CLOCK_SECONDS;
        let left = one.expiry.left(here).zip(other.expiry.left(there));
        (differ(here.seconds, there.seconds) || differ(here.wall, there.wall))
            && RecordDigest { expiry: one.expiry, ..other } == one
            && left.is_some_and(|(one, other)| one.abs_diff(other) <= VERIFY_TTL_SECONDS)
    }
}

impl KeyStates {
    /// The hash of the key.
    pub fn hash(&self) -> Option<KeyHash> {
        self.primary.or(self.replica).map(|record| record.hash)
    }

    /// Stores the record of the primary (`index` 0) or of the replica (1).
    pub fn set(&mut self, index: usize, record: RecordDigest) {
        match index {
            0 => self.primary = Some(record),
            _ => self.replica = Some(record),
        }
    }

    /// Whether clients see the same on both nodes, and no record is corrupted. A tombstone counts
    /// as no record.
    pub fn is_equal(&self) -> bool {
        let [primary, replica] = self.live();
        primary == replica && !self.is_damaged()
    }

    pub(super) fn live(&self) -> [Option<RecordDigest>; 2] {
        [self.primary, self.replica].map(|record| record.filter(|record| !record.is_tombstone))
    }

    fn is_damaged(&self) -> bool {
        [self.primary, self.replica].into_iter().flatten().any(|record| record.is_damaged)
    }
}

/// Classifies a key that differed at the last read.
pub fn classify(before: &KeyStates, now: &KeyStates, facts: &NodeFacts) -> Verdict {
    if now.is_equal() {
        return Verdict::Equal;
    }
    if now.is_damaged() {
        return Verdict::Differs(Difference::Damaged);
    }
    if facts.has_same_ttl(now) {
        return Verdict::Equal;
    }
    let [_, replica] = now.live();
    if let (Some(was), Some(replica)) = (before.primary, replica) {
        if replica.version < was.version {
            return Verdict::Differs(if was.is_tombstone {
                Difference::Kept
            } else {
                Difference::Older
            });
        }
        if replica.version == was.version && replica.crc != was.crc && !was.is_tombstone {
            return Verdict::Differs(Difference::Content);
        }
        if now.primary.is_some_and(|primary| primary.version > was.version) {
            return Verdict::Changing;
        }
    }
    if now == before { classify_unchanged(now, facts) } else { Verdict::Again }
}

/// Whether the replica has neither the primary's version from the last read nor a newer one, and no
/// flush, expiry or eviction explains that. This can happen once if a tombstone was removed between
/// two writes, but not at every read.
pub fn lags(before: &KeyStates, now: &KeyStates, facts: &NodeFacts) -> bool {
    let ([Some(was), _], [Some(_), _]) = (before.live(), now.live()) else { return false };
    let is_due = was.version > facts.flushed && !facts.may_have_expired(0, was);
    let is_there = now.replica.is_some_and(|replica| replica.version >= was.version);
    is_due && !is_there && !facts.replica_has_lost
}

/// Classifies a key that neither node has changed since the last read.
fn classify_unchanged(states: &KeyStates, facts: &NodeFacts) -> Verdict {
    let NodeFacts { primary_has_lost, replica_has_lost, .. } = *facts;
    let live = states.live();
    let may_have_expired =
        |index: usize| live[index].is_some_and(|record| facts.may_have_expired(index, record));
    match live {
        [Some(_), None] | [None, Some(_)] if may_have_expired(0) || may_have_expired(1) => {
            Verdict::Expired
        }
        // The nodes are read at different moments. One of them may have been read before the write
        // the first time, and after the flush the second time.
        [Some(record), None] | [None, Some(record)] if record.version <= facts.flushed => {
            Verdict::Again
        }
        [Some(primary), None] => match states.replica {
            Some(tombstone) if tombstone.version > primary.version => {
                Verdict::Differs(Difference::Newer)
            }
            absent => explain(absent, primary, replica_has_lost)
                .unwrap_or(Verdict::Differs(Difference::Missing)),
        },
        [None, Some(replica)] => {
            // `classify` has already handled a record that is older than the tombstone.
            let difference =
                if states.primary.is_none() { Difference::Kept } else { Difference::Newer };
            explain(states.primary, replica, primary_has_lost)
                .unwrap_or(Verdict::Differs(difference))
        }
        [Some(primary), Some(replica)] if replica.version > primary.version => {
            Verdict::Differs(Difference::Newer)
        }
        _ => Verdict::Differs(Difference::Expiry),
    }
}

/// Explains why one node lacks a record that the other one has. Returns `None` if that is a
/// difference. `absent` is the tombstone on the node without the record. After an expiry or
/// eviction it has the version of the record, after a delete a later one.
fn explain(absent: Option<RecordDigest>, present: RecordDigest, has_lost: bool) -> Option<Verdict> {
    let was_there = absent.is_some_and(|tombstone| tombstone.version == present.version);
    // The delete of another site can arrive after a newer value was evicted.
    let is_late = absent.is_some_and(|it| it.version < present.version && it.version.node() != 0);
    if was_there && present.expiry != Expiry::NEVER {
        // The clock of that node was ahead at some time.
        Some(Verdict::Expired)
    } else if has_lost && (was_there || is_late || absent.is_none()) {
        Some(Verdict::Evicted)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{Expiry, KeyHash, Now, RecordDigest, Seconds, Version};

    use super::{Difference, KeyStates, NodeFacts, Verdict, classify, lags};

    const NOW: Now = Now::from_unix_millis(1_000_000);

    fn record(version: u64) -> Option<RecordDigest> {
        Some(RecordDigest {
            hash: KeyHash(7),
            version: Version(version),
            crc: version as u32,
            expiry: Expiry::NEVER,
            is_tombstone: false,
            is_damaged: false,
        })
    }

    fn tombstone(version: u64) -> Option<RecordDigest> {
        record(version).map(|record| RecordDigest { is_tombstone: true, ..record })
    }

    fn states(primary: Option<RecordDigest>, replica: Option<RecordDigest>) -> KeyStates {
        KeyStates { primary, replica }
    }

    fn verdict_of(before: KeyStates, now: KeyStates, has_lost: [bool; 2]) -> Verdict {
        let [primary_has_lost, replica_has_lost] = has_lost;
        let facts =
            NodeFacts { clocks: [NOW; 2], flushed: Version(2), primary_has_lost, replica_has_lost };
        classify(&before, &now, &facts)
    }

    /// Classifies a key that was the same at both reads.
    fn verdict_if_unchanged(
        primary: Option<RecordDigest>,
        replica: Option<RecordDigest>,
    ) -> Verdict {
        verdict_of(states(primary, replica), states(primary, replica), [false; 2])
    }

    #[test]
    fn lasting_differences_are_classified() {
        let other = record(5).map(|record| RecordDigest { crc: 77, ..record });
        let shorter =
            record(5).map(|record| RecordDigest { expiry: Expiry::at(Seconds(2_000)), ..record });
        let damaged = record(5).map(|record| RecordDigest { is_damaged: true, ..record });
        for (primary, replica, difference) in [
            (record(5), None, Difference::Missing),
            (record(5), tombstone(3), Difference::Missing),
            (None, record(5), Difference::Kept),
            (tombstone(6), record(5), Difference::Kept),
            (record(5), record(4), Difference::Older),
            (record(5), record(6), Difference::Newer),
            (record(5), tombstone(6), Difference::Newer),
            (tombstone(5), record(6), Difference::Newer),
            (record(5), other, Difference::Content),
            (record(5), shorter, Difference::Expiry),
            (damaged, record(5), Difference::Damaged),
            (damaged, damaged, Difference::Damaged),
        ] {
            assert_eq!(
                verdict_if_unchanged(primary, replica),
                Verdict::Differs(difference),
                "{primary:?} {replica:?}"
            );
        }
    }

    #[test]
    fn a_flush_between_the_reads_of_both_nodes_is_no_difference() {
        assert_eq!(verdict_if_unchanged(None, record(2)), Verdict::Again);
        assert_eq!(verdict_if_unchanged(record(2), None), Verdict::Again);
    }

    #[test]
    fn different_clocks_are_no_difference() {
        let ends =
            |at| record(5).map(|record| RecordDigest { expiry: Expiry::at(Seconds(at)), ..record });
        let both = states(ends(2_000), ends(2_000 + 86_400));
        for (clocks, verdict) in [
            ([NOW, NOW.plus(86_400)], Verdict::Equal),
            ([NOW, NOW.plus(86_300)], Verdict::Differs(Difference::Expiry)),
            ([NOW; 2], Verdict::Differs(Difference::Expiry)),
        ] {
            let (primary_has_lost, replica_has_lost) = (false, false);
            let facts =
                NodeFacts { clocks, flushed: Version(2), primary_has_lost, replica_has_lost };
            assert_eq!(classify(&both, &both, &facts), verdict, "{clocks:?}");
        }
    }

    #[test]
    fn tombstones_and_missing_records_are_equal() {
        for (primary, replica) in [(None, None), (tombstone(5), None), (None, tombstone(9))] {
            assert_eq!(verdict_if_unchanged(primary, replica), Verdict::Equal);
        }
    }

    #[test]
    fn only_losses_of_the_node_without_the_record_explain_it() {
        let twice = |primary, replica, lost| {
            verdict_of(states(primary, replica), states(primary, replica), lost)
        };
        assert_eq!(twice(record(5), None, [false, true]), Verdict::Evicted);
        assert_eq!(twice(record(5), None, [true, false]), Verdict::Differs(Difference::Missing));
        assert_eq!(twice(None, record(5), [true, false]), Verdict::Evicted);
        assert_eq!(twice(None, record(5), [false, true]), Verdict::Differs(Difference::Kept));
        assert_eq!(
            twice(tombstone(6), record(5), [true, true]),
            Verdict::Differs(Difference::Kept),
            "not evicted"
        );
        // An evicted record leaves a tombstone with its version.
        assert_eq!(twice(tombstone(5), record(5), [true, false]), Verdict::Evicted);
        assert_eq!(twice(record(5), tombstone(5), [false, true]), Verdict::Evicted);
        assert_eq!(
            twice(record(5), tombstone(5), [true, false]),
            Verdict::Differs(Difference::Missing),
            "not here"
        );
        let ends = record(5).map(|record| RecordDigest {
            expiry: Expiry::at(Seconds(NOW.seconds.0 + 1)),
            ..record
        });
        assert_eq!(twice(ends, None, [false; 2]), Verdict::Expired);
        assert_eq!(twice(None, ends, [false; 2]), Verdict::Expired);
    }

    #[test]
    fn a_changing_key_must_have_reached_its_earlier_version() {
        let lost = [false; 2];
        let late = states(record(5), record(4));
        assert_eq!(verdict_of(late, states(record(5), record(5)), lost), Verdict::Equal);
        assert_eq!(verdict_of(late, states(record(9), record(5)), lost), Verdict::Changing);
        assert_eq!(verdict_of(late, states(record(9), record(7)), lost), Verdict::Changing);
        assert_eq!(
            verdict_of(late, states(record(9), record(4)), lost),
            Verdict::Differs(Difference::Older),
            "it had time"
        );
        assert_eq!(
            verdict_of(late, states(tombstone(9), record(4)), lost),
            Verdict::Differs(Difference::Older)
        );
        assert_eq!(verdict_of(late, states(record(9), None), lost), Verdict::Again);
        assert_eq!(
            verdict_of(states(record(5), None), states(record(5), record(6)), lost),
            Verdict::Again
        );
        assert_eq!(
            verdict_of(states(None, record(5)), states(None, record(6)), lost),
            Verdict::Again
        );
    }

    #[test]
    fn a_write_that_never_arrives_counts_as_lag() {
        let late = |was, replica, replica_has_lost| {
            let facts = NodeFacts {
                clocks: [NOW; 2],
                flushed: Version(2),
                primary_has_lost: true,
                replica_has_lost,
            };
            lags(&states(was, None), &states(record(9), replica), &facts)
        };
        assert!(late(record(5), None, false) && late(record(5), tombstone(4), false));
        assert!(!late(record(5), None, true), "evicted");
        assert!(
            !late(record(5), tombstone(5), false) && !late(record(5), tombstone(7), false),
            "deleted"
        );
        assert!(!late(record(2), None, false), "flushed");
        let ends = record(5).map(|record| RecordDigest {
            expiry: Expiry::at(Seconds(NOW.seconds.0 + 1)),
            ..record
        });
        assert!(
            !late(ends, None, false)
                && !late(tombstone(5), None, false)
                && !late(None, None, false)
        );
    }
}
