//! The steps of primaries and replicas.

use super::Action::{self, *};
use super::Cluster;
use super::state::*;
use crate::basics::Mistake::*;
use crate::basics::*;

impl Cluster {
    pub(super) fn crash(&self, s: &mut State, n: usize) -> Option<()> {
        require(s.nodes[n].alive).and_then(|()| spend(&mut s.budget.crashes))?;
        s.nodes[n] = Node::default();
        Some(())
    }

    pub(super) fn write(&self, s: &mut State, n: usize) -> Option<()> {
        require(s.nodes[n].serves(n, self)).and_then(|()| spend(&mut s.budget.writes))?;
        s.written += 1;
        let value = if s.written == self.delete { 0 } else { s.written };
        s.nodes[n] =
            Node { position: s.written, value, logged: true, pending: s.written, ..s.nodes[n] };
        Some(())
    }

    pub(super) fn answer(&self, s: &mut State, p: usize) -> Option<()> {
        let node = &s.nodes[p];
        let sees_requested = self.mistake != WaitsForRecordedReplicasOnly;
        let set = if sees_requested { node.required_replicas(p) } else { node.group(p).in_sync };
        let set = if self.mistake == AddsBeforeWaiting {
            Node { candidate: None, ..*node }.required_replicas(p)
        } else {
            set
        };
        let is_pending = node.pending > s.acknowledged.max(s.given_up);
        let may_answer = node.is_primary(p) && self.may_serve(node) && is_pending;
        require(may_answer && s.all_confirm(p, set, node.pending))?;
        s.acknowledged = node.pending;
        Some(())
    }

    pub(super) fn apply(&self, s: &mut State, latest: Record, n: usize) -> Option<()> {
        let node = &mut s.nodes[n];
        require(node.alive && node.record.epoch < latest.epoch)?;
        let (was_primary, old_term) = (node.is_primary(n), node.group(n).term);
        node.record = latest;
        let (is_primary, term) = (node.is_primary(n), node.group(n).term);
        if is_primary && !was_primary {
            (node.history, node.began_at) = (Some(term), node.position);
        }
        if !is_primary && self.mistake != AnswersAfterDemotion {
            node.pending = 0;
        }
        node.requested = node.requested.filter(|_| term == old_term);
        node.candidate = node.candidate.filter(|_| term == old_term);
        // A primary does not wait for a node that has left its group.
        node.requested = node.requested.filter(|set| set & latest.spares == 0);
        let handover =
            latest.handover.filter(|(_, to)| is_primary && *to == Target::Slot(group_of(n)));
        node.import =
            node.import.filter(|(number, _)| handover.is_some_and(|current| current.0 == *number));
        Some(())
    }

    pub(super) fn renew_or_expire(
        &self,
        s: &mut State,
        latest: Record,
        action: Action,
        n: usize,
    ) -> Option<()> {
        let node = &mut s.nodes[n];
        let knows_term =
            node.record.node_terms[n] == latest.node_terms[n] || self.mistake == LeaseIgnoresTerm;
        require(
            node.alive
                && has(latest.up, n) == (action == Renew(n))
                && (knows_term || action == Expire(n)),
        )?;
        node.lease = action == Renew(n);
        Some(())
    }

    pub(super) fn follow(&self, s: &mut State, p: usize, r: usize) -> Option<()> {
        let (from, to) = (s.nodes[p], &mut s.nodes[r]);
        require(from.is_primary(p) && to.alive && !to.copying && to.group(r).primary == Some(p))?;
        if to.history == from.history || to.history.is_some() && to.position <= from.began_at {
            if to.position < from.position && from.logged {
                (to.value, to.logged) = (from.value, true);
            }
            (to.position, to.history) = (to.position.max(from.position), from.history);
        } else {
            require(!has(from.required_replicas(p), r) || self.mistake == CopiesIntoInSyncReplica)?;
            *to = Node { copying: true, position: 0, value: 0, logged: false, ..*to };
        }
        Some(())
    }

    pub(super) fn end_copy(&self, s: &mut State, p: usize, r: usize) -> Option<()> {
        let (from, to) = (s.nodes[p], &mut s.nodes[r]);
        require(from.is_primary(p) && to.copying && to.group(r).primary == Some(p))?;
        let Node { position, value, logged, history, .. } = from;
        *to = Node { copying: false, position, value, logged, history, ..*to };
        Some(())
    }

    pub(super) fn await_replica(&self, s: &mut State, p: usize, r: usize) -> Option<()> {
        let node = s.nodes[p];
        // The primary can give up a candidate at any time.
        if s.nodes[p].candidate.take().is_none() {
            require(node.is_primary(p) && node.requested.is_none() && s.all_confirm(p, 1 << r, 0))?;
            require(!has(node.group(p).in_sync | node.record.spares, r))?;
            s.nodes[p].candidate = Some((r, node.position));
        }
        Some(())
    }

    pub(super) fn request_in_sync(
        &self,
        s: &mut State,
        action: Action,
        p: usize,
        r: usize,
    ) -> Option<()> {
        let (node, replica) = (s.nodes[p], s.nodes[r]);
        let in_sync = node.group(p).in_sync;
        require(
            node.is_primary(p)
                && node.requested.is_none()
                && has(in_sync, r) != (action == Add(p, r)),
        )?;
        match action {
            Add(..) => {
                let (candidate, position) = s.nodes[p].candidate.take()?;
                require(candidate == r && s.all_confirm(p, 1 << r, position))?;
            }
            DropHealthy(..) => spend(&mut s.budget.drops)?,
            // The replica is gone, or it needs a full copy.
            _ => require(
                !replica.alive
                    || replica.history != node.history && replica.position > node.began_at,
            )?,
        }
        s.nodes[p].requested = Some(in_sync ^ 1 << r);
        s.reports.push(Report::InSync(group_of(p), node.group(p).term, in_sync ^ 1 << r));
        Some(())
    }

    pub(super) fn begin_import(&self, s: &mut State, t: usize) -> Option<()> {
        let (node, (number, target)) = (s.nodes[t], s.nodes[t].record.handover?);
        let source = node.record.owner.map_or(Some(t), |from| node.record.groups[from].primary)?;
        require(node.is_primary(t) && target == Target::Slot(group_of(t)))?;
        require(node.import != Some((number, source)))?;
        // In-sync replicas clear the slot before the import begins; all others need a full
        // copy later.
        require(s.all_confirm(t, node.required_replicas(t), 0))?;
        for n in (0..NODES)
            .filter(|n| group_of(*n) == group_of(t) && s.nodes[*n].alive)
            .collect::<Vec<_>>()
        {
            let is_spared = self.mistake == ImportClearsPrimaryOnly && n != t;
            let keeps = self.mistake == ImportClearsNothing || is_spared;
            let value = if keeps { s.nodes[n].value } else { 0 };
            let history =
                s.nodes[n].history.filter(|_| n == t || has(node.required_replicas(t), n));
            s.nodes[n] =
                Node { position: 0, value, logged: false, pending: 0, history, ..s.nodes[n] };
        }
        (s.nodes[t].import, s.nodes[t].complete) = (Some((number, source)), None);
        Some(())
    }

    pub(super) fn restart_import(&self, s: &mut State, t: usize) -> Option<()> {
        let node = &mut s.nodes[t];
        require(
            node.import.is_some()
                && (node.complete.is_none() || self.mistake == RestartsAfterReady),
        )?;
        spend(&mut s.budget.restarts)?;
        if self.mistake == RestartKeepsRecords {
            node.position = 0;
        } else {
            node.import = None;
        }
        Some(())
    }

    pub(super) fn import(&self, s: &mut State, t: usize) -> Option<()> {
        let (from, to) = (s.nodes[s.nodes[t].import?.1], &mut s.nodes[t]);
        require(from.alive && from.position > to.position)?;
        // The copy contains live records only; the log that follows it also contains
        // deletes.
        if to.position > 0 || from.value != 0 {
            (to.value, to.logged) = (from.value, true);
        }
        to.position = from.position;
        Some(())
    }

    pub(super) fn fence(&self, s: &mut State, n: usize) -> Option<()> {
        let (node, token) = (&s.nodes[n], s.nodes[n].record.token());
        let holder = match node.record.handover?.1 {
            Target::Role(r) => {
                require(group_of(r) == group_of(n) && has(node.group(n).in_sync, r)).map(|()| n)?
            }
            Target::Slot(_) => node.import.filter(|(_, source)| *source != n)?.1,
        };
        require(s.nodes[holder].is_primary(holder) && s.nodes[holder].record.token() == token)?;
        s.nodes[holder].fence = token;
        Some(())
    }

    pub(super) fn complete(&self, s: &mut State, t: usize) -> Option<()> {
        let (source, token) = (s.nodes[t].import?.1, s.nodes[t].record.token());
        let from = &s.nodes[source];
        require(
            source == t
                || from.alive && from.fence == token && from.position == s.nodes[t].position,
        )?;
        s.nodes[t].complete = token;
        Some(())
    }

    pub(super) fn report_ready(&self, s: &mut State, p: usize) -> Option<()> {
        let node = &s.nodes[p];
        let is_role = matches!(node.record.handover?.1, Target::Role(_));
        require(node.is_primary(p) && s.all_confirm(p, node.required_replicas(p), node.position))?;
        s.reports.push(Report::Ready(if is_role { node.fence? } else { node.complete? }));
        Some(())
    }
}
