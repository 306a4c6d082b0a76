//! Planning rules for locks: the generation of tokens, and quiet periods (section 16 of
//! docs/internals/cluster.md).

use super::View;
use crate::locks::{self, LockPause, LockRules, quiet};
use crate::topology::{Group, SlotRange, Topology};

/// Completes any change with its consequences for locks. It compares the two topologies, so that a
/// new rule that replaces a primary makes slots quiet unless it is known to keep their locks.
pub(super) fn follow(view: &View<'_>, next: &mut Topology) {
    let (old, unix_seconds) = (view.topology, view.observations.unix_seconds);
    let (before, after) = (&old.settings, &next.settings);
    if !before.fields.has_locks() && !after.fields.has_locks() {
        // A floor that is set now must still count after it is lowered.
        if before.fields.lock_floor() > after.fields.lock_floor() {
            raise_generation(old, next, unix_seconds);
        }
        return;
    }
    if LockRules::of(before) != LockRules::of(after)
        || before.fields.lock_floor() != after.fields.lock_floor()
        || before.is_semi_sync != after.is_semi_sync
    {
        return follow_settings(old, next, unix_seconds);
    }
    let (mut has_new_primary, mut lost) = (false, vec![]);
    for (range, former) in old.slots.ranges() {
        let former = former.and_then(|id| old.group(id));
        for (range, present) in next.slots.within(range) {
            let present = present.and_then(|id| next.group(id));
            if former.map(|it| it.primary) != present.map(|it| it.primary) {
                has_new_primary = true;
                lost.extend(may_lose_locks(view, former, present).then_some(range));
            }
        }
    }
    if has_new_primary {
        raise_generation(old, next, unix_seconds);
    }
    if !lost.is_empty() {
        quiet::begin(next, &lost, old.settings.fields.lock_ttl_max());
    }
}

/// Pauses the locks that other settings put in doubt.
fn follow_settings(old: &Topology, next: &mut Topology, unix_seconds: u64) {
    raise_generation(old, next, unix_seconds);
    let (before, after) = (&old.settings.fields, &next.settings.fields);
    match LockPause::of_change(&old.settings, &next.settings) {
        Some((LockPause::All, ttl_max)) => quiet::begin(next, &[SlotRange::ALL], ttl_max),
        Some((LockPause::NewPrefixes, ttl_max)) => {
            quiet::begin_except(next, before.lock_prefixes(), ttl_max)
        }
        // Earlier locks outlive the setting that has allowed them.
        None if !after.has_locks() || after.lock_ttl_max() < before.lock_ttl_max() => {
            quiet::begin(next, &[], before.lock_ttl_max())
        }
        None => {}
    }
}

/// Whether the new primary of some slots may lack a lock that the former one has acknowledged.
fn may_lose_locks(view: &View<'_>, former: Option<&Group>, present: Option<&Group>) -> bool {
    let old = view.topology;
    // Slots without a group became quiet when they lost it.
    let Some(former) = former else { return false };
    let Some(present) = present else { return true };
    let is_move = former.id != present.id;
    let is_hand_over = old.is_up(former.primary);
    let is_heir = former.in_sync.contains(&present.primary);
    let heard = view.observations.heartbeat(present.primary);
    let restart = heard.and_then(|heartbeat| heartbeat.fields.restart_report());
    let is_resumed =
        restart.is_some_and(|it| it.claimed == Some(former.primary) && it.has_all_locks);
    !(is_move || is_resumed || is_heir && (is_hand_over || old.settings.is_semi_sync))
}

/// After a recovery: begins a new generation if the cluster has ever had one, and makes all slots
/// quiet if locks are on.
pub(crate) fn distrust_all(old: &Topology, next: &mut Topology, unix_seconds: u64) {
    let rules = LockRules::of(&old.settings);
    // Locks that are off here may have been on in the epochs that a recovery skips.
    let has_generation = old.fields.lock_generation() > 0 || old.settings.fields.lock_floor() > 0;
    if rules.is_some() || has_generation {
        raise_generation(old, next, unix_seconds);
    }
    if let Some(rules) = rules {
        quiet::begin(next, &[SlotRange::ALL], rules.ttl_max);
    }
}

/// Each epoch may raise it once, so epochs that a recovery skips count too. The clock helps when
/// `old` is from a restored copy, and later topologies are forgotten.
fn raise_generation(old: &Topology, next: &mut Topology, unix_seconds: u64) {
    let by_clock = locks::generation_above(locks::floor_at(unix_seconds));
    let by_epoch = locks::generation(old) + (next.epoch - old.epoch);
    next.fields.set_lock_generation(by_epoch.max(by_clock));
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
        raise_generation(view.topology, next, view.observations.unix_seconds);
    }
    is_scarce
}
