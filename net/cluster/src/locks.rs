//! Decides when a primary may change a lock, and with which fencing token (section 16 of
//! docs/internals/cluster.md).

pub(crate) mod quiet;
mod tokens;

pub(crate) use tokens::generation;
pub use tokens::{FLOOR_MAX, TokenCounter, floor_at};

use crate::ids::{NodeId, Time};
use crate::topology::{Settings, SlotRange, Topology};

/// The settings that say which keys are locks, and which commands they accept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockRules {
    /// The keys that start with one of these are locks.
    pub prefixes: Vec<String>,
    /// The longest time to live, in seconds.
    pub ttl_max: u32,
}

/// What the workers of a node need to execute lock commands, from one topology.
///
/// For each command, read the end of the lease first and the newest view second, then call
/// [`LockView::admit`]. In the other order, a new lease could be used for a role that the node has
/// lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockView {
    /// Which keys are locks.
    pub rules: LockRules,
    /// The upper part of the tokens that this node grants.
    pub generation: u64,
    /// The quiet slots of the whole cluster, in ascending order.
    pub quiet: Vec<SlotRange>,
    /// Includes fenced slots: a fence waits for the commands that workers have accepted before it.
    pub(crate) owned: Vec<SlotRange>,
}

/// Why a node does not execute a lock command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockDenial {
    /// No majority has confirmed this node recently, so it may have been replaced.
    NoLease,
    /// The slot has another primary.
    NotOwned,
    /// A lock that this node lacks may still have an owner. Releases are safe.
    Quiet,
}

/// Whether the node may have granted locks whose replies still wait for replicas.
pub(crate) fn delays_grants(topology: &Topology, node: NodeId) -> bool {
    let settings = &topology.settings;
    settings.is_semi_sync && settings.fields.has_locks() && topology.led_by(node).is_some()
}

impl LockRules {
    /// Returns `None` if the settings have no lock prefix.
    pub fn of(settings: &Settings) -> Option<Self> {
        let (prefixes, ttl_max) = (settings.fields.lock_prefixes(), settings.fields.lock_ttl_max());
        (!prefixes.is_empty()).then_some(Self { prefixes, ttl_max })
    }

    /// Whether the key is a lock.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    }
}

impl LockView {
    /// Returns `None` if locks are off. `owned` is in ascending order.
    pub(crate) fn of(topology: &Topology, owned: Vec<SlotRange>) -> Option<Self> {
        let rules = LockRules::of(&topology.settings)?;
        Some(Self { rules, generation: generation(topology), quiet: quiet::slots(topology), owned })
    }

    /// Checks whether a lock in this slot may be granted or renewed now. One check is enough, even
    /// if the node is suspended after it: an owner counts its time from the sending of its command.
    pub fn admit(&self, slot: u16, lease_ends_at: Time, now: Time) -> Result<(), LockDenial> {
        if now >= lease_ends_at {
            Err(LockDenial::NoLease)
        } else if !SlotRange::any_contains(&self.owned, slot) {
            Err(LockDenial::NotOwned)
        } else if SlotRange::any_contains(&self.quiet, slot) {
            Err(LockDenial::Quiet)
        } else {
            Ok(())
        }
    }
}
