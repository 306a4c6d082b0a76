//! The heartbeats that a node sends, answers and passes on (section 5 of
//! docs/internals/cluster.md).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::backend::Backend;
use super::{ClusterMessage, ClusterNode, Effect};
use crate::fields::{Condition, RELEASE};
use crate::format::{self, HeartbeatFields};
use crate::heartbeat::{Heartbeat, HeartbeatAnswer, Intent, NodeReport, Silence};
use crate::ids::{Address, Time};
use crate::survey::SurveyScope;
use crate::timing;
use crate::topology::Topology;
use crate::troubles::LinkTrouble;

/// A heartbeat names at most this number of nodes for each kind of failure.
const NAMED_NODES_MAX: usize = 64;

impl ClusterNode {
    pub(super) fn send_heartbeat(&mut self, topology: &Arc<Topology>, now: Time) {
        self.heartbeat_number += 1;
        self.profile_fields.set_restart_report(self.restart.report());
        // A claim proves that the cluster has risen, even if the voter file has an older topology.
        let has_fields = topology.format >= format::WIDE
            || self.restart.open_claim().is_some()
            || self.profile_fields.orders_rise();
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
            fields: if has_fields {
                self.own_fields(topology, now)
            } else {
                HeartbeatFields::default()
            },
        };
        let voters = self.voter_targets(topology, now);
        self.lease.sent(heartbeat.number, topology, now);
        let is_probing = now >= self.next_probe;
        let others = self.other_targets(topology, is_probing, now);
        // In a large cluster, the list of silent nodes can be longer than all the rest.
        let is_whole = self.is_full_mesh(topology);
        let silence = if is_whole { self.silence.clone() } else { Silence::default() };
        let short = Heartbeat { silence, ..heartbeat.clone() };
        let others = others.difference(&voters).map(|address| (address, &short));
        for (address, sent) in voters.iter().map(|address| (address, &heartbeat)).chain(others) {
            self.contacts.note_heartbeat(address, now);
            self.send(address, ClusterMessage::Heartbeat(Box::new(sent.clone())));
        }
        if is_probing {
            self.next_probe = now + timing::PROBE_INTERVAL;
            if self.surveyed.is_due(now) {
                self.ask_for_survey(SurveyScope::Remarkable, |to| voters.contains(to), now);
            }
        }
        self.last_heartbeat = Some(short);
    }

    /// Usually all voters. While all answer, the other nodes of a large cluster send a heartbeat
    /// without news only to a majority: to the leader, and to half of the others in turn. A node
    /// is silent to a majority exactly as late as if all had got it.
    fn voter_targets(&mut self, topology: &Topology, now: Time) -> BTreeSet<Address> {
        let voters = topology.voters.iter();
        let answers = |it| self.contacts.has_just_answered(self.contacts.address_of(it), now);
        let is_routine = !std::mem::take(&mut self.has_news)
            && !self.probes_all(topology)
            && self.lease.is_answered()
            && voters.clone().all(answers)
            && voters.len() % 2 == 1;
        let (leader, others): (Vec<_>, Vec<_>) = voters.partition(|it| it.id == topology.leader);
        let turn = self.heartbeat_number.wrapping_add(self.id().0) as usize % 2;
        let others = others.into_iter().enumerate().filter(|(at, _)| !is_routine || at % 2 == turn);
        let chosen = leader.into_iter().chain(others.map(|(_, voter)| voter));
        chosen.flat_map(|it| [&it.address, self.contacts.address_of(it)]).cloned().collect()
    }

    /// The median of the clocks of this site's nodes, in Unix seconds. `None` with fewer than
    /// three, because a wrong clock cannot be told from a right one then.
    pub fn site_time(&self, now: Time) -> Option<u64> {
        let others = self.observations.live_heartbeats(now).filter(|it| it.node != self.id());
        let mut all = Vec::from_iter(others.filter_map(|it| it.fields.unix_seconds()));
        all.push(self.observations.unix_seconds);
        all.sort_unstable();
        (all.len() >= 3).then(|| all[all.len() / 2])
    }

    fn own_fields(&self, topology: &Topology, now: Time) -> HeartbeatFields {
        let mut fields = self.profile_fields.clone();
        let recorded = topology.node(self.id()).and_then(|own| own.fields.release());
        fields.set_release(recorded.is_none().then_some(RELEASE));
        if topology.node(self.id()).is_none_or(|own| own.fields.declared().is_none()) {
            fields.set_declared(Some(&self.options.declared.shared()));
        }
        self.warmable.describe(&mut fields);
        fields.set_condition(self.condition(now));
        // Others rely on the list of a voter to be complete.
        let most = if self.votes_since.is_some() { usize::MAX } else { NAMED_NODES_MAX };
        fields.set_unreachable(self.contacts.unreachable().iter().copied().take(most));
        fields.set_validation(&self.differences);
        fields.set_unix_seconds(
            topology.settings.fields.site().map(|_| self.observations.unix_seconds),
        );
        for trouble in LinkTrouble::ALL {
            fields.set_troubled(trouble, self.contacts.troubles.lasting(trouble).take(most));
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

    /// The receivers of a heartbeat in addition to the voters. Nodes that wait for it before they
    /// exit get each one. Other nodes get one in three, so that each link is tested. So do listed
    /// nodes that are not up: they may only know former voters or addresses, as this node may if no
    /// voter answers.
    fn other_targets(
        &mut self,
        topology: &Topology,
        is_probing: bool,
        now: Time,
    ) -> BTreeSet<Address> {
        let mut targets = BTreeSet::new();
        if self.probes_all(topology) {
            let heard = || self.observations.recent_heartbeats(now);
            if is_probing {
                // The heartbeats of a cut-off voter are long, so it skips every second round.
                let missing = self.contacts.unreachable();
                let skips = missing.len() > NAMED_NODES_MAX && self.probes.alternate();
                let members =
                    topology.nodes.iter().filter(|it| !skips || !missing.contains(&it.id));
                let members = members.map(|node| &node.address);
                let all = members.chain(heard().map(|heard| &heard.address));
                let is_whole = self.is_full_mesh(topology);
                let unreached = all.filter(|to| is_whole || !self.contacts.gets_replies(to, now));
                targets.extend(unreached.cloned());
            }
            let waiting = heard().filter(|heard| heard.report.intent == Intent::Restart);
            targets.extend(waiting.map(|heard| heard.address.clone()));
        } else if is_probing {
            let me = (self.id(), self.lacks_majority(now));
            let wanted = (self.options.probes, self.contacts.suspects());
            let round = self.probes.next_round(me, topology, wanted, now);
            for member in round.into_iter().filter_map(|node| topology.node(node)) {
                self.contacts.note_probe(member.id, now);
                targets.insert(member.address.clone());
            }
            topology.voters.iter().for_each(|voter| _ = targets.remove(&voter.address));
        }
        if is_probing {
            for address in self.probes.take_invited() {
                let members = topology.nodes.iter().filter(|node| node.address == address);
                members.for_each(|member| self.contacts.note_probe(member.id, now));
                targets.insert(address);
            }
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
            return self.offer_topology(from, topology, now);
        }
        if let Some(voter) = heartbeat.voter.and_then(|id| topology.voter(id)) {
            self.contacts.note_voter(voter, &heartbeat.address, now);
        }
        if heartbeat.format == topology.format {
            self.delay_rise(now);
        }
        if *from != heartbeat.address {
            self.needs_plan |= self.observations.record_relayed(heartbeat, now);
            return;
        }
        self.needs_plan |= self.observations.record_heartbeat(heartbeat, now);
        if heartbeat.epoch < topology.epoch {
            self.tell_of_newer(from, heartbeat.epoch, now);
        }
        // An answer does not name its process, so a node that may be in doubt gets a heartbeat.
        // With an external store, a node without a majority must hear and reach the same other one.
        let has_store = matches!(self.backend, Backend::Store(_));
        if topology.node(self.id()).is_none_or(|own| heartbeat.epoch < own.term)
            || heartbeat.fields.unreachable().any(|node| node == self.id())
            || has_store
                && (self.lacks_majority(now) || heartbeat.fields.condition().lacks_majority)
        {
            self.probes.invite(from);
        }
        self.relay(heartbeat, &topology, now);
        let is_from_voter = heartbeat.voter.is_some_and(|id| topology.voter(id).is_some());
        let is_sparse = !self.is_full_mesh(&topology) && heartbeat.epoch == topology.epoch;
        if is_sparse && !is_from_voter && self.votes_since.is_some() {
            self.reply_with_heartbeat(heartbeat, now);
        }
        // The next heartbeat of this node tells a voter as much as an answer would.
        let is_needless = is_sparse && is_from_voter && self.votes_since.is_none();
        if self.standing.may_vote(now) && !is_needless {
            let (voter, node, number) = (self.voter(), heartbeat.node, heartbeat.number);
            let renews_lease = self.confirms(heartbeat);
            let answer = HeartbeatAnswer { voter, node, number, renews_lease };
            self.send(from, ClusterMessage::HeartbeatAnswer(answer));
        }
    }

    /// In a large cluster, the heartbeats of a voter travel together with its answers. This also
    /// spreads them over time. The other node reports if they do not arrive.
    fn reply_with_heartbeat(&mut self, heard: &Heartbeat, now: Time) {
        if self.contacts.note_request(&heard.address, now) {
            let own = self.last_heartbeat.clone().map(Box::new).map(ClusterMessage::Heartbeat);
            own.into_iter().for_each(|message| self.send(&heard.address, message));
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
