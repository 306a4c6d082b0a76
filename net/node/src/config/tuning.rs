//! The suboptions of `-o` that tune parts of memcached which Ringcache does not have; see
//! [`Tuning`].

use ringcache_protocol::tuning::Tuning;

use super::{ConfigError, usage};

/// Checks for contradictions between settings as memcached does. Call this after all of them
/// have been read.
pub(super) fn check(tuning: &Tuning) -> Result<(), ConfigError> {
    const PAGE_BYTES: u32 = 1 << 20;
    let number = |name| tuning.shown(name).parse::<u32>().expect("it was checked as a number");
    if number("hot_lru_pct") + number("warm_lru_pct") > 80 {
        return Err(usage("hot_lru_pct + warm_lru_pct cannot be more than 80% combined"));
    }
    if tuning.is_on("temp_lru") && !tuning.is_on("lru_maintainer_thread") {
        return Err(usage("temporary_ttl requires lru_maintainer to be enabled"));
    }
    let chunk = number("slab_chunk_max");
    if !PAGE_BYTES.is_multiple_of(chunk) {
        let message =
            format!("slab_chunk_max (bytes: {chunk}) must divide evenly into {PAGE_BYTES}");
        return Err(usage(message));
    }
    Ok(())
}

/// Applies a validated suboption of `-o`. Returns false if it is not one of these settings.
pub(super) fn apply_option(tuning: &mut Tuning, option: &str, value: Option<&str>) -> bool {
    let text = value.unwrap_or_default();
    match option {
        "hashpower" => tuning.set("hashpower_init", text),
        "slab_reassign" => tuning.switch("slab_reassign", true),
        "no_slab_reassign" => tuning.switch("slab_reassign", false),
        "slab_automove" => tuning.set("slab_automove", value.unwrap_or("1")),
        "no_slab_automove" => tuning.set("slab_automove", 0),
        "slab_automove_ratio" => set_fraction(tuning, "slab_automove_ratio", text, 2),
        "slab_automove_freeratio" => set_fraction(tuning, "slab_automove_freeratio", text, 3),
        "slab_automove_window" => tuning.set("slab_automove_window", text),
        "slab_chunk_max" => set_scaled(tuning, "slab_chunk_max", text, 1 << 10),
        "no_chunked_items" => tuning.set("slab_chunk_max", 1 << 20),
        "tail_repair_time" => tuning.set("tail_repair_time", text),
        "lru_crawler" => tuning.switch("lru_crawler", true),
        "no_lru_crawler" => tuning.switch("lru_crawler", false),
        "lru_crawler_sleep" => tuning.set("lru_crawler_sleep", text),
        "lru_crawler_tocrawl" => tuning.set("lru_crawler_tocrawl", text),
        "lru_maintainer" => set_lru_maintainer(tuning, true),
        "no_lru_maintainer" => set_lru_maintainer(tuning, false),
        "hot_lru_pct" => tuning.set("hot_lru_pct", text),
        "warm_lru_pct" => tuning.set("warm_lru_pct", text),
        "hot_max_factor" => set_fraction(tuning, "hot_max_factor", text, 2),
        "warm_max_factor" => set_fraction(tuning, "warm_max_factor", text, 2),
        "temporary_ttl" => {
            tuning.switch("temp_lru", true);
            tuning.set("temporary_ttl", text);
        }
        "drop_privileges" => tuning.switch("drop_privileges", true),
        "no_drop_privileges" => tuning.switch("drop_privileges", false),
        "ext_item_size" => tuning.set("ext_item_size", text),
        "ext_item_age" => tuning.set("ext_item_age", text),
        "ext_low_ttl" => tuning.set("ext_low_ttl", text),
        "ext_recache_rate" => tuning.set("ext_recache_rate", text),
        "ext_wbuf_size" => set_scaled(tuning, "ext_wbuf_size", text, 1 << 20),
        "ext_compact_under" => tuning.set("ext_compact_under", text),
        "ext_drop_under" => tuning.set("ext_drop_under", text),
        "ext_max_sleep" => tuning.set("ext_max_sleep", text),
        "ext_max_frag" => set_fraction(tuning, "ext_max_frag", text, 2),
        "ext_drop_unread" => tuning.switch("ext_drop_unread", true),
        "no_modern" => disable_modern(tuning),
        _ => return false,
    }
    true
}

/// Sets a number with `digits` decimal places, as memcached prints it.
fn set_fraction(tuning: &mut Tuning, name: &'static str, text: &str, digits: usize) {
    let number: f64 = text.parse().expect("checked as a number");
    tuning.set(name, format!("{number:.digits$}"));
}

fn set_scaled(tuning: &mut Tuning, name: &'static str, text: &str, scale: u64) {
    let number: u64 = text.parse().expect("checked as a number");
    tuning.set(name, number.saturating_mul(scale));
}

fn set_lru_maintainer(tuning: &mut Tuning, on: bool) {
    tuning.switch("lru_maintainer_thread", on);
    tuning.switch("lru_segmented", on);
}

/// Sets the defaults of memcached 1.4.
fn disable_modern(tuning: &mut Tuning) {
    if !tuning.is_set("slab_chunk_max") {
        tuning.set("slab_chunk_max", 1 << 20);
    }
    tuning.switch("slab_reassign", false);
    tuning.set("slab_automove", 0);
    tuning.switch("lru_crawler", false);
    set_lru_maintainer(tuning, false);
}
