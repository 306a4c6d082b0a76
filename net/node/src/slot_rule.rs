//! The rule of `--client-hashing` by which this process finds the slot of a key.

use std::sync::OnceLock;
use std::time::Duration;

use ringcache_cluster::SlotRule;
use ringcache_engine::{KeyHasher, Slot};

/// How long a start waits for the rule of a running cluster. The other nodes may only be started
/// when this one is ready, so it cannot wait for good.
pub const WAIT_MAX: Duration = Duration::from_secs(1);

static OWN: OnceLock<SlotRule> = OnceLock::new();

/// Call this once, before the first key is hashed.
///
/// Errors: the rule is one of a later release.
pub fn set(text: &str) -> Result<(), String> {
    let rule = SlotRule::parse(text)?;
    let rule = OWN.get_or_init(|| rule);
    KeyHasher::set_slot_function(|key| Slot(rule.slot(key)));
    Ok(())
}

/// `None` if slots come from the seed.
pub fn own() -> Option<&'static str> {
    OWN.get().map(SlotRule::text)
}
