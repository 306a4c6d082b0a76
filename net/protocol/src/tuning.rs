//! Settings for parts of memcached that Ringcache does not have: size classes, LRU queues and the
//! page mover.
//!
//! They can be set with `-o` and changed by commands at runtime. They are validated as in memcached
//! and shown by `stats settings`, but have no other effect. The exceptions are some of those of the
//! flash tier: see [`NodeControl::apply_tuning`](crate::node_control::NodeControl::apply_tuning).

use std::collections::BTreeMap;

/// The values that were set, by their names in `stats settings`. All others have memcached's
/// defaults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tuning(BTreeMap<&'static str, String>);

/// All names with memcached's defaults.
const DEFAULTS: &[(&str, &str)] = &[
    ("hashpower_init", "0"),
    ("slab_reassign", "yes"),
    ("slab_automove", "1"),
    ("slab_automove_ratio", "0.80"),
    ("slab_automove_window", "30"),
    ("slab_chunk_max", "524288"),
    ("lru_crawler", "yes"),
    ("lru_crawler_sleep", "100"),
    ("lru_crawler_tocrawl", "0"),
    ("tail_repair_time", "0"),
    ("lru_maintainer_thread", "yes"),
    ("lru_segmented", "yes"),
    ("hot_lru_pct", "20"),
    ("warm_lru_pct", "40"),
    ("hot_max_factor", "0.20"),
    ("warm_max_factor", "2.00"),
    ("temp_lru", "no"),
    ("temporary_ttl", "61"),
    ("drop_privileges", "no"),
    ("slab_automove_freeratio", "0.010"),
    ("ext_item_size", "512"),
    ("ext_item_age", "4294967295"),
    ("ext_low_ttl", "0"),
    ("ext_recache_rate", "2000"),
    ("ext_wbuf_size", "4194304"),
    ("ext_compact_under", "0"),
    ("ext_drop_under", "0"),
    ("ext_max_sleep", "1000000"),
    ("ext_max_frag", "0.80"),
    ("ext_drop_unread", "no"),
];

impl Tuning {
    /// Sets a value; `name` must be a setting in `stats settings`.
    pub fn set(&mut self, name: &'static str, value: impl ToString) {
        debug_assert!(DEFAULTS.iter().any(|(known, _)| *known == name), "{name} is not a setting");
        self.0.insert(name, value.to_string());
    }

    /// Sets a switch to `yes` or `no`, as memcached shows it.
    pub fn switch(&mut self, name: &'static str, on: bool) {
        self.set(name, if on { "yes" } else { "no" });
    }

    /// Returns the current value.
    ///
    /// # Panics
    ///
    /// If `name` is not a tuning setting.
    pub fn shown(&self, name: &str) -> &str {
        let default = DEFAULTS.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
        self.0.get(name).map(String::as_str).or(default).expect("every setting has a default")
    }

    /// Whether a switch is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.shown(name) == "yes"
    }

    /// The name and current value of every setting.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, &str)> {
        DEFAULTS.iter().map(|(name, _)| (*name, self.shown(name)))
    }

    /// Whether a value was set.
    pub fn is_set(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}
