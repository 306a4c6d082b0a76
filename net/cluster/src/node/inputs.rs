//! What the rest of the process tells a node: its load and condition, its addresses, and the wishes
//! of its operator.

use std::time::Duration;

use super::ClusterNode;
use super::backend::Backend;
use crate::declarations::Declarations;
use crate::difference::MoveDifference;
use crate::fields::{FollowerReport, TierReport};
use crate::format;
use crate::heartbeat::{Intent, NodeLoad, RequestRate, SettingsRequest};
use crate::ids::{Address, NodeId, Time};
use crate::locks;
use crate::plan::FormatTooOld;
use crate::timing;
use crate::topology::{Group, HandoverToken, Topology, limits};
use crate::troubles::LinkTrouble;

impl ClusterNode {
    /// Reports the log position of the slowest shard.
    pub fn report_position(&mut self, position: u64) {
        self.report.position = position;
    }

    /// Reports the load of this node, and its slots with the most requests, busiest first.
    pub fn report_load(&mut self, load: NodeLoad, hot_slots: &[(u16, RequestRate)]) {
        self.report.activity.load = load;
        self.report.hot_slots = hot_slots.iter().take(limits::HOT_SLOTS_MAX).copied().collect();
    }

    /// Reports how far flash counts as room, and the followers that lack something.
    pub fn report_room(&mut self, tiers: TierReport, followers: &[(NodeId, FollowerReport)]) {
        self.profile_fields.set_tiers(tiers);
        self.profile_fields.set_followers(followers);
    }

    /// Reports how many commands per second this node forwards, and how many it executes.
    pub fn report_forwarding(&mut self, rates: [u64; 2]) {
        self.profile_fields.set_forwarding(rates);
    }

    /// Returns the slot rule with which this process hashes keys from now on: that of its cluster,
    /// or else that of its flags. It then joins no cluster with another one.
    pub fn fix_slot_rule(&mut self) -> Option<&str> {
        self.joining.hashes_keys = true;
        self.topology().map_or(&self.options.settings, |it| &it.settings).fields.slot_rule()
    }

    /// What a primary has reported about its followers.
    pub(crate) fn followers_of(&self, primary: NodeId) -> Vec<(NodeId, FollowerReport)> {
        let heard = || self.observations.heartbeat(primary).map(|heartbeat| &heartbeat.fields);
        let fields = if primary == self.id() { Some(&self.profile_fields) } else { heard() };
        fields.into_iter().flat_map(|fields| fields.followers()).collect()
    }

    /// Reports a generation of which a shard has few tokens left, so that the leader begins the
    /// next one. An idle shard may name an earlier generation, which is ignored.
    pub fn report_scarce_tokens(&mut self, generation: u64) {
        if self.topology().is_some_and(|known| locks::generation(known) == generation) {
            self.profile_fields.set_scarce_generation(generation);
        }
    }

    /// Reports that something has failed on the way to another node.
    pub fn report_trouble(&mut self, trouble: LinkTrouble, to: NodeId, now: Time) {
        self.contacts.troubles.note_failure(trouble, to, now);
    }

    /// Reports that a worker has not reached a member for a while, so that it is probed soon.
    pub fn report_suspect(&mut self, node: NodeId) {
        if let Some(member) = self.topology().and_then(|known| known.node(node)).cloned() {
            self.probes.invite(&member.address);
        }
    }

    /// Reports that a trial of a new connection has succeeded.
    pub fn report_connected(&mut self, to: NodeId) {
        self.contacts.troubles.note_connected(to);
    }

    /// The members to which new connections should succeed, because they answer on old ones.
    pub fn answering_members(&self) -> Vec<(NodeId, Address)> {
        let members = self.topology().into_iter().flat_map(|topology| &topology.nodes);
        let others = members.filter(|it| it.is_up && it.id != self.id());
        let answering = others.filter(|it| !self.contacts.unreachable().contains(&it.id));
        answering.map(|member| (member.id, member.address.clone())).collect()
    }

    /// Reports the wall clock, which only sets a floor for the tokens of locks.
    pub fn report_unix_seconds(&mut self, unix_seconds: u64) {
        self.observations.unix_seconds = unix_seconds;
    }

    /// Reports the copies that have differed from their sources, and the hand-over that the leader
    /// must cancel because of one.
    pub(crate) fn report_differences(
        &mut self,
        differences: &[MoveDifference],
        refused: Option<HandoverToken>,
        now: Time,
    ) {
        if self.differences != differences || self.report.stalled != refused {
            (self.differences, self.report.stalled) = (differences.to_vec(), refused);
            self.expedite_heartbeat(true, now);
            self.run_pending(now);
        }
    }

    /// The copies that have differed since the last command of an operator, each with its target.
    /// In format 2, a node knows only its own.
    pub fn move_differences(&self) -> Vec<(NodeId, MoveDifference)> {
        let Some(topology) = self.topology() else { return vec![] };
        let others = topology.groups.iter().filter(|group| group.primary != self.id());
        let heard = others.filter_map(|group| self.observations.heartbeat(group.primary));
        let reported =
            heard.flat_map(|heard| heard.fields.differences().map(|it| (heard.node, it)));
        let own = self.differences.iter().map(|difference| (self.id(), *difference));
        own.chain(reported).filter(|(_, it)| it.term == topology.settings_term).collect()
    }

    /// Announces that the node is about to exit.
    pub fn announce(&mut self, intent: Intent, now: Time) {
        let will_save =
            intent == Intent::Suspend || intent == Intent::Exit && self.restart.will_save;
        let intent = if intent == Intent::Suspend { Intent::Restart } else { intent };
        let has_changed = (self.report.intent, self.restart.will_save) != (intent, will_save);
        (self.report.intent, self.restart.will_save) = (intent, will_save);
        self.expedite_heartbeat(has_changed, now);
        self.run_pending(now);
    }

    /// Requests other settings or another placement, in place of an earlier request. The request
    /// ends with its term, whether or not it was granted.
    ///
    /// Errors: the settings need a newer format than the cluster has.
    pub fn request_settings(
        &mut self,
        request: SettingsRequest,
        now: Time,
    ) -> Result<(), FormatTooOld> {
        self.check_format(&request.settings, now)?;
        self.report.settings = Some(request);
        self.expedite_heartbeat(true, now);
        self.run_pending(now);
        Ok(())
    }

    /// Withdraws the request of [`request_settings`](Self::request_settings).
    pub fn withdraw_settings(&mut self, now: Time) {
        self.report.settings = None;
        self.expedite_heartbeat(true, now);
        self.run_pending(now);
    }

    /// Reports that a replica which is far behind has advanced.
    pub(crate) fn note_catch_up(&mut self, now: Time) {
        self.catching_up_at = Some(now);
    }

    /// A full link also delays heartbeats, so neither a replica that counts as down nor a missing
    /// majority ends this wait.
    fn awaits_catch_up(&self, topology: &Topology, now: Time) -> bool {
        let stays = |it: &NodeId| {
            self.observations.report(*it).is_none_or(|report| report.intent == Intent::Stay)
        };
        // A replica that counts as down is removed just before a spare takes its place.
        let may_get_successor =
            |group: &Group| group.replicas.is_empty() || group.replicas.iter().any(stays);
        self.catching_up_at.is_some_and(|at| now < at + timing::ROLE_RETURN_MAX)
            && topology.led_by(self.id()).is_some_and(may_get_successor)
    }

    /// Whether a node that has announced its exit still waits for others to take over its role or
    /// its vote, or to learn that it is suspended or that the cluster is stopped.
    /// `waited` is the time since the announcement.
    pub fn is_needed_before_exit(&self, waited: Duration, now: Time) -> bool {
        let Some(topology) = self.topology() else { return false };
        let is_late = waited >= timing::VOTE_RETURN_MAX;
        if self.is_stopped() {
            return !is_late && self.has_stop_to_announce(topology);
        }
        if self.awaits_catch_up(topology, now) {
            return waited < timing::CATCH_UP_MAX;
        }
        let others = || self.observations.live_heartbeats(now).filter(|it| it.node != self.id());
        // A replica that is not in sync yet may be so in a moment.
        let stays = |replica: &NodeId| {
            let report = self.observations.report(*replica);
            topology.is_up(*replica) && report.is_none_or(|report| report.intent == Intent::Stay)
        };
        let has_successor =
            topology.led_by(self.id()).is_some_and(|it| it.replicas.iter().any(stays));
        if is_late {
            return has_successor && waited < timing::ROLE_RETURN_MAX && !self.lacks_majority(now);
        }
        let informed = others().filter(|it| it.voters_term >= topology.voters_term);
        let is_replaced = topology.voter(self.voter()).is_none()
            && topology.is_majority(&informed.filter_map(|it| it.voter).collect());
        // A node whose disk is slow may be able to vote in a moment. A leader of the first release
        // takes no votes back.
        let has_heir = others().any(|it| it.report.intent == Intent::Stay)
            && others().all(|it| it.format >= format::WIDE);
        let needs_change =
            !is_replaced && has_heir || self.restart.awaits_mark(topology, self.id());
        has_successor || needs_change && !self.lacks_majority(now)
    }

    /// Reports whether a worker has stopped running. Such a node is marked as down.
    pub fn set_blocked(&mut self, is_blocked: bool, now: Time) {
        let has_changed = std::mem::replace(&mut self.is_blocked, is_blocked) != is_blocked;
        self.expedite_heartbeat(has_changed, now);
        self.run_pending(now);
    }

    /// Where other nodes reach this one. Messages are sent with this address.
    pub fn address(&self) -> &Address {
        &self.options.address
    }

    pub(crate) fn declared(&self) -> &Declarations {
        &self.options.declared
    }

    /// Changes the address of this node. It keeps its id, its role and its vote.
    pub fn set_address(&mut self, address: Address, now: Time) {
        let old = std::mem::replace(&mut self.options.address, address.clone());
        if old != address {
            self.standing.vouch_for(old, now);
            self.joining.set_address(address.clone());
            if let Backend::Store(store) = &mut self.backend {
                store.set_address(address);
            }
            (self.next_heartbeat, self.next_probe) = (now, now);
            self.run_pending(now);
        }
    }

    /// Reports the addresses that the [`SharedName`](super::SharedName) has now, in any order.
    pub fn set_resolved(&mut self, addresses: Vec<Address>, now: Time) {
        self.joining.set_resolved(addresses, now);
    }

    /// Reports which process has accepted a connection to an address. It may be this one.
    pub fn note_reached(&mut self, address: &Address, node: NodeId) {
        self.joining.note_reached(address, node);
    }
}
