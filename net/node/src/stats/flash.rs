//! The statistics of the flash tier, under the names of memcached's extstore.

use ringcache_engine::{Engine, FlashStats};

use super::Lines;

/// The counters of the tier, and their values at the last `stats reset`. As in memcached, only
/// those of reads start again.
#[derive(Clone, Copy)]
pub(super) struct FlashSnapshot {
    pub latest: FlashStats,
    pub baseline: FlashStats,
}

impl FlashSnapshot {
    /// As in memcached, `evictions` leaves out the records that flash has dropped.
    pub(super) fn evictions(&self) -> u64 {
        self.latest.evicted_from_memory.saturating_sub(self.baseline.evicted_from_memory)
    }
}

fn misses(stats: &FlashStats) -> u64 {
    stats.unreadable + stats.corrupted + stats.late_misses
}

pub(super) fn write_reads(FlashSnapshot { latest, baseline }: &FlashSnapshot, lines: &mut Lines) {
    let since = |count: fn(&FlashStats) -> u64| count(latest).saturating_sub(count(baseline));
    lines.line("get_extstore", since(|it| it.hits + misses(it)));
    lines.zeros(&["get_aborted_extstore", "get_oom_extstore"]);
    lines.line("recache_from_extstore", since(|it| it.loaded));
    lines.line("miss_from_extstore", since(misses));
    lines.line("badcrc_from_extstore", since(|it| it.corrupted));
}

pub(super) fn write_storage(stats: &FlashStats, lines: &mut Lines) {
    lines.line("extstore_memory_pressure", "0.00");
    for (name, value) in [
        ("extstore_compact_lost", stats.not_rescued),
        ("extstore_compact_rescues", stats.rescued),
        ("extstore_compact_resc_cold", 0),
        ("extstore_compact_resc_old", 0),
        ("extstore_compact_skipped", 0),
        ("extstore_page_allocs", stats.segments_opened),
        ("extstore_page_evictions", stats.segments_evicted),
        ("extstore_page_reclaims", stats.segments_reclaimed),
        ("extstore_pages_free", stats.segments_free),
        ("extstore_pages_used", stats.segments_used),
        ("extstore_objects_evicted", stats.evicted),
        ("extstore_objects_read", stats.reads),
        ("extstore_objects_written", stats.demoted + stats.rescued),
        ("extstore_objects_used", stats.records),
        ("extstore_bytes_evicted", stats.evicted_bytes),
        ("extstore_bytes_written", stats.written_bytes),
        ("extstore_bytes_read", stats.read_bytes),
        ("extstore_bytes_used", stats.live_bytes),
        ("extstore_bytes_fragmented", stats.dead_bytes),
        ("extstore_limit_maxbytes", stats.capacity_bytes),
        ("extstore_io_queue", stats.in_flight),
    ] {
        lines.line(name, value);
    }
}

/// `stats extstore`: each segment as one of memcached's pages.
pub(super) fn write_segments(engine: &Engine, lines: &mut Lines) {
    for (number, segment) in engine.flash_segments().enumerate() {
        let fields = [
            ("version", segment.sequence),
            ("bytes", segment.live_bytes),
            ("bucket", 0),
            ("free_bucket", 0),
        ];
        fields.iter().for_each(|(name, value)| lines.line(&format!("{number}:{name}"), value));
    }
}
