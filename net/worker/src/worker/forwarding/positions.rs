//! Finds out how recent this node is as a replica: asks the primary for the positions of its log,
//! and watches the replication links reach them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringcache_cluster::Time;
use ringcache_replication::counters::ReceiverCounters;

use super::LocalCluster;
use super::links::ForwardLinks;
use crate::forwarding::frame::{ForwardHeader, ForwardKind, InvalidFrame};
use crate::forwarding::payloads::parse_positions;
use crate::limits::FORWARD_REDIAL_PAUSE;
use crate::worker::Local;

/// The links from the primary at its last answer, by shard. Any worker can own them. A link that
/// has closed keeps its last position, which the records still have.
#[derive(Default)]
pub(super) struct Positions(Vec<Option<Arc<ReceiverCounters>>>);

impl Positions {
    /// Sends a check if one is due. Its number is its time.
    pub fn ask(cluster: &mut LocalCluster, links: &mut ForwardLinks, local: &Local) {
        let LocalCluster { routing, routes, router, .. } = cluster;
        if let (Some(primary), Some(rules)) = (&routes.followed, &routes.reads)
            && router.replica.due_at().is_some_and(|due_at| due_at <= router.now)
            && let Some(link) = links.reach(primary, routing, (local.number, local.at))
            && link.has_room()
            && router.replica.next_check(router.now, rules)
        {
            let number = router.now.as_nanos() as u64;
            let header = ForwardHeader::new(ForwardKind::Positions, number, routes.epoch);
            header.push(&[], &mut link.output.output);
        }
    }

    /// The time until [`Positions::ask`] has work.
    pub fn next_timeout(cluster: &LocalCluster) -> Option<Duration> {
        let due_at = cluster.routes.followed.as_ref().and(cluster.router.replica.due_at())?;
        Some(due_at.checked_sub(cluster.router.now).unwrap_or(FORWARD_REDIAL_PAUSE))
    }

    /// Accepts the primary's answer.
    pub fn handle_answer(
        &mut self,
        (header, payload): (ForwardHeader, &[u8]),
        cluster: &mut LocalCluster,
        local: &Local,
    ) -> Result<(), InvalidFrame> {
        let source = cluster.routes.followed.as_ref().zip(local.shared.replication.as_ref());
        let Some((primary, replication)) = source.filter(|_| !payload.is_empty()) else {
            return Ok(());
        };
        let positions = parse_positions(payload)?;
        self.0 = vec![None; positions.len() - 1];
        // The newest link of a shard comes last.
        for (shard, counters) in replication.links.receivers(primary.node.0.into()) {
            self.0
                .get_mut(usize::from(shard))
                .into_iter()
                .for_each(|it| *it = Some(counters.clone()));
        }
        let sent_at = Time::from_nanos(header.number);
        cluster.router.replica.handle_positions(sent_at, header.epoch, positions);
        self.note_reached(cluster, local);
        Ok(())
    }

    /// Call this before the reads of a turn. Cost: a branch, unless an answer is not reached yet.
    #[inline]
    pub fn note_reached(&self, cluster: &mut LocalCluster, local: &Local) {
        cluster.router.replica.note_reached(|at| match at.checked_sub(1) {
            None => Some(local.shared.engine.flushed().0),
            // A link has no position during a full copy.
            Some(shard) => Some(self.0.get(shard)?.as_ref()?.position.load(Ordering::Acquire))
                .filter(|position| *position != 0),
        });
    }
}
