//! How a node learns what it does not hear itself (docs/internals/large-clusters.md).

use super::{ClusterMessage, ClusterNode};
use crate::ids::{Address, Time};
use crate::survey::{SurveyScope, VoterSurvey};
use crate::topology::Topology;
use crate::{format, timing};

impl ClusterNode {
    /// Whether every node sends its heartbeats to all others.
    pub(crate) fn is_full_mesh(&self, topology: &Topology) -> bool {
        topology.format < format::LARGE || topology.nodes.len() <= self.options.probes + 1
    }

    /// Whether this node exchanges heartbeats with all others.
    pub(crate) fn probes_all(&self, topology: &Topology) -> bool {
        self.votes_since.is_some() || self.is_full_mesh(topology)
    }

    /// Like [`Self::probes_all`], but false for a new voter until all nodes had time to reach it.
    pub(super) fn hears_all(&self, topology: &Topology, now: Time) -> bool {
        self.is_full_mesh(topology)
            || self.votes_since.is_some_and(|since| now >= since + timing::FAILURE_TIMEOUT)
    }

    /// Whether this node has recent heartbeats of a scope, from their senders or from a voter.
    pub fn has_surveyed(&self, scope: SurveyScope, now: Time) -> bool {
        self.topology().is_none_or(|known| self.hears_all(known, now))
            || self.surveyed.covers(scope, now)
    }

    /// Asks a voter for the heartbeats of a scope, unless this node hears them itself. The voters
    /// that answer take turns. Returns whether one was asked.
    pub fn request_survey(&mut self, scope: SurveyScope, now: Time) -> bool {
        self.ask_for_survey(scope, |_| true, now)
    }

    pub(super) fn ask_for_survey(
        &mut self,
        scope: SurveyScope,
        may_ask: impl Fn(&Address) -> bool,
        now: Time,
    ) -> bool {
        let Some(topology) = self.topology().filter(|it| !self.hears_all(it, now)) else {
            return false;
        };
        let voters = topology.voters.iter().map(|voter| self.contacts.address_of(voter));
        let answers = |at: &&Address| self.contacts.has_just_answered(at, now);
        let others = voters.filter(|at| **at != self.options.address && may_ask(at));
        let answering: Vec<Address> = others.filter(answers).cloned().collect();
        let chosen = answering.get(self.random.next() as usize % answering.len().max(1));
        chosen.inspect(|to| self.send(to, ClusterMessage::SurveyQuery(scope))).is_some()
    }

    pub(super) fn answer_survey_query(&mut self, from: &Address, scope: SurveyScope, now: Time) {
        let Some(topology) = self.topology().filter(|it| self.hears_all(it, now)).cloned() else {
            return;
        };
        let survey = self.surveyor.survey(scope, &topology, &self.observations, now);
        if scope == SurveyScope::Remarkable || self.news.may_answer(survey.bytes(), now) {
            self.send(from, ClusterMessage::Survey(survey));
        }
    }

    pub(super) fn receive_survey(&mut self, survey: &VoterSurvey, now: Time) {
        // A voter plans with the parts of heartbeats that a survey leaves out.
        let is_wanted = |known: &&_| !self.hears_all(known, now);
        let known = self.topology().map(|known| &**known).filter(is_wanted);
        if known.is_none_or(|known| known.cluster != survey.cluster) {
            return;
        }
        self.surveyed.note(survey, now);
        self.observations.record_oldest_epoch(survey.oldest_epoch);
        for (heartbeat, age) in &survey.heartbeats {
            self.observations.record_relayed(heartbeat, now.saturating_sub(*age));
            // Only one end of a link probes it, but the clients of both need to know.
            if heartbeat.fields.unreachable().any(|node| node == self.id()) {
                self.probes.invite(&heartbeat.address);
            }
        }
    }
}
