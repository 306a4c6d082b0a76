//! Failovers, changes of in-sync sets and hand-overs in any order, with crashes, false suspicions,
//! and reports that are late, repeated or lost.
//!
//! Nodes 0 to 2 form one group, 3 and 4 another. One slot with one key is enough, because slots are
//! handed over as a whole. The control plane is one record that changes atomically, and a replica
//! receives its primary's log in order. A node that is cut off is a node that takes no step.
//!
//! In the steps, `s` is the state, `p` a primary, `r` a replica, `t` a target and `n` any node.

mod leader;
mod nodes;
pub mod state;

use std::collections::HashMap;

use stateright::{Model, Property};

use crate::basics::Mistake::*;
use crate::basics::*;
use Action::*;
use state::*;

/// Arguments are node numbers; the primary comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    // Faults.
    Crash(usize),
    Suspect(usize),
    DropHealthy(usize, usize),
    RestartImport(usize),
    // Clients and operators.
    Write(usize),
    Answer(usize),
    Move,
    Switch(usize),
    // Nodes.
    Await(usize, usize),
    Apply(usize),
    Renew(usize),
    Expire(usize),
    Follow(usize, usize),
    EndCopy(usize, usize),
    Add(usize, usize),
    Drop(usize, usize),
    BeginImport(usize),
    Import(usize),
    Fence(usize),
    Complete(usize),
    ReportReady(usize),
    // The leader.
    MarkDown(usize),
    Readmit(usize),
    Promote(usize),
    HandleReport(Report),
    Cancel,
    GiveUp(usize),
    Reassign,
    ChangeMembership(usize),
}

/// One scenario for the model checker.
#[derive(Clone, Copy)]
pub struct Cluster {
    pub budget: Budget,
    /// Nodes that do not exist.
    pub absent: NodeSet,
    /// Nodes that can fail.
    pub faulty: NodeSet,
    /// The number of the write that deletes the key.
    pub delete: u8,
    /// Whether a node needs a lease to serve, as with `--without-majority stop`.
    pub leases: bool,
    pub mistake: Mistake,
}

impl Model for Cluster {
    type State = State;
    type Action = Action;
    fn init_states(&self) -> Vec<State> {
        let groups = [(0, 0b00110), (3, 0b10000)].map(|(p, others): (usize, NodeSet)| Group {
            primary: (!has(self.absent, p)).then_some(p),
            in_sync: others & !self.absent,
            term: 0,
        });
        let record =
            Record { up: 0b11111 & !self.absent, groups, owner: Some(0), ..Record::default() };
        let nodes = std::array::from_fn(|n| match has(self.absent, n) {
            true => Node::default(),
            false => Node { alive: true, lease: true, record, history: Some(0), ..Node::default() },
        });
        vec![State {
            record,
            nodes,
            reports: vec![],
            written: 0,
            acknowledged: 0,
            given_up: 0,
            budget: self.budget,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let of_nodes = [
            Write,
            Answer,
            Switch,
            Apply,
            Renew,
            Expire,
            BeginImport,
            Import,
            Fence,
            Complete,
            ReportReady,
            MarkDown,
            Readmit,
            Promote,
            ChangeMembership,
            RestartImport,
        ];
        let of_pairs = [Follow, EndCopy, Await, Add, Drop];
        for n in (0..NODES).filter(|n| !has(self.absent, *n)) {
            let others = (0..NODES)
                .filter(|r| *r != n && group_of(*r) == group_of(n) && !has(self.absent, *r));
            actions.extend(of_nodes.map(|action| action(n)));
            actions.extend(others.clone().flat_map(|r| of_pairs.map(|action| action(n, r))));
            if has(self.faulty, n) {
                actions.extend(
                    [Crash(n), Suspect(n)].into_iter().chain(others.map(|r| DropHealthy(n, r))),
                );
            }
        }
        actions.extend([Move, Cancel, GiveUp(0), GiveUp(1), Reassign]);
        actions.extend(state.reports.iter().map(|report| HandleReport(*report)));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        self.step(&mut state, action)?;
        state.canonicalize(self.mistake != Nothing);
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn serving(m: &Cluster, s: &State) -> Vec<Node> {
            // Without leases, a deposed primary serves until it learns the newest record.
            let counts = |n: &usize| m.leases || s.nodes[*n].record == s.record;
            (0..NODES)
                .filter(|n| s.nodes[*n].serves(*n, m) && counts(n))
                .map(|n| s.nodes[n])
                .collect()
        }
        vec![
            Property::always("at most one node serves the slot", |m, s| serving(m, s).len() <= 1),
            Property::always("no acknowledged write is lost", |m, s| {
                serving(m, s).iter().all(|n| !n.copying && n.position >= s.acknowledged)
            }),
            Property::always("no stale value comes back", |m, s| {
                serving(m, s)
                    .iter()
                    .all(|n| n.value == 0 || n.value >= s.acknowledged && n.value > s.given_up)
            }),
        ]
    }
}

impl Cluster {
    fn may_serve(&self, node: &Node) -> bool {
        node.lease || !self.leases
    }

    fn may_replace(&self, node: &Node) -> bool {
        !node.lease || !self.leases
    }

    /// Applies an action, or returns `None` if it is not enabled. The leader's changes to `next`
    /// are committed last.
    fn step(&self, s: &mut State, action: Action) -> Option<()> {
        let latest = s.record;
        let mut next = Record { epoch: latest.epoch + 1, ..latest };
        match action {
            Crash(n) => self.crash(s, n),
            Write(n) => self.write(s, n),
            Answer(p) => self.answer(s, p),
            Apply(n) => self.apply(s, latest, n),
            Renew(n) | Expire(n) => self.renew_or_expire(s, latest, action, n),
            Follow(p, r) => self.follow(s, p, r),
            EndCopy(p, r) => self.end_copy(s, p, r),
            Await(p, r) => self.await_replica(s, p, r),
            Add(p, r) | Drop(p, r) | DropHealthy(p, r) => self.request_in_sync(s, action, p, r),
            BeginImport(t) => self.begin_import(s, t),
            RestartImport(t) => self.restart_import(s, t),
            Import(t) => self.import(s, t),
            Fence(n) => self.fence(s, n),
            Complete(t) => self.complete(s, t),
            ReportReady(p) => self.report_ready(s, p),
            Suspect(n) | MarkDown(n) | Readmit(n) => {
                self.mark_up_or_down(s, latest, &mut next, action, n)
            }
            Promote(r) => self.promote(s, latest, &mut next, r),
            HandleReport(Report::InSync(group, term, set)) => {
                self.take_in_sync(latest, &mut next, group, term, set)
            }
            HandleReport(Report::Ready(Token(token))) => self.commit(latest, &mut next, token),
            Move | Reassign => self.begin_move(s, latest, &mut next, action),
            ChangeMembership(r) => self.change_membership(s, latest, &mut next, r),
            Switch(r) => self.begin_switch(s, latest, &mut next, r),
            Cancel => self.cancel(latest, &mut next),
            GiveUp(g) => self.give_up(s, latest, &mut next, g),
        }?;
        if next != (Record { epoch: next.epoch, ..latest }) {
            s.record = next;
        }
        Some(())
    }
}

/// Counts the states that cannot recover to a serving node while the two groups cannot reach each
/// other.
pub fn count_stuck(model: &Cluster) -> usize {
    let (mut indexes, mut before, mut states) = (HashMap::new(), vec![vec![]], model.init_states());
    indexes.insert(states[0].clone(), 0);
    for at in 0.. {
        let Some(state) = states.get(at).cloned() else { break };
        for (action, next) in model.next_steps(&state) {
            let index = *indexes.entry(next.clone()).or_insert(states.len());
            if index == states.len() {
                states.push(next);
                before.push(vec![]);
            }
            let is_certain = !matches!(
                action,
                Crash(_) | Suspect(_) | DropHealthy(..) | Write(_) | Move | Switch(_)
            );
            if is_certain && !matches!(action, Import(_) | Fence(_)) {
                before[index].push(at);
            }
        }
    }
    let serves =
        |s: &State| s.record.handover.is_none() && (0..NODES).any(|n| s.nodes[n].serves(n, model));
    let mut found: Vec<usize> = (0..states.len()).filter(|at| serves(&states[*at])).collect();
    let mut is_good = vec![false; states.len()];
    while let Some(at) = found.pop() {
        if !std::mem::replace(&mut is_good[at], true) {
            found.extend(&before[at]);
        }
    }
    is_good.iter().filter(|good| !**good).count()
}
