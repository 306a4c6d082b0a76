//! Planning rules for locks: the generation of tokens, and quiet periods (section 16 of
//! docs/internals/cluster.md).

use super::View;
use crate::locks::{self, LockRules, quiet};
use crate::topology::{Group, SlotRange, Topology};

/// Completes any change with its consequences for locks. It compares the two topologies, so that a
/// new rule that replaces a primary makes slots quiet unless it is known to keep their locks.
pub(super) fn follow(old: &Topology, next: &mut Topology) {
    let (before, after) = (&old.settings, &next.settings);
    if !before.fields.has_locks() && !after.fields.has_locks() {
        // A floor that is set now must still count after it is lowered.
        if before.fields.lock_floor() > after.fields.lock_floor() {
            raise_generation(old, next);
        }
        return;
    }
    if LockRules::of(before) != LockRules::of(after)
        || before.fields.lock_floor() != after.fields.lock_floor()
        || before.is_semi_sync != after.is_semi_sync
    {
        return distrust_all(old, next);
    }
    let (mut has_new_primary, mut lost) = (false, vec![]);
    for (range, former) in old.slots.ranges() {
        let former = former.and_then(|id| old.group(id));
        for (range, present) in next.slots.within(range) {
            let present = present.and_then(|id| next.group(id));
            if former.map(|it| it.primary) != present.map(|it| it.primary) {
                has_new_primary = true;
                lost.extend(Some(range).filter(|_| may_lose_locks(old, former, present)));
            }
        }
    }
    if has_new_primary {
        raise_generation(old, next);
    }
    if !lost.is_empty() {
        quiet::begin(next, lost, old.settings.fields.lock_ttl_max());
    }
}

/// Whether the new primary of some slots may lack a lock that the former one has acknowledged.
fn may_lose_locks(old: &Topology, former: Option<&Group>, present: Option<&Group>) -> bool {
    // Slots without a group became quiet when they lost it.
    let Some(former) = former else { return false };
    let Some(present) = present else { return true };
    let is_move = former.id != present.id;
    let is_hand_over = old.is_up(former.primary);
    let is_heir = former.in_sync.contains(&present.primary);
    !(is_move || is_heir && (is_hand_over || old.settings.is_semi_sync))
}

/// Begins a new generation if the cluster has ever had one, and makes all slots quiet if locks are
/// on before or after the change.
pub(crate) fn distrust_all(old: &Topology, next: &mut Topology) {
    let with_locks = [&old.settings, &next.settings].map(LockRules::of).into_iter().flatten();
    let ttl_max = with_locks.map(|rules| rules.ttl_max).max();
    // Locks that are off here may have been on in the epochs that a recovery skips.
    let has_generation = old.fields.lock_generation() > 0 || old.settings.fields.lock_floor() > 0;
    if ttl_max.is_some() || has_generation {
        raise_generation(old, next);
    }
    if let Some(ttl_max) = ttl_max {
        quiet::begin(next, vec![SlotRange::ALL], ttl_max);
    }
}

/// Each epoch may raise it once, so epochs that a recovery skips count too.
fn raise_generation(old: &Topology, next: &mut Topology) {
    next.fields.set_lock_generation(locks::generation(old) + (next.epoch - old.epoch));
}

/// Ends the quiet period when its time has passed.
pub(super) fn end_quiet(view: &View<'_>, next: &mut Topology) -> bool {
    let Some(period) = next.fields.quiet_period() else { return false };
    let is_over = view.observations.time_in_quiet(period.term, view.now) >= period.duration;
    if is_over {
        next.fields.set_quiet_period(None);
    }
    is_over
}

/// Begins a new generation when a node is about to run out of tokens.
pub(super) fn renew_tokens(view: &View<'_>, next: &mut Topology) -> bool {
    let mut reported = view.live().filter_map(|heartbeat| heartbeat.fields.scarce_generation());
    let is_scarce = reported.any(|scarce| scarce == locks::generation(view.topology));
    if is_scarce {
        raise_generation(view.topology, next);
    }
    is_scarce
}
