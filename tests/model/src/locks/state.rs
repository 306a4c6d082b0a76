//! The state of the model of locks. Times are the ticks that are left.

use crate::basics::{Epoch, NodeSet};

/// A fencing token. Tokens compare by their epoch first, which represents the generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    pub epoch: Epoch,
    pub count: u8,
}

/// A lock as a node stores it, or as its owner believes in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lock {
    pub token: Token,
    pub left: u8,
}

/// A time in which the slot grants and renews nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct QuietPeriod {
    pub term: Epoch,
    pub duration: u8,
    /// Without the slot, the period only makes a later one last at least as long.
    pub has_slot: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LockTopology {
    pub epoch: Epoch,
    pub up: NodeSet,
    pub primary: usize,
    /// The replica that is in sync.
    pub replica: Option<usize>,
    pub is_semi_sync: bool,
    pub ttl_max: u8,
    pub quiet: Option<QuietPeriod>,
}

impl LockTopology {
    pub fn is_quiet(&self) -> bool {
        self.quiet.is_some_and(|period| period.has_slot)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LockNode {
    pub view: LockTopology,
    pub lease: u8,
    /// The last token that this node has created.
    pub newest: Token,
    pub stored: Option<Lock>,
    /// A grant or renewal that waits for the replica, with the time since it was sent deducted.
    pub unconfirmed: Option<Lock>,
}

/// How often each event may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockBudget {
    pub grants: u8,
    pub renewals: u8,
    pub releases: u8,
    pub failures: u8,
    pub restarts: u8,
    pub drops: u8,
    pub moves: u8,
    pub mode_changes: u8,
    pub ttl_changes: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LockState {
    pub topology: LockTopology,
    /// The leader's timer for the quiet period, once it runs.
    pub countdown: Option<u8>,
    pub nodes: [LockNode; 3],
    /// The client that may act as the owner.
    pub owner: Option<Lock>,
    /// The highest token with which a client has acted.
    pub highest: Token,
    /// The last token whose owner has sent its release.
    pub released: Option<Token>,
    pub has_had_two_owners: bool,
    pub has_had_lower_token: bool,
    pub budget: LockBudget,
}

impl LockState {
    /// Tells a client that it owns `lock`.
    pub fn acknowledge(&mut self, lock: Lock) {
        if self.released == Some(lock.token) {
            return;
        }
        let same = self.owner.filter(|owner| owner.token == lock.token);
        self.has_had_two_owners |= self.owner.is_some() && same.is_none();
        self.has_had_lower_token |= lock.token < self.highest;
        self.highest = lock.token;
        self.owner = Some(Lock { left: lock.left.max(same.map_or(0, |owner| owner.left)), ..lock });
    }

    /// Lets one tick pass.
    pub fn tick(&mut self) {
        let age = |lock: &mut Option<Lock>| {
            *lock = lock.filter(|it| it.left > 1).map(|it| Lock { left: it.left - 1, ..it });
        };
        age(&mut self.owner);
        for node in &mut self.nodes {
            age(&mut node.stored);
            age(&mut node.unconfirmed);
            node.lease = node.lease.saturating_sub(1);
        }
        self.countdown = self.countdown.map(|left| left.saturating_sub(1));
    }
}
