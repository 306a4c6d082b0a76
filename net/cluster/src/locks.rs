//! Decides when a primary may change a lock, and with which fencing token (section 16 of
//! docs/internals/cluster.md).

pub(crate) mod quiet;
mod tokens;

pub use tokens::{FLOOR_MAX, TokenCounter, floor_at};
pub(crate) use tokens::{generation, generation_above};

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

/// The locks that become quiet when the settings change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockPause {
    /// Running jobs end.
    All,
    /// Only keys that were no locks before.
    NewPrefixes,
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
    /// The prefixes for which fewer slots are quiet, and these slots.
    pub spared: (Vec<String>, Vec<SlotRange>),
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
        has_prefix(key, &self.prefixes)
    }
}

#[inline]
fn has_prefix(key: &[u8], prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

impl LockPause {
    /// The pause that a change causes, and the longest time to live for which it waits.
    pub fn of_change(before: &Settings, after: &Settings) -> Option<(Self, u32)> {
        let new = LockRules::of(after)?;
        let Some(old) = LockRules::of(before) else { return Some((Self::All, new.ttl_max)) };
        // A higher floor says that owners of an earlier cluster may still run. And a failover in
        // `semi-sync` mode trusts the replicas, which may lack the locks from before the switch.
        if after.fields.lock_floor() > before.fields.lock_floor()
            || after.is_semi_sync && !before.is_semi_sync
        {
            return Some((Self::All, old.ttl_max));
        }
        let has_new_keys = new.prefixes.iter().any(|prefix| !old.covers(prefix.as_bytes()));
        has_new_keys.then_some((Self::NewPrefixes, old.ttl_max))
    }
}

impl LockView {
    /// Returns `None` if locks are off. `owned` is in ascending order.
    pub(crate) fn of(topology: &Topology, owned: Vec<SlotRange>) -> Option<Self> {
        let rules = LockRules::of(&topology.settings)?;
        let (quiet, spared) = (quiet::slots(topology), quiet::spared(topology));
        Some(Self { rules, generation: generation(topology), quiet, spared, owned })
    }

    /// Whether a lock, which is in `slot`, is neither granted nor renewed.
    pub fn is_quiet(&self, key: &[u8], slot: u16) -> bool {
        let (prefixes, fewer) = &self.spared;
        SlotRange::any_contains(if has_prefix(key, prefixes) { fewer } else { &self.quiet }, slot)
    }

    /// Checks whether a lock in this slot may be granted or renewed now. One check is enough, even
    /// if the node is suspended after it: an owner counts its time from the sending of its command.
    pub fn admit(
        &self,
        key: &[u8],
        slot: u16,
        lease_ends_at: Time,
        now: Time,
    ) -> Result<(), LockDenial> {
        if now >= lease_ends_at {
            Err(LockDenial::NoLease)
        } else if !SlotRange::any_contains(&self.owned, slot) {
            Err(LockDenial::NotOwned)
        } else if self.is_quiet(key, slot) {
            Err(LockDenial::Quiet)
        } else {
            Ok(())
        }
    }
}
