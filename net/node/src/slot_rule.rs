//! The rule of `--client-hashing` by which this process finds the slot of a key.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringcache_cluster::SlotRule;
use ringcache_engine::{KeyHasher, Slot};

/// How long a start waits for the rule of a running cluster. The other nodes may only be started
/// when this one is ready, so it cannot wait for good.
pub const WAIT_MAX: Duration = Duration::from_secs(1);

static OWN: OnceLock<SlotRule> = OnceLock::new();
static IS_DEFERRED: AtomicBool = AtomicBool::new(false);

/// Call this once, before the first key is hashed.
///
/// Errors: the rule is one of a later release.
pub fn set(text: &str) -> Result<(), String> {
    let rule = SlotRule::parse(text)?;
    let rule = OWN.get_or_init(|| rule);
    KeyHasher::set_slot_function(|key| Slot(rule.slot(key)));
    Ok(())
}

/// Call this instead of [`set`] in a proxy whose cluster does not answer. It has no records, so its
/// slots can still change with [`set_late`].
pub fn defer() {
    IS_DEFERRED.store(true, Ordering::Relaxed);
    KeyHasher::set_slot_function(|key| match OWN.get() {
        Some(rule) => Slot(rule.slot(key)),
        None => KeyHasher::own().seeded_slot(key),
    });
}

/// Adopts the rule of a proxy's first topology, if [`defer`] was called and this release knows it.
pub fn set_late(text: &str) {
    if let Some(rule) = SlotRule::parse(text).ok().filter(|_| IS_DEFERRED.load(Ordering::Relaxed)) {
        OWN.get_or_init(|| rule);
    }
}

/// Whether keys may have been hashed before the rule was known.
pub fn is_late() -> bool {
    IS_DEFERRED.load(Ordering::Relaxed) && OWN.get().is_some()
}

/// `None` if slots come from the seed.
pub fn own() -> Option<&'static str> {
    OWN.get().map(SlotRule::text)
}
