//! Collects the evidence for one group, from the closing of its listed address until after it has
//! opened again.

use std::collections::BTreeMap;
use std::time::Duration;

use super::history::{History, SAMPLE_LIFE};
use super::traffic::{AFTERMATH, Shares, Traffic};
use crate::ids::{GroupId, NodeId, Time};
use crate::listing::ServerListing;
use crate::staleness::{CommandCounts, UnattendedGroup};
use crate::topology::limits::FOUNDERS_MAX;
use crate::topology::{Group, Topology, Transfer};

/// Evidence comes from this much traffic. libmemcached avoids a failed server for about 2 s, and
/// the records must be gone when it returns.
const WINDOW: Duration = Duration::from_millis(1500);
/// An outage begins after the listed node was not heard for this time, even without a failover.
const SILENCE: Duration = Duration::from_secs(1);
/// The same for a node of another group in a large cluster. Such nodes are probed in turn, so their
/// heartbeats have gaps of more than 2 s.
const DISTANT_SILENCE: Duration = Duration::from_secs(3);
// An outage must begin before the samples from after the failure count as usual traffic.
const _: () = assert!(DISTANT_SILENCE.as_secs() < SAMPLE_LIFE.as_secs());
/// Commands that are still missing after this time have not just waited for a timeout.
const PATIENCE: Duration = Duration::from_secs(3);
/// Commands that have waited for a paused node, or for a handover, arrive within this time.
const ARRIVAL: Duration = Duration::from_millis(600);
/// The counts of other nodes are up to this much older than those of this one.
const LAG: Duration = Duration::from_millis(500);
/// Fewer missing commands are no evidence.
const MISSING_MIN: f64 = 30.0;

/// The listed node of the group is away, or has just returned.
#[derive(Debug)]
struct Outage {
    /// The process that was listed before.
    former: Option<NodeId>,
    /// Since when a listed node is up again.
    back_at: Option<Time>,
    /// The commands that the group has got in each of the last seconds before.
    steady_rate: f64,
    /// The ratio of its commands to those of the other groups before the outage, if that is known.
    share: Option<f64>,
    /// Whether the group has had no live member at some time.
    is_unattended: bool,
    evidence: Option<Evidence>,
}

impl Outage {
    fn has_evidence(&self) -> bool {
        self.evidence.as_ref().is_some_and(|evidence| evidence.holds_since.is_some())
    }

    fn is_final(&self, now: Time) -> bool {
        self.evidence.as_ref().is_some_and(|evidence| evidence.is_final(now))
    }

    fn has_lost_invalidations(&self) -> bool {
        self.evidence.as_ref().is_some_and(|evidence| {
            evidence.holds_since.is_some() && evidence.traffic.invalidations > 0
        })
    }
}

#[derive(Debug)]
struct Evidence {
    /// Everything since the commands began to stay away.
    traffic: Traffic,
    /// The number of missing commands that counts as enough.
    missing_min: f64,
    /// The predicted commands that may belong to the time before, because their counts came late.
    lagging: f64,
    /// The highest prediction for `traffic` so far. A later one is lower if the other groups fall
    /// silent, or if one of them returns from an outage of its own.
    expected: f64,
    /// Since when enough commands are missing.
    holds_since: Option<Time>,
}

impl Evidence {
    fn is_final(&self, now: Time) -> bool {
        self.holds_since.is_some_and(|since| now >= since + PATIENCE)
    }
}

/// Compares the commands of one group with those of the others.
#[derive(Debug, Default)]
pub(super) struct GroupWatch {
    shares: Option<Shares>,
    /// The node that the clients' list names for the group, if it is up.
    listed: Option<NodeId>,
    /// Since when that node is not heard.
    silent_since: Option<Time>,
    /// Whether this node probes it only now and then: see [`DISTANT_SILENCE`].
    is_distant: bool,
    /// The last counts of each member.
    counted: BTreeMap<NodeId, CommandCounts>,
    history: History,
    outage: Option<Outage>,
    /// The group's primary at the last sample.
    sampled_primary: Option<NodeId>,
    primary_since: Option<Time>,
    is_handing_over: bool,
}

impl GroupWatch {
    /// Records a new topology. `listing` is `None` without `--client-hashing`.
    pub fn learn(
        &mut self,
        me: NodeId,
        group: Option<&Group>,
        topology: &Topology,
        listing: Option<&ServerListing>,
        now: Time,
    ) {
        let Some((listing, group)) = listing.zip(group) else {
            return *self = Self::default();
        };
        let is_new = self.shares.as_ref().is_none_or(|shares| shares.group != group.id);
        if is_new {
            *self = Self::default();
        }
        self.counted.retain(|node, _| topology.node(*node).is_some());
        self.primary_since = (group.primary == me).then(|| self.primary_since.unwrap_or(now));
        self.is_handing_over =
            topology.handovers.iter().any(|handover| takes_from(group.id, &handover.transfer));
        self.is_distant =
            topology.nodes.len() > FOUNDERS_MAX && group.members().all(|node| node != me);
        let nodes = listing.nodes(topology);
        self.shares = Some(Shares::of(group.id, topology, &nodes, self.shares.as_ref(), now));
        let Some(entry) = listing.main_entry(topology, group.id) else { return };
        let former = std::mem::replace(&mut self.listed, nodes[entry]);
        let has_changed = if is_new { self.listed.is_none() } else { former != self.listed };
        if has_changed {
            // The aftermath of an earlier outage ends with the next one.
            self.outage.take_if(|outage| former.is_some() && !outage.has_lost_invalidations());
            self.silent_since = None;
            self.note_outage(former, now);
        }
        if let Some(outage) = &mut self.outage {
            // A claim can replace a process before it is marked as down.
            let is_resumed = former.is_some() && group.members().eq(self.listed);
            outage.is_unattended |= is_resumed || !group.members().any(|node| topology.is_up(node));
        }
    }

    /// Whether the listed node of the group is up.
    pub fn is_reachable(&self) -> bool {
        self.listed.is_some()
    }

    /// Begins an outage unless one is in progress, and records whether a listed node is up.
    fn note_outage(&mut self, former: Option<NodeId>, now: Time) {
        let outage = self.outage.get_or_insert_with(|| Outage {
            former,
            back_at: None,
            steady_rate: self.history.steady_rate(now),
            share: self.history.share(now),
            is_unattended: false,
            evidence: None,
        });
        outage.back_at = self.listed.map(|_| now);
    }

    /// Takes a sample of the newest `counts` of the members, if one is due. `is_heard` says whether
    /// the counts of a node are recent.
    pub fn sample(
        &mut self,
        topology: &Topology,
        counts: impl Iterator<Item = (NodeId, CommandCounts)>,
        is_heard: impl Fn(NodeId) -> bool,
        now: Time,
    ) {
        let is_due = self.history.is_sample_due(now);
        let Some(shares) = self.shares.as_ref().filter(|_| is_due) else { return };
        let own = shares.group;
        let mut traffic = Traffic::default();
        let primary = topology.group(own).map(|group| group.primary);
        let is_silent = self.listed.is_some_and(|listed| !is_heard(listed));
        let lacks_primary = is_silent && primary == self.listed
            || self.outage.as_ref().is_some_and(|outage| outage.is_unattended);
        for (node, counts) in counts.filter(|(node, _)| topology.node(*node).is_some()) {
            // Waiting commands are recorded as zero while the group has a primary. So the first
            // sample without one counts all that have piled up since the failure.
            let waiting = if lacks_primary { counts.waiting } else { 0 };
            let counts = CommandCounts { waiting, ..counts };
            let before = self.counted.insert(node, counts).unwrap_or(counts);
            // A listed node that was cut off may have served its clients, and lost its group.
            let group = topology.group_of(node).map(|group| group.id);
            let is_former = self.outage.as_ref().and_then(|outage| outage.former) == Some(node);
            match group {
                _ if is_former || group == Some(own) => traffic.add_own(counts, before),
                Some(other) if lacks_primary => traffic.add_witness(other, counts, before),
                Some(other) => traffic.add_other(other, counts, before),
                None => {}
            }
        }
        if let Some(evidence) = self.outage.as_mut().and_then(|outage| outage.evidence.as_mut()) {
            evidence.traffic.add(&traffic);
        }
        self.history.add(traffic, now);
        self.note_silence(is_silent, now);
        self.history.retire_samples(self.outage.is_none(), now);
        let last_primary = std::mem::replace(&mut self.sampled_primary, primary);
        if let Some(failed) = last_primary.filter(|node| !topology.is_up(*node) || !is_heard(*node))
        {
            self.excuse_failure(failed);
        }
        self.review(|id| topology.group(id).is_some_and(|group| is_heard(group.primary)), now);
    }

    /// Handles a listed node that is not heard, although the topology says that it is up. Without a
    /// quorum, this silence is the only sign of its failure.
    fn note_silence(&mut self, is_silent: bool, now: Time) {
        self.silent_since = is_silent.then(|| self.silent_since.unwrap_or(now));
        let Some(since) = self.silent_since else { return };
        let silence = if self.is_distant { DISTANT_SILENCE } else { SILENCE };
        let has_failed = now >= since + silence;
        // A node that was cut off has only returned when its counts arrive, because they may show
        // that it has served its clients.
        let awaits_counts = self.outage.as_ref().is_some_and(|outage| outage.former == self.listed);
        if has_failed || awaits_counts {
            self.note_outage(self.listed, now);
        }
    }

    /// Ends an aftermath in which the interim primary fails. Commands then wait at the listed node,
    /// and the last counts of that primary are lost, so a gap is no evidence.
    fn excuse_failure(&mut self, primary: NodeId) {
        let is_interim = self.listed.is_some_and(|listed| listed != primary);
        self.outage.take_if(|outage| {
            is_interim && outage.former != Some(primary) && !outage.has_lost_invalidations()
        });
    }

    fn review(&mut self, is_heard: impl Fn(GroupId) -> bool, now: Time) {
        let (Some(shares), Some(outage)) = (&self.shares, &mut self.outage) else { return };
        let is_young = outage.back_at.is_none_or(|at| now < at + AFTERMATH);
        if is_young && !outage.has_evidence() {
            let traffic = self.history.sum(Duration::ZERO..WINDOW, now);
            outage.share.take_if(|_| self.history.is_new_load(&traffic, WINDOW));
            // Otherwise more traffic at the other groups would look the same.
            let usual = self.history.usual_rate().max(outage.steady_rate) * WINDOW.as_secs_f64();
            if self.history.arrived(&traffic) <= usual / 2.0 {
                // When a job ends, the other groups seem to get its commands for longer.
                let earliest = self.history.sum(WINDOW - LAG..WINDOW, now);
                let lagging = shares.predict(&earliest, outage.share, &is_heard, now);
                let missing_min = MISSING_MIN.max(outage.steady_rate).max(2.0 * lagging);
                // Evidence that began at the end of a job would need too many missing commands.
                outage.evidence.take_if(|earlier| missing_min < earlier.missing_min / 2.0);
                let new =
                    Evidence { traffic, missing_min, lagging, expected: 0.0, holds_since: None };
                outage.evidence.get_or_insert(new);
            }
        }
        if let Some(evidence) = &mut outage.evidence {
            let got = self.history.arrived(&evidence.traffic);
            let predicted = shares.predict(&evidence.traffic, outage.share, is_heard, now);
            let expected = predicted.max(evidence.expected);
            evidence.expected = expected;
            let is_enough = expected - got >= evidence.missing_min;
            // A burst can reach the groups at different times, so a smaller gap begins nothing.
            let is_scarce = got < (expected - evidence.lagging) / 2.0;
            if !evidence.is_final(now) {
                let since = evidence.holds_since.or(is_scarce.then_some(now));
                evidence.holds_since = since.filter(|_| is_enough);
            }
            let has_returned = outage.former.is_some() && outage.former == self.listed;
            if got >= expected / 2.0 && (has_returned || evidence.holds_since.is_none()) {
                outage.evidence = None;
            }
        }
        let is_needed = is_young || outage.has_evidence() && self.primary_since.is_some();
        if !is_needed {
            self.outage = None;
        }
    }

    /// Whether this primary must evict its group now, because clients have lost invalidations and
    /// are about to read again. Call [`GroupWatch::settle`] when it does.
    pub fn has_stale_records(&self, now: Time) -> bool {
        let Some(outage) = &self.outage else { return false };
        let delay = if outage.former == self.listed { ARRIVAL } else { Duration::ZERO };
        let is_readable = outage.back_at.is_some_and(|at| now >= at + delay);
        // If the former process has ended, the commands that waited for the failover are already
        // counted, so the new primary need not wait for them.
        let has_ended = outage.former.is_some() && outage.former != self.listed;
        let is_certain = |since| has_ended || outage.is_final(now) || now >= since + ARRIVAL;
        outage.has_lost_invalidations()
            && self.primary_since.is_some_and(is_certain)
            && (is_readable || self.is_handing_over)
    }

    /// Whether this primary stands in for the listed node, and clients have not turned to it.
    pub fn lacks_clients(&self, now: Time) -> bool {
        let is_stand_in = self.primary_since.is_some() && self.listed.is_none();
        is_stand_in && self.outage.as_ref().is_some_and(|outage| outage.is_final(now))
    }

    /// Set if there is such evidence, but no member of the group has seen it.
    pub fn unattended(&self) -> Option<UnattendedGroup> {
        let outage = self.outage.as_ref()?;
        let unattended =
            UnattendedGroup { group: self.shares.as_ref()?.group, former: outage.former? };
        (outage.is_unattended && outage.has_lost_invalidations()).then_some(unattended)
    }

    /// Forgets the evidence.
    pub fn settle(&mut self) {
        self.outage.take_if(|outage| outage.back_at.is_some());
        if let Some(outage) = &mut self.outage {
            outage.evidence = None;
        }
        self.history.clear_samples();
    }
}

fn takes_from(group: GroupId, transfer: &Transfer) -> bool {
    match *transfer {
        Transfer::Slots { source, .. } => source == Some(group),
        Transfer::Role { group: source, .. } => source == group,
    }
}
