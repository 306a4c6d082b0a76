//! The rules for locks with fencing tokens, which `locks.rs` and `plan/locks.rs` of `net/cluster`
//! implement.
//!
//! - A token is the generation in the granting node's topology, and a count within it. Here the
//!   epoch represents the generation: both rise whenever the slot gets another primary.
//! - A primary grants and renews only with a lease, and not while its slot is quiet.
//! - A change after which the primary may lack an acknowledged lock begins a quiet period. It lasts
//!   for the longest time to live and a lease, counted from when all nodes that are up know it.
//! - A quiet period that replaces another is at least as long. The locks that the first one waits
//!   for may be longer than the settings allow by then.
//! - A lower maximum begins a period without slots, for the same reason. A higher one, and the
//!   switch to `async`, begin none.
//! - A primary that returns with all of its saved locks begins no quiet period.
//! - A copy of a lock may end later than its original, but never earlier.
//!
//! There is one lock. Node 0 is its primary, node 1 the replica, and node 2 another group. A crash
//! is a node that takes no more steps. Hand-overs are atomic, because `cluster` checks their steps.
//!
//! In the steps, `s` is the state and `n` a node.

pub mod state;

use stateright::{Model, Property};

use crate::basics::Mistake::*;
use crate::basics::*;
use LockAction::*;
use state::*;

/// With one tick, no time could pass between the last renewal of a lease and a grant.
const LEASE_TICKS: u8 = 2;

/// The first argument is a node's number, and the second a time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockAction {
    Tick,
    // Clients. Renewals and releases may arrive late, and at any node.
    Acquire(usize, u8),
    Extend(usize, u8),
    SendRelease,
    Release(usize),
    // Nodes.
    Learn(usize),
    RenewLease(usize),
    Replicate(usize),
    // The leader and operators.
    MarkPrimaryDown,
    PromoteReplica,
    /// The primary saves, exits and returns. The argument says whether it can load its lock.
    Resume(bool),
    GiveUpGroup(usize),
    DropReplica,
    MoveSlot(usize),
    ChangeMode,
    LowerTtlMax,
    RaiseTtlMax,
    StartCountdown,
    EndQuiet,
}

/// One scenario for the model checker.
#[derive(Clone, Copy)]
pub struct Locks {
    pub budget: LockBudget,
    pub is_semi_sync: bool,
    pub ttl_max: u8,
    pub mistake: Mistake,
}

impl Model for Locks {
    type State = LockState;
    type Action = LockAction;

    fn init_states(&self) -> Vec<LockState> {
        let topology = LockTopology {
            epoch: 1,
            up: 0b111,
            primary: 0,
            replica: Some(1),
            is_semi_sync: self.is_semi_sync,
            ttl_max: self.ttl_max,
            quiet: None,
        };
        let newest = Token::default();
        let node = LockNode { view: topology, lease: 0, newest, stored: None, unconfirmed: None };
        vec![LockState {
            topology,
            countdown: None,
            nodes: [node; 3],
            owner: None,
            highest: Token::default(),
            released: None,
            has_had_two_owners: false,
            has_had_lower_token: false,
            budget: self.budget,
        }]
    }

    fn actions(&self, state: &LockState, actions: &mut Vec<LockAction>) {
        actions.extend([Tick, SendRelease, MarkPrimaryDown, PromoteReplica, DropReplica]);
        actions.extend([ChangeMode, LowerTtlMax, RaiseTtlMax, StartCountdown, EndQuiet]);
        actions.extend([Resume(true), Resume(false)]);
        for (n, node) in state.nodes.iter().enumerate() {
            let steps = [Release, Learn, RenewLease, Replicate, GiveUpGroup, MoveSlot];
            actions.extend(steps.map(|step| step(n)));
            actions.extend((1..=node.view.ttl_max).flat_map(|it| [Acquire(n, it), Extend(n, it)]));
        }
    }

    fn next_state(&self, state: &LockState, action: LockAction) -> Option<LockState> {
        let mut s = state.clone();
        match action {
            Tick => s.tick(),
            Acquire(n, ttl) => self.acquire(&mut s, n, ttl)?,
            Extend(n, ttl) => self.extend(&mut s, n, ttl)?,
            SendRelease => {
                spend(&mut s.budget.releases)?;
                s.released = Some(s.owner.take()?.token);
            }
            Release(n) => {
                require(s.nodes[n].view.primary == n)?;
                let (token, stored) = (s.released?, s.nodes[n].stored.take()?);
                require(stored.token == token || self.mistake == ReleaseIgnoresToken)?;
            }
            Learn(n) => learn(&mut s, n),
            RenewLease(n) => {
                // Voters do not require a current topology. Other nodes have no use for a lease.
                require(has(s.topology.up, n) && s.nodes[n].view.primary == n)?;
                s.nodes[n].lease = LEASE_TICKS;
            }
            Replicate(n) => self.replicate(&mut s, n)?,
            StartCountdown => self.start_countdown(&mut s)?,
            change => self.change_topology(&mut s, change)?,
        }
        Some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one owner at a time", |_, s: &LockState| !s.has_had_two_owners),
            Property::always("tokens grow", |_, s: &LockState| !s.has_had_lower_token),
        ]
    }
}

impl Locks {
    fn may_grant(&self, node: &LockNode, n: usize) -> bool {
        node.view.primary == n && (node.lease > 0 || self.mistake == GrantsWithoutLease)
    }

    fn acquire(&self, s: &mut LockState, n: usize, ttl: u8) -> Option<()> {
        spend(&mut s.budget.grants)?;
        let node = &mut s.nodes[n];
        require(self.may_grant(node, n) && !node.view.is_quiet() && node.stored.is_none())?;
        let epoch = if self.mistake == TokenLacksEpoch { 0 } else { node.view.epoch };
        let count = if epoch == node.newest.epoch { node.newest.count + 1 } else { 1 };
        node.newest = Token { epoch, count };
        let lock = Lock { token: node.newest, left: ttl };
        node.stored = Some(lock);
        answer(s, n, lock);
        Some(())
    }

    fn extend(&self, s: &mut LockState, n: usize, ttl: u8) -> Option<()> {
        spend(&mut s.budget.renewals)?;
        let node = &mut s.nodes[n];
        require(self.may_grant(node, n))?;
        require(!node.view.is_quiet() || self.mistake == RenewsWhileQuiet)?;
        let stored = node.stored.as_mut()?;
        stored.left = if self.mistake == RenewalShortens { ttl } else { stored.left.max(ttl) };
        let lock = Lock { left: ttl, ..*stored };
        answer(s, n, lock);
        Some(())
    }

    fn replicate(&self, s: &mut LockState, n: usize) -> Option<()> {
        let replica = s.nodes[n].view.replica.filter(|_| s.nodes[n].view.primary == n)?;
        require(s.nodes[replica].view.primary == n)?;
        s.nodes[replica].stored = self.copy(s.nodes[n].stored);
        s.nodes[n].unconfirmed.take().into_iter().for_each(|lock| s.acknowledge(lock));
        Some(())
    }

    fn copy(&self, lock: Option<Lock>) -> Option<Lock> {
        let left = |left| if self.mistake == CopyEndsEarly { left - 1 } else { left + 1 };
        lock.map(|lock| Lock { left: left(lock.left), ..lock }).filter(|copy| copy.left > 0)
    }

    fn start_countdown(&self, s: &mut LockState) -> Option<()> {
        let quiet = s.topology.quiet.filter(|_| s.countdown.is_none())?;
        let knows = |n: usize| !has(s.topology.up, n) || s.nodes[n].view.epoch >= quiet.term;
        require((0..s.nodes.len()).all(knows) || self.mistake == QuietCountsFromCommit)?;
        s.countdown = Some(quiet.duration);
        Some(())
    }

    fn change_topology(&self, s: &mut LockState, change: LockAction) -> Option<()> {
        let old = s.topology;
        let is_primary_up = has(old.up, old.primary);
        let is_free = |n| has(old.up, n) && n != old.primary && Some(n) != old.replica;
        s.topology.epoch += 1;
        match change {
            MarkPrimaryDown => {
                require(is_primary_up).and(spend(&mut s.budget.failures))?;
                s.topology.up &= !(1 << old.primary);
            }
            PromoteReplica => {
                s.topology.primary = s.topology.replica.take().filter(|_| !is_primary_up)?;
                if !old.is_semi_sync {
                    self.begin_quiet(s, old.ttl_max, AsyncFailoverIsNotQuiet);
                }
            }
            Resume(is_whole) => {
                require(is_primary_up).and(spend(&mut s.budget.restarts))?;
                let saved = s.nodes[old.primary];
                let stored = self.copy(saved.stored).filter(|_| is_whole);
                if !is_whole {
                    self.begin_quiet(s, old.ttl_max, PartialLoadIsNotQuiet);
                }
                let (view, newest) = (s.topology, Token::default());
                s.nodes[old.primary] =
                    LockNode { view, lease: 0, newest, stored, unconfirmed: None };
            }
            GiveUpGroup(n) => {
                require(!is_primary_up && is_free(n))?;
                (s.topology.primary, s.topology.replica, s.nodes[n].stored) = (n, None, None);
                self.begin_quiet(s, old.ttl_max, LostGroupIsNotQuiet);
            }
            DropReplica => {
                require(is_primary_up).and(spend(&mut s.budget.drops))?;
                s.topology.replica.take()?;
            }
            MoveSlot(n) => {
                require(is_primary_up && is_free(n)).and(spend(&mut s.budget.moves))?;
                s.nodes[n].stored = self.copy(s.nodes[old.primary].stored);
                (s.topology.primary, s.topology.replica) = (n, None);
                s.topology.quiet = old.quiet.filter(|_| self.mistake != MoveEndsQuiet);
                // The source is fenced until it has learned of the commit.
                learn(s, old.primary);
            }
            ChangeMode => {
                spend(&mut s.budget.mode_changes)?;
                s.topology.is_semi_sync = !old.is_semi_sync;
                if s.topology.is_semi_sync {
                    self.begin_quiet(s, old.ttl_max, ModeChangeIsNotQuiet);
                }
            }
            LowerTtlMax => {
                require(old.ttl_max > 1).and(spend(&mut s.budget.ttl_changes))?;
                s.topology.ttl_max = 1;
                self.begin_quiet(s, old.ttl_max, LowerTtlIsForgotten);
                s.topology.quiet.iter_mut().for_each(|period| period.has_slot = old.is_quiet());
            }
            RaiseTtlMax => {
                require(old.ttl_max == 1).and(spend(&mut s.budget.ttl_changes))?;
                s.topology.ttl_max = 3;
            }
            EndQuiet => {
                require(s.countdown.take()? == 0)?;
                s.topology.quiet = None;
            }
            other => unreachable!("{other:?} does not change the topology"),
        }
        Some(())
    }

    /// `omitted_by` is the mistake of not doing this.
    fn begin_quiet(&self, s: &mut LockState, ttl_max: u8, omitted_by: Mistake) {
        if self.mistake == omitted_by {
            return;
        }
        let own = ttl_max + if self.mistake == QuietIgnoresLease { 0 } else { LEASE_TICKS };
        let earlier = s.topology.quiet.filter(|_| self.mistake != QuietForgetsDuration);
        let duration = own.max(earlier.map_or(0, |quiet| quiet.duration));
        s.topology.quiet = Some(QuietPeriod { term: s.topology.epoch, duration, has_slot: true });
        s.countdown = None;
    }
}

/// Acknowledges a write, unless it must wait for the replica.
fn answer(s: &mut LockState, n: usize, lock: Lock) {
    let node = &mut s.nodes[n];
    match node.view.is_semi_sync && node.view.replica.is_some() {
        true => node.unconfirmed = Some(lock),
        false => s.acknowledge(lock),
    }
}

/// Applies the newest topology. A node that is no primary in it leaves its writes in doubt.
fn learn(s: &mut LockState, n: usize) {
    s.nodes[n].view = s.topology;
    if let Some(lock) = s.nodes[n].unconfirmed.take().filter(|_| s.topology.primary == n) {
        answer(s, n, lock);
    }
}
