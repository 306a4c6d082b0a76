//! In a large cluster only voters hear all nodes. A survey passes their heartbeats on, so that any
//! node can judge the cluster (docs/internals/large-clusters.md).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::fields::Condition;
use crate::heartbeat::{Heartbeat, Intent, Silence};
use crate::ids::{ClusterId, Epoch, NodeId, Time};
use crate::observations::Observations;
use crate::room::plain_loads;
use crate::timing;
use crate::topology::Topology;
use crate::troubles::LinkTrouble;

/// The most heartbeats in a survey of the scope [`SurveyScope::Remarkable`].
const REMARKS_MAX: usize = 16;
/// The largest size of a survey, so that it fits into a message.
const BYTES_MAX: usize = 1 << 20;
/// A voter uses a survey for all queries within this time.
const REUSE_TIME: Duration = Duration::from_millis(50);

/// The heartbeats that a node asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurveyScope {
    /// Those that can change the verdict. Every node asks for them in each round of probes.
    Remarkable,
    /// Those of all nodes, for the command of an operator.
    All,
}

/// Recent heartbeats that a voter has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterSurvey {
    pub(crate) cluster: ClusterId,
    pub(crate) scope: SurveyScope,
    /// False if a heartbeat was left out that reports a problem.
    pub(crate) is_complete: bool,
    /// All nodes that are up have at least this epoch.
    pub(crate) oldest_epoch: Epoch,
    /// Each with its age.
    pub(crate) heartbeats: Vec<(Heartbeat, Duration)>,
}

/// How much a heartbeat matters to the verdict, most first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remark {
    /// Its sender does not do its work.
    Node,
    /// A link or a move fails.
    Link,
    /// It reports no failure, so a survey without it is still complete.
    Detail,
}

/// Creates the surveys of a voter.
#[derive(Debug, Default)]
pub(crate) struct Surveyor {
    /// When each node was last remarkable. Others must also hear that this has ended.
    remarkable_at: BTreeMap<NodeId, Time>,
    /// The last survey of each scope, and when it was made.
    last: [Option<(Arc<VoterSurvey>, Time)>; 2],
}

/// When a node last got surveys.
#[derive(Debug, Default)]
pub(crate) struct Surveyed {
    complete_at: Option<Time>,
    all_at: Option<Time>,
    /// After a long survey the node skips a round, so that problems do not overload the voters.
    next_query: Time,
}

impl Surveyed {
    pub fn note(&mut self, survey: &VoterSurvey, now: Time) {
        self.complete_at = survey.is_complete.then_some(now).or(self.complete_at);
        self.all_at = (survey.scope == SurveyScope::All).then_some(now).or(self.all_at);
        if survey.scope == SurveyScope::Remarkable && survey.heartbeats.len() > REMARKS_MAX / 4 {
            self.next_query = now + timing::PROBE_ROUND + timing::HEARTBEAT_INTERVAL;
        }
    }

    pub fn is_due(&self, now: Time) -> bool {
        now >= self.next_query
    }

    /// Whether the node has the heartbeats of a scope, and they are still recent.
    pub fn covers(&self, scope: SurveyScope, now: Time) -> bool {
        match scope {
            SurveyScope::Remarkable => {
                self.complete_at.is_some_and(|at| now < at + timing::LINK_TIMEOUT)
            }
            SurveyScope::All => self.all_at.is_some_and(|at| now < at + timing::PROBE_INTERVAL),
        }
    }
}

impl VoterSurvey {
    /// The approximate length of its message, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.heartbeats.iter().map(|(heartbeat, _)| bytes_of(heartbeat)).sum()
    }
}

impl Surveyor {
    pub fn survey(
        &mut self,
        scope: SurveyScope,
        topology: &Topology,
        heard: &Observations,
        now: Time,
    ) -> Arc<VoterSurvey> {
        let last = self.last[scope as usize].as_ref().filter(|(_, at)| now < *at + REUSE_TIME);
        if let Some((survey, _)) = last {
            return survey.clone();
        }
        let mut ranked = self.rank(topology, heard, now);
        if scope == SurveyScope::Remarkable {
            // Every node hears the voters itself.
            let is_voter = |it: &Heartbeat| it.voter.is_some_and(|id| topology.voter(id).is_some());
            ranked.retain(|(remark, heartbeat)| remark.is_some() && !is_voter(heartbeat));
        }
        ranked.sort_by_key(|(remark, _)| (remark.is_none(), *remark));
        let mut bytes = 0;
        let fitting = ranked.iter().take_while(|(_, heartbeat)| {
            bytes += bytes_of(heartbeat);
            bytes <= BYTES_MAX
        });
        let count = fitting.take([REMARKS_MAX, usize::MAX][scope as usize]).count();
        let pass_on = |(_, heartbeat): &(_, &Heartbeat)| {
            let mut copy = Heartbeat { silence: Silence::default(), ..Heartbeat::clone(heartbeat) };
            (copy.report.settings, copy.report.in_sync) = (None, None);
            let age = heard.age(heartbeat.node, now);
            (copy, Duration::from_millis(age.as_millis() as u64))
        };
        let is_problem =
            |(remark, _): &(Option<_>, _)| remark.is_some_and(|it| it < Remark::Detail);
        let survey = Arc::new(VoterSurvey {
            cluster: topology.cluster,
            scope,
            is_complete: !ranked.get(count).is_some_and(is_problem),
            oldest_epoch: heard.oldest_epoch(topology),
            heartbeats: ranked[..count].iter().map(pass_on).collect(),
        });
        self.last[scope as usize] = Some((survey.clone(), now));
        survey
    }

    /// All recent heartbeats, each with what is remarkable about it.
    fn rank<'a>(
        &mut self,
        topology: &Topology,
        heard: &'a Observations,
        now: Time,
    ) -> Vec<(Option<Remark>, &'a Heartbeat)> {
        self.remarkable_at.retain(|_, at| now < *at + 2 * timing::LINK_TIMEOUT);
        let pairs = topology
            .groups
            .iter()
            .flat_map(|group| group.in_sync.iter().map(|replica| [group.primary, *replica]));
        let is_uneven = |pair: &[NodeId; 2]| {
            let [primary, replica] = plain_loads(heard, *pair);
            primary.excess_over(replica) > 0
        };
        let uneven: BTreeSet<NodeId> = pairs.filter(is_uneven).flatten().collect();
        let rank = |heartbeat: &'a Heartbeat| {
            let node = heartbeat.node;
            let remark = remark(heartbeat).or(uneven.contains(&node).then_some(Remark::Detail));
            self.remarkable_at.extend(remark.map(|_| (node, now)));
            (remark.or(self.remarkable_at.get(&node).map(|_| Remark::Detail)), heartbeat)
        };
        heard.recent_heartbeats(now).map(rank).collect()
    }
}

fn remark(heartbeat: &Heartbeat) -> Option<Remark> {
    let Heartbeat { fields, report, .. } = heartbeat;
    if heartbeat.is_deaf || fields.condition() != Condition::default() {
        Some(Remark::Node)
    } else if fields.unreachable().next().is_some()
        || LinkTrouble::ALL.iter().any(|trouble| fields.troubled(*trouble).next().is_some())
        || fields.differences().next().is_some()
        || report.stalled.is_some()
    {
        Some(Remark::Link)
    } else {
        let is_claiming = heartbeat.node_term.is_none() && fields.claimed().is_some();
        (is_claiming || fields.followers().next().is_some() || report.intent == Intent::Restart)
            .then_some(Remark::Detail)
    }
}

/// An upper bound for the length of a heartbeat in a survey.
fn bytes_of(heartbeat: &Heartbeat) -> usize {
    let hot_slots = 18 * heartbeat.report.hot_slots.len();
    200 + heartbeat.address.len() + hot_slots + heartbeat.fields.bytes()
}
