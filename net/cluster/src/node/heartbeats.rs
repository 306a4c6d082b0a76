//! The heartbeats that a node sends, answers and passes on (section 5 of
//! docs/internals/cluster.md).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::backend::Backend;
use super::{ClusterMessage, ClusterNode, Effect};
use crate::fields::Condition;
use crate::format::{self, OptionalFields};
use crate::heartbeat::{Heartbeat, HeartbeatAnswer, Intent, NodeReport};
use crate::ids::{Address, Time};
use crate::timing;
use crate::topology::Topology;
use crate::troubles::LinkTrouble;

impl ClusterNode {
    pub(super) fn send_heartbeat(&mut self, topology: &Arc<Topology>, now: Time) {
        self.heartbeat_number += 1;
        self.profile_fields.set_restart_report(self.restart.report());
        // A claim proves that the cluster has risen, even if the voter file has an older topology.
        let has_fields = topology.format >= format::WIDE || self.restart.open_claim().is_some();
        let node = self.options.node;
        // In format 2, this is the only way to be marked as down at once.
        let intent = if self.is_blocked && !has_fields { Intent::Exit } else { self.report.intent };
        // A leader without a majority must count as silent, so that another voter takes over.
        let must_resign =
            topology.leader == self.voter() && self.lacks_majority(now) && !self.is_deaf(now);
        let heartbeat = Heartbeat {
            cluster: topology.cluster,
            node,
            address: self.options.address.clone(),
            client_port: self.options.client_port,
            voter: (self.can_vote(now) && !must_resign).then(|| self.voter()),
            is_witness: self.options.is_witness,
            format: self.accepted_format(),
            number: self.heartbeat_number,
            epoch: topology.epoch,
            node_term: topology.node(node).map(|node| node.term),
            voters_term: topology.voters_term,
            is_deaf: self.is_deaf(now),
            report: NodeReport {
                intent,
                in_sync: self.ownership.request().cloned(),
                stalled: self.ownership.stalled_fence(now).or(self.report.stalled),
                ..self.report.clone()
            },
            silence: self.silence.clone(),
            fields: if has_fields { self.own_fields(now) } else { OptionalFields::default() },
        };
        self.lease.sent(heartbeat.number, topology, now);
        for address in self.heartbeat_targets(topology, now) {
            self.send(&address, ClusterMessage::Heartbeat(Box::new(heartbeat.clone())));
        }
    }

    fn own_fields(&self, now: Time) -> OptionalFields {
        let mut fields = self.profile_fields.clone();
        self.warmable.describe(&mut fields);
        fields.set_condition(self.condition(now));
        fields.set_unreachable(self.contacts.unreachable().iter().copied());
        fields.set_validation(&self.differences);
        for trouble in [LinkTrouble::Commands, LinkTrouble::Connections] {
            fields.set_troubled(trouble, self.contacts.troubles.lasting(trouble));
        }
        fields
    }

    pub(crate) fn condition(&self, now: Time) -> Condition {
        Condition {
            is_blocked: self.is_blocked,
            lacks_majority: self.lacks_majority(now),
            lacks_lease: self.serves_until().is_some_and(|end| now >= end),
            is_refused_by_store: matches!(&self.backend, Backend::Store(it) if it.is_refused(now)),
        }
    }

    /// Voters get every heartbeat, and so do nodes that wait for them before they exit. All other
    /// nodes get one in three, so that each link is tested. So do listed nodes that are not up:
    /// they may only know former voters or addresses, as this node may if no voter answers.
    fn heartbeat_targets(&mut self, topology: &Topology, now: Time) -> BTreeSet<Address> {
        let voters =
            topology.voters.iter().flat_map(|it| [&it.address, self.contacts.address_of(it)]);
        let mut targets: BTreeSet<Address> = voters.cloned().collect();
        let is_probing = now >= self.next_probe;
        let heard = self.observations.recent_heartbeats(now);
        let wanted = heard.filter(|heard| is_probing || heard.report.intent == Intent::Restart);
        targets.extend(wanted.map(|heard| heard.address.clone()));
        if is_probing {
            self.next_probe = now + timing::PROBE_INTERVAL;
            targets.extend(topology.nodes.iter().map(|node| node.address.clone()));
            targets.insert(self.options.address.clone());
            targets.extend(self.joining.strangers(topology).cloned());
        }
        if self.is_deaf(now) {
            targets.extend(self.joining.others().cloned());
        }
        targets
    }

    /// `from` differs from the address in the heartbeat if another node has passed it on.
    pub(super) fn receive_heartbeat(&mut self, from: &Address, heartbeat: &Heartbeat, now: Time) {
        let Some(topology) = self.topology().cloned() else { return };
        if topology.cluster != heartbeat.cluster || heartbeat.format < topology.format {
            // Tells the sender that it looks for its cluster at the wrong address, or that it is
            // too old. It must not become a member.
            return self.send(from, ClusterMessage::Topology(topology));
        }
        if let Some(voter) = heartbeat.voter.and_then(|id| topology.voter(id)) {
            self.contacts.note_voter(voter, &heartbeat.address, now);
        }
        if *from != heartbeat.address {
            self.needs_plan |= self.observations.record_relayed(heartbeat, now);
            return;
        }
        self.needs_plan |= self.observations.record_heartbeat(heartbeat, now);
        if heartbeat.epoch < topology.epoch {
            self.send(from, ClusterMessage::Topology(topology.clone()));
        }
        self.relay(heartbeat, &topology, now);
        if self.standing.may_vote(now) {
            let (voter, node, number) = (self.voter(), heartbeat.node, heartbeat.number);
            let renews_lease = self.confirms(heartbeat);
            let answer = HeartbeatAnswer { voter, node, number, renews_lease };
            self.send(from, ClusterMessage::HeartbeatAnswer(answer));
        }
    }

    /// A voter passes on the reports that the leader may not hear. And any node introduces a
    /// newcomer without a majority to the voters whose addresses have changed.
    fn relay(&mut self, heartbeat: &Heartbeat, topology: &Topology, now: Time) {
        let is_member =
            topology.node(heartbeat.node).is_some_and(|it| it.address == heartbeat.address);
        let reaches_leader = || {
            let leader = self.observations.of_voter(topology.leader, now);
            is_member
                && leader.is_some_and(|leader| !leader.silence.nodes.contains(&heartbeat.node))
        };
        let receivers = topology.voters.iter().filter(|voter| match heartbeat.is_deaf {
            true => !is_member && *self.contacts.address_of(voter) != voter.address,
            false => {
                voter.id == topology.leader
                    && topology.voter(self.voter()).is_some()
                    && !reaches_leader()
            }
        });
        let own = &self.options.address;
        let others = receivers.map(|voter| self.contacts.address_of(voter));
        let others = others.filter(|to| *to != own && **to != heartbeat.address);
        let others: Vec<Address> = others.filter(|_| heartbeat.address != *own).cloned().collect();
        for to in others {
            self.send(&to, ClusterMessage::Heartbeat(Box::new(heartbeat.clone())));
        }
    }

    /// Whether the newest topology that this voter has accepted, committed or not, shows the sender
    /// as up, and the terms that the heartbeat names. An accepted "down" may be committed already
    /// (section 5). With an external store, only the store renews leases.
    fn confirms(&self, heartbeat: &Heartbeat) -> bool {
        let Backend::Register { voter, .. } = &self.backend else { return false };
        voter.newest_accepted().is_some_and(|topology| {
            let node = topology.node(heartbeat.node).filter(|node| node.is_up);
            node.is_some_and(|node| heartbeat.node_term == Some(node.term))
                && topology.voters_term == heartbeat.voters_term
        })
    }

    pub(super) fn receive_answer(&mut self, from: &Address, answer: &HeartbeatAnswer, now: Time) {
        let Some(topology) = self.topology().filter(|_| answer.node == self.id()).cloned() else {
            return;
        };
        self.contacts.note_answer(from, now);
        let has_file = matches!(self.backend, Backend::Register { .. });
        if has_file && answer.voter == self.voter() && *from != self.options.address {
            if self.standing.note_twin(from, now) {
                self.effects.push(Effect::SameDirectory(from.clone()));
            }
            return;
        }
        if let Some(voter) = topology.voter(answer.voter) {
            self.contacts.note_voter(voter, from, now);
        }
        let was_deaf = self.is_deaf(now);
        self.lease.answered(answer);
        self.expedite_heartbeat(was_deaf && !self.is_deaf(now), now);
    }
}
