//! When a node sends heartbeats, and to whom (section 5 of docs/internals/cluster.md).

use std::collections::BTreeSet;

use super::joining::Joining;
use super::mesh::Mesh;
use super::messages::{ClusterMessage, Outbox};
use crate::contacts::Contacts;
use crate::heartbeat::{Heartbeat, Intent, Silence};
use crate::ids::{Address, NodeId, Time, VoterId};
use crate::observations::Observations;
use crate::probes::Probes;
use crate::timing;
use crate::topology::Topology;

/// A heartbeat names at most this number of nodes for each kind of failure.
pub(super) const NAMED_NODES_MAX: usize = 64;

/// What decides who gets a heartbeat.
#[derive(Clone, Copy)]
pub(super) struct HeartbeatRound<'a> {
    pub topology: &'a Topology,
    pub mesh: Mesh,
    pub observations: &'a Observations,
    pub joining: &'a Joining,
    /// Whether a majority has answered the previous heartbeat.
    pub is_answered: bool,
    pub lacks_majority: bool,
    pub now: Time,
}

/// The numbers, the timers and the receivers of a node's heartbeats.
#[derive(Debug)]
pub(super) struct HeartbeatSender {
    me: NodeId,
    number: u64,
    /// What the nodes that do not vote got last.
    last: Option<Heartbeat>,
    /// Whether the next heartbeat is expedited.
    has_news: bool,
    next: Time,
    /// When the nodes that do not vote get a heartbeat again.
    next_probe: Time,
    /// When the wall clock is next a multiple of the heartbeat interval.
    beat: Option<Time>,
    probes: Probes,
}

impl HeartbeatSender {
    pub fn new(me: NodeId, now: Time) -> Self {
        let probes = Probes::default();
        Self {
            me,
            number: 0,
            last: None,
            has_news: false,
            next: now,
            next_probe: now,
            beat: None,
            probes,
        }
    }

    /// When the next heartbeat is due.
    pub fn due_at(&self) -> Time {
        self.next
    }

    /// Whether a heartbeat is due. If so, schedules the next one: by the wall clock if `is_calm`.
    pub fn take_due(&mut self, is_calm: bool, now: Time) -> bool {
        let is_due = now >= self.next;
        if is_due {
            let aligned = self.beat.filter(|beat| is_calm && *beat > now + timing::TICK);
            self.next = aligned.unwrap_or(now + timing::HEARTBEAT_INTERVAL);
        }
        is_due
    }

    pub fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    pub fn align(&mut self, unix_millis: u64, now: Time) {
        let interval = timing::HEARTBEAT_INTERVAL.as_millis() as u64;
        self.beat = Some(now + Time::from_millis(interval - unix_millis % interval));
    }

    /// Makes the next heartbeat due at once if the report has changed.
    pub fn expedite(&mut self, has_changed: bool, now: Time) {
        if has_changed {
            (self.next, self.has_news) = (self.next.min(now), true);
        }
    }

    /// Sends the next heartbeat to the nodes that do not vote, too.
    pub fn probe_soon(&mut self, now: Time) {
        self.next_probe = now;
    }

    /// Makes a heartbeat to all receivers due.
    pub fn restart(&mut self, now: Time) {
        (self.next, self.next_probe) = (now, now);
    }

    /// Adds a node to the next round of probes, if there is room.
    pub fn invite(&mut self, address: &Address) {
        self.probes.invite(address);
    }

    /// Records a new topology. Returns whether the node has a new neighbour.
    pub fn learn(&mut self, topology: &Topology, mesh: Mesh, now: Time) -> bool {
        let has_new_neighbour = self.probes.learn(self.me, topology, now);
        if has_new_neighbour && !mesh.probes_all(topology) {
            self.probe_soon(now);
        }
        has_new_neighbour
    }

    /// Sends a heartbeat. If it has also gone to the nodes that do not vote, returns the voters
    /// that have got it.
    pub fn send(
        &mut self,
        heartbeat: &Heartbeat,
        round: &HeartbeatRound<'_>,
        contacts: &mut Contacts,
        outbox: &mut Outbox,
    ) -> Option<BTreeSet<Address>> {
        let voters = self.voter_targets(round, contacts);
        let others = self.other_targets(heartbeat, round, contacts);
        let mut short = heartbeat.clone();
        // In a large cluster, the list of silent nodes can be longer than all the rest.
        if !round.mesh.is_full(round.topology) {
            short.silence = Silence::default();
        }
        let others = others.difference(&voters).map(|address| (address, &short));
        for (address, sent) in voters.iter().map(|address| (address, heartbeat)).chain(others) {
            contacts.note_heartbeat(address, round.now);
            outbox.send(address, ClusterMessage::Heartbeat(Box::new(sent.clone())));
        }
        self.last = Some(short);
        (round.now >= self.next_probe).then(|| {
            self.next_probe = round.now + timing::PROBE_INTERVAL;
            voters
        })
    }

    /// In a large cluster, the heartbeats of a voter travel together with its answers. This also
    /// spreads them over time. The other node reports if they do not arrive.
    pub fn reply(&self, to: &Address, contacts: &mut Contacts, outbox: &mut Outbox, now: Time) {
        if contacts.note_request(to, now)
            && let Some(own) = &self.last
        {
            outbox.send(to, ClusterMessage::Heartbeat(Box::new(own.clone())));
        }
    }

    /// Usually all voters. While all answer, the other nodes of a large cluster send a heartbeat
    /// without news only to a majority: to the leader, and to half of the others in turn. A node
    /// is silent to a majority exactly as late as if all had got it.
    fn voter_targets(
        &mut self,
        round: &HeartbeatRound<'_>,
        contacts: &Contacts,
    ) -> BTreeSet<Address> {
        let HeartbeatRound { topology, now, .. } = *round;
        let voters = topology.voters.iter();
        let answers = |it| contacts.has_just_answered(contacts.address_of(it), now);
        let is_routine = !std::mem::take(&mut self.has_news)
            && !round.mesh.probes_all(topology)
            && round.is_answered
            && voters.clone().all(answers)
            && voters.len() % 2 == 1;
        let (leader, others): (Vec<_>, Vec<_>) = voters.partition(|it| it.id == topology.leader);
        let turn = self.number.wrapping_add(self.me.0) as usize % 2;
        let others = others.into_iter().enumerate().filter(|(at, _)| !is_routine || at % 2 == turn);
        let chosen = leader.into_iter().chain(others.map(|(_, voter)| voter));
        chosen.flat_map(|it| [&it.address, contacts.address_of(it)]).cloned().collect()
    }

    /// The receivers of a heartbeat in addition to the voters. Nodes that wait for it before they
    /// exit get each one. Other nodes get one in three, so that each link is tested. So do listed
    /// nodes that are not up: they may only know former voters or addresses, as this node may if no
    /// voter answers.
    fn other_targets(
        &mut self,
        own: &Heartbeat,
        round: &HeartbeatRound<'_>,
        contacts: &mut Contacts,
    ) -> BTreeSet<Address> {
        let HeartbeatRound { topology, mesh, observations, joining, now, .. } = *round;
        let is_probing = now >= self.next_probe;
        let mut targets = BTreeSet::new();
        if mesh.probes_all(topology) {
            let heard = || observations.recent_heartbeats(now);
            if is_probing {
                // The heartbeats of a cut-off voter are long, so it skips every second round.
                let missing = contacts.unreachable();
                let skips = missing.len() > NAMED_NODES_MAX && self.probes.alternate();
                let members =
                    topology.nodes.iter().filter(|it| !skips || !missing.contains(&it.id));
                let members = members.map(|node| &node.address);
                let all = members.chain(heard().map(|heard| &heard.address));
                let is_whole = mesh.is_full(topology);
                let unreached = all.filter(|to| is_whole || !contacts.gets_replies(to, now));
                targets.extend(unreached.cloned());
            }
            let waiting = heard().filter(|heard| heard.report.intent == Intent::Restart);
            targets.extend(waiting.map(|heard| heard.address.clone()));
        } else if is_probing {
            let me = (self.me, round.lacks_majority);
            let wanted = (mesh.probes, contacts.suspects());
            let members = self.probes.next_round(me, topology, wanted, now);
            for member in members.into_iter().filter_map(|node| topology.node(node)) {
                contacts.note_probe(member.id, now);
                targets.insert(member.address.clone());
            }
            topology.voters.iter().for_each(|voter| _ = targets.remove(&voter.address));
        }
        if is_probing {
            for address in self.probes.take_invited() {
                let members = topology.nodes.iter().filter(|node| node.address == address);
                members.for_each(|member| contacts.note_probe(member.id, now));
                targets.insert(address);
            }
            targets.insert(own.address.clone());
            targets.extend(joining.strangers(topology).cloned());
        }
        if own.is_deaf {
            targets.extend(joining.others().cloned());
        }
        targets
    }
}

/// A voter passes on the reports that the leader may not hear. And any node introduces a
/// newcomer without a majority to the voters whose addresses have changed.
pub(super) fn relay(
    heartbeat: &Heartbeat,
    own_voter: VoterId,
    topology: &Topology,
    observations: &Observations,
    contacts: &Contacts,
    outbox: &mut Outbox,
    now: Time,
) {
    let is_member = topology.node(heartbeat.node).is_some_and(|it| it.address == heartbeat.address);
    let reaches_leader = || {
        let leader = observations.of_voter(topology.leader, now);
        is_member && leader.is_some_and(|leader| !leader.silence.nodes.contains(&heartbeat.node))
    };
    let receivers = topology.voters.iter().filter(|voter| match heartbeat.is_deaf {
        true => !is_member && *contacts.address_of(voter) != voter.address,
        false => {
            voter.id == topology.leader && topology.voter(own_voter).is_some() && !reaches_leader()
        }
    });
    let own = &outbox.own_address;
    let others = receivers.map(|voter| contacts.address_of(voter));
    let others = others.filter(|to| *to != own && **to != heartbeat.address);
    let others: Vec<Address> = others.filter(|_| heartbeat.address != *own).cloned().collect();
    for to in others {
        outbox.send(&to, ClusterMessage::Heartbeat(Box::new(heartbeat.clone())));
    }
}
