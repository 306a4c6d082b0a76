//! The rules by which a replica or peer is compared with the node that it follows.

use std::collections::HashMap;

use ringcache_engine::{Cut, KeyHash, SlotDigests};

use super::lists::{ListRanges, by_key, differing, unequal};
use super::steps::{Comparison, Exchange, NodeAnswer, NodeQuery};
use super::verdict::{Difference, KeyStates, NodeFacts, Verdict, classify, lags};
use super::{List, NodePosition, Report, VerifyError};
use crate::limits::{VERIFY_PAUSE_MAX, VERIFY_PAUSE_MIN, VERIFY_READS_MAX, VERIFY_TIMEOUT};

/// Begins to compare a primary with its replica, which must hash keys alike.
pub fn comparison() -> Comparison {
    Comparison::new(async |nodes| Rules { nodes, report: Report::default() }.run().await)
}

/// A key that differed when it was last read.
struct Suspect {
    states: KeyStates,
    /// At every read, the replica lacked the version that the primary had at the previous read.
    lags: bool,
}

struct Rules<'a> {
    nodes: &'a Exchange,
    report: Report,
}

impl Rules<'_> {
    async fn run(mut self) -> Result<Report, VerifyError> {
        let [primary, _] = self.wait_for_catch_up().await?;
        let query = NodeQuery::Digests(Cut::at(primary.seed, primary.positions));
        let digests = self.nodes.ask([query.clone(), query], NodeAnswer::into_digests).await?;
        self.report.records = [digests[0].records(), digests[1].records()];
        self.list(&digests).await?;
        self.compare_flushes().await?;
        Ok(self.report)
    }

    /// Lists the slots that differ, and classifies every key that differs in the lists. Each node
    /// passes over its index only once, however many lists are necessary.
    async fn list(&mut self, digests: &[SlotDigests; 2]) -> Result<(), VerifyError> {
        let (slots, records) = differing(digests);
        self.report.slots_listed = u64::from(slots.len());
        let mut ranges = ListRanges::new(slots, records);
        while let Some(lists) = ranges.next(self.nodes).await? {
            self.classify_lists(lists).await?;
        }
        Ok(())
    }

    /// Waits until the replica has applied everything that the primary has now. Peers wait for each
    /// other.
    async fn wait_for_catch_up(&self) -> Result<[NodePosition; 2], VerifyError> {
        let before = self.nodes.positions().await?;
        let deadline = self.nodes.now() + VERIFY_TIMEOUT;
        let mut pause = VERIFY_PAUSE_MIN;
        loop {
            let now = self.nodes.positions().await?;
            let is_peer = before[0].applied_of(&before[1]).is_some();
            let lack = now[1].lacks(&before[0]);
            let of_peers = || {
                let lack = now[0].lacks(&before[1]).or_else(|| now[1].lacks_of_others(&before[0]));
                lack.or_else(|| now[0].lacks_of_others(&before[1]))
            };
            let lack = lack.or_else(|| if is_peer { of_peers() } else { None });
            let Some((shard, wanted, reached)) = lack else {
                let [primary_now, replica] = now;
                let [mut primary, _] = before;
                (primary.seconds, primary.wall) = (primary_now.seconds, primary_now.wall);
                return Ok([primary, replica]);
            };
            if self.nodes.now() > deadline {
                let lack = format!(
                    "shard {shard} of the other node or of a common peer is at {}, but only {} \
                     was applied",
                    wanted.0, reached.0
                );
                return Err(VerifyError::Behind(lack));
            }
            self.nodes.pause(pause).await;
            pause = (pause * 2).min(VERIFY_PAUSE_MAX);
        }
    }

    /// Classifies every key that differs in two lists.
    async fn classify_lists(&mut self, lists: [List; 2]) -> Result<(), VerifyError> {
        let mut suspects: HashMap<KeyHash, Suspect> = unequal(lists)
            .into_iter()
            .map(|(hash, states)| (hash, Suspect { states, lags: true }))
            .collect();
        self.report.keys_looked_at += suspects.len() as u64;
        let mut pause = VERIFY_PAUSE_MIN;
        for _ in 1..VERIFY_READS_MAX {
            if suspects.is_empty() {
                return Ok(());
            }
            self.nodes.pause(pause).await;
            pause = (pause * 2).min(VERIFY_PAUSE_MAX);
            suspects = self.read_again(&suspects).await?;
        }
        for (hash, Suspect { states, lags }) in suspects {
            match lags {
                true => self.report.note(hash, states, Difference::Missing),
                false => self.report.changing += 1,
            }
        }
        Ok(())
    }

    /// Reads and classifies the suspects again. Returns those that need another read.
    async fn read_again(
        &mut self,
        suspects: &HashMap<KeyHash, Suspect>,
    ) -> Result<HashMap<KeyHash, Suspect>, VerifyError> {
        self.wait_for_catch_up().await?;
        let lists = self.nodes.read_keys(suspects.keys().copied().collect()).await?;
        // Fetched after the keys, so that it includes flushes and evictions during those reads.
        let facts = self.facts().await?;
        let current = by_key(&lists);
        let mut unclear = HashMap::new();
        for (hash, suspect) in suspects {
            let before = &suspect.states;
            let now = current.get(hash).copied().unwrap_or_default();
            match classify(before, &now, &facts) {
                Verdict::Equal => {}
                Verdict::Expired => self.report.expired += 1,
                Verdict::Evicted => self.report.evicted += 1,
                Verdict::Changing => self.report.changing += 1,
                Verdict::Again => {
                    let lags = suspect.lags && lags(before, &now, &facts);
                    unclear.insert(*hash, Suspect { states: now, lags });
                }
                Verdict::Differs(difference) => self.report.note(*hash, now, difference),
            }
        }
        Ok(unclear)
    }

    async fn facts(&self) -> Result<NodeFacts, VerifyError> {
        let [primary, replica] = self.nodes.positions().await?;
        Ok(NodeFacts {
            clocks: [primary.clocks(), replica.clocks()],
            flushed: primary.flushed.max(replica.flushed),
            primary_has_lost: primary.lost > 0,
            replica_has_lost: replica.lost > 0,
        })
    }

    /// Compares the last flushes. A flush affects all keys, including records that arrive later, so
    /// it counts as a separate difference.
    async fn compare_flushes(&mut self) -> Result<(), VerifyError> {
        let mut before = None;
        for _ in 0..VERIFY_READS_MAX {
            let [primary, replica] = self.wait_for_catch_up().await?;
            let flushes = [primary.flushed, replica.flushed];
            if flushes[0] == flushes[1] {
                return Ok(());
            }
            // A very recent flush may not have arrived yet.
            self.report.flushes_differ = before == Some(flushes);
            if self.report.flushes_differ {
                return Ok(());
            }
            before = Some(flushes);
            self.nodes.pause(VERIFY_PAUSE_MAX).await;
        }
        Ok(())
    }
}
