//! Ringcache's own statistics. Those that workers count are declared with their counters, in
//! `net/worker/src/counters.rs`.

use ringcache_engine::FlashStats;
use ringcache_monitor::statistic::StatScope::{
    self, Certificate, Cluster, Compression, Flash, Node, Warming,
};
use ringcache_monitor::statistic::StatUnit::{Bytes, Number, Seconds, Total, TotalBytes};
use ringcache_monitor::statistic::Statistic;
use ringcache_uring::queued_stderr;
use ringcache_worker::counters::CounterSums;

use super::{Lines, Snapshot};

type Reader = fn(&Snapshot) -> u64;

/// Declares `name: unit, scope, value => metric`. The comment of each is its description.
macro_rules! statistics {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $unit:ident, $scope:ident, $read:expr $(=> $metric:literal)?;
    )*) => {
        const STATISTICS: &[(Statistic, Reader)] = &[$((
            Statistic {
                name: stringify!($name),
                unit: $unit,
                scope: $scope,
                metric: [$(Some($metric),)? None][0],
                description: concat!($($doc),+).trim_ascii(),
            },
            $read,
        )),*];
    };
}

statistics! {
    /// TLS handshakes in progress.
    tls_handshakes: Number, Node, |node| node.tls.handshakes;
    /// Lines of the log that were dropped, because stderr was read too slowly.
    log_lines_dropped: Total, Node, |_| queued_stderr::dropped_lines()
        => "ringcache_log_lines_dropped_total";
    /// The part of -m that is unusable, because the file system of -e or the address space is full.
    unusable_bytes: Bytes, Node,
        |node| node.restricted_limit.map_or(0, |usable| node.memory_limit.saturating_sub(usable))
        => "ringcache_memory_unusable_bytes";
    /// Slabs that hold records, plus the memory of extents counted in slabs.
    slabs_used: Number, Node, |node| node.records.slabs_used;
    /// Slabs that were freed by copying their live records.
    slabs_cleaned: Total, Node, |node| node.records.slabs_cleaned;
    /// Records that were copied to free memory: the cost of overwrites.
    records_moved: Total, Node, |node| node.records.records_moved;
    /// Records that were corrupted in memory, and became misses.
    damaged_records: Total, Node, |node| node.records.damaged => "ringcache_damaged_records_total";
    /// The slabs of corrupted records.
    damaged_slabs: Total, Node, |node| node.records.damaged_slabs;
    /// Memory that was checked for corruption.
    scrubbed_bytes: TotalBytes, Node, |node| node.records.scrubbed_bytes;
    /// Checks of all shards for corruption.
    scrub_passes: Total, Node, |node| node.records.scrub_passes / u64::from(node.config.workers);
    /// Memory in use, which is limited by -m.
    committed_bytes: Bytes, Node, |node| node.records.committed_bytes;
    /// The index's part of the memory in use.
    index_bytes: Bytes, Node, |node| node.records.index_bytes;
    /// Keys that found too many others with their hash, and caused an eviction or failed with -M.
    /// Normally 0.
    index_crowded: Total, Node, |node| node.records.crowded;
    /// How long the last evicted record had not been read.
    evicted_idle_seconds: Seconds, Node, |node| node.records.evicted_idle_seconds;

    /// Reads that this node has answered from its hot-key cache.
    copy_reads: Total, Cluster, |node| node.counters.commands.copy_reads
        => "ringcache_copy_reads_total";
    /// Reads that this node has answered as a replica.
    replica_reads: Total, Cluster, |node| node.counters.commands.replica_reads
        => "ringcache_replica_reads_total";
    /// Locks on this node, including those that it has as a replica.
    locks: Number, Cluster, |node| node.locks.count => "ringcache_locks";
    /// Memory of this node's locks, which may take 1 % of -m.
    lock_bytes: Bytes, Cluster, |node| node.locks.bytes => "ringcache_lock_bytes";
    /// Slots that grant no locks, because an earlier lock may have been lost.
    lock_quiet_slots: Number, Cluster, quiet_slots => "ringcache_cluster_quiet_slots";
    /// Slots that this node warms.
    warm_slots: Number, Cluster, |node| node.routes.as_ref().map_or(0, |it| it.warmed.len().into());

    /// Workers that use the upstream. With fewer than `threads`, it is unavailable or slow, or a
    /// flush has ended the warming.
    warm_open: Number, Warming, |node| node.warm_open.unwrap_or(0) as u64;

    /// Time until the first of the node's own certificates expires.
    certificate_seconds_left: Seconds, Certificate,
        |node| node.certificate.map_or(0, |it| it.seconds_left(node.unix_seconds))
        => "ringcache_certificate_left_seconds";
    /// The time for which that certificate was issued.
    certificate_lifetime: Seconds, Certificate,
        |node| node.certificate.map_or(0, |it| it.lifetime_seconds())
        => "ringcache_certificate_lifetime_seconds";

    /// Records in memory that are compressed.
    compressed_records: Number, Compression, |it| it.compression.records
        => "ringcache_compressed_records";
    /// The memory that they would take more without compression.
    compression_saved_bytes: Bytes, Compression, |it| it.compression.saved_bytes
        => "ringcache_compression_saved_bytes";
    /// The plain size of all records in memory, in percent of what they take.
    compression_ratio_percent: Number, Compression, |it| (100.0 * it.compression.ratio()) as u64;
    /// Values that were passed to zstd, including those that gained too little.
    compression_input_bytes: TotalBytes, Compression, |it| it.compression.input_bytes
        => "ringcache_compression_input_bytes_total";
    /// CPU time that workers have spent on compressing, in microseconds.
    compression_cpu_us: Total, Compression, |it| it.counters.packing_micros;
    /// The same in seconds.
    compression_cpu_seconds: Total, Compression, |it| it.counters.packing_micros / 1_000_000
        => "ringcache_compression_cpu_seconds_total";
    /// Reads that had to decompress their value.
    compressed_reads: Total, Compression, |it| it.compression.reads
        => "ringcache_compressed_reads_total";
    /// Workers that get writes faster than they compress them.
    compression_workers_behind: Number, Compression, |it| it.compression.shards_behind
        => "ringcache_compression_workers_behind";
    /// Times that a client which stores much has waited for compression, here or on another node.
    compression_waits: Total, Compression, |it| it.counters.packing_waits
        => "ringcache_compression_waits_total";
    /// Evictions that faster compression would have avoided.
    compression_evictions: Total, Compression, |it| it.compression.avoidable_evictions
        => "ringcache_compression_evictions_total";
    /// An estimate of `bytes` if all records were compressed.
    fully_compressed_bytes: Bytes, Compression, |it| it.compression.packed_bytes
        => "ringcache_fully_compressed_bytes";
    /// Dictionaries in use.
    dictionaries: Number, Compression, |it| it.compression.dictionaries => "ringcache_dictionaries";
    /// Their memory, which is part of -m.
    dictionary_bytes: Bytes, Compression, |it| it.compression.dictionary_bytes;

    /// Memory of the flash index, which is part of -m.
    flash_index_bytes: Bytes, Flash, |it| flash(it).index_bytes => "ringcache_flash_index_bytes";
    /// How often eviction had to wait for the disk.
    flash_waits: Total, Flash, |node| flash(node).waits => "ringcache_flash_waits_total";
    /// Records evicted because the disk was slow, failing or at its wear limit, or peers lagged.
    flash_skipped: Total, Flash, |node| flash(node).skipped => "ringcache_flash_skipped_total";
    /// Reads and writes that failed or took too long.
    flash_errors: Total, Flash, |node| flash(node).errors => "ringcache_flash_errors_total";
    /// 1 while a read or write has taken over a second. Records on flash are misses meanwhile.
    flash_stalled: Number, Flash, |it| flash(it).stalled.min(1) => "ringcache_flash_stalled";
    /// Workers that write nothing to flash, after errors.
    flash_paused: Number, Flash, |it| flash(it).paused_shards => "ringcache_flash_paused_workers";
    /// Workers that write less because of --flash-write-limit.
    flash_limited: Number, Flash, |it| flash(it).limited_shards
        => "ringcache_flash_limited_workers";
}

fn flash(snapshot: &Snapshot) -> FlashStats {
    snapshot.flash.map(|flash| flash.latest).unwrap_or_default()
}

fn quiet_slots(snapshot: &Snapshot) -> u64 {
    let quiet = snapshot.routes.iter().flat_map(|routes| &routes.locks).flat_map(|it| &it.quiet);
    quiet.map(|range| u64::from(range.count)).sum()
}

/// All declared statistics.
pub fn all() -> impl Iterator<Item = &'static Statistic> {
    let counted = CounterSums::STATISTICS.iter().map(|(statistic, _)| statistic);
    counted.chain(STATISTICS.iter().map(|(statistic, _)| statistic))
}

/// Writes the statistics that this node has.
pub(super) fn write(snapshot: &Snapshot, lines: &mut Lines) {
    let counted = CounterSums::STATISTICS.iter().map(|(it, read)| (it, read(&snapshot.counters)));
    let others = STATISTICS.iter().map(|(statistic, read)| (statistic, read(snapshot)));
    for (statistic, value) in counted.chain(others).filter(|(it, _)| has(snapshot, it.scope)) {
        lines.class_line(Statistic::PREFIX, statistic.name, value);
    }
}

fn has(snapshot: &Snapshot, scope: StatScope) -> bool {
    match scope {
        Node => true,
        Cluster => snapshot.config.forwards(),
        Warming => snapshot.warm_open.is_some(),
        Compression => snapshot.compression.is_on || snapshot.compression.records > 0,
        Flash => snapshot.flash.is_some(),
        Certificate => snapshot.certificate.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::{env, fs};

    use super::*;

    const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/stats.md");
    const MARK: &str = "<!-- Generated from the declarations between these lines. -->\n";

    fn table(scope: StatScope, title: &str) -> String {
        let rows = all().filter(|statistic| statistic.scope == scope).map(|statistic| {
            let unit = match statistic.unit {
                Total => "total",
                TotalBytes => "total bytes",
                Number => "number",
                Bytes => "bytes",
                Seconds => "seconds",
            };
            let metric = statistic.metric.map(|name| format!("`{name}` ")).unwrap_or_default();
            format!("| `{}` | {unit} | {} | {metric}|\n", statistic.name, statistic.description)
        });
        format!(
            "\n| {title} | unit | meaning | metric |\n|---|---|---|---|\n{}",
            String::from_iter(rows)
        )
    }

    #[test]
    fn the_reference_has_every_statistic() {
        let tables = [
            table(Node, "on every node"),
            table(Cluster, "in a cluster"),
            table(Warming, "with `--warm-from` or `--cluster`"),
            table(Compression, "with `--compress`"),
            table(Flash, "with flash"),
            table(Certificate, "with certificates"),
        ];
        let text = fs::read_to_string(PAGE).expect("the page exists");
        let [head, _, tail] = text.split(MARK).collect::<Vec<_>>()[..] else { panic!("{MARK}") };
        let wanted = [head, &(tables.concat() + "\n"), tail].join(MARK);
        if env::var_os("RINGCACHE_UPDATE_MANUALS").is_some() {
            return fs::write(PAGE, wanted).expect("the page is writable");
        }
        assert!(text == wanted, "run: RINGCACHE_UPDATE_MANUALS=1 cargo test --workspace reference");
    }

    #[test]
    fn names_are_unique_and_say_what_is_a_total() {
        let mut names = HashSet::new();
        for Statistic { name, unit, metric, description, .. } in all() {
            assert!(names.insert(*name) && metric.is_none_or(|it| names.insert(it)), "{name}");
            assert!(metric.is_none_or(|it| it.ends_with("_total") == unit.is_total()), "{name}");
            assert!(
                description.ends_with('.') && !description.contains(['"', '\\', '|']),
                "{name}"
            );
        }
    }
}
