//! `stats`: the process, its connections, commands and memory.

use std::fmt;
use std::time::Duration;

use ringcache_protocol::MEMCACHED_VERSION;

use super::{Lines, Snapshot, declared, flash};
use crate::limits::{DESCRIPTORS_PER_WORKER, DESCRIPTORS_RESERVED};

pub(super) fn write(snapshot: &Snapshot, lines: &mut Lines) {
    write_process(snapshot, lines);
    write_connections(snapshot, lines);
    write_commands(snapshot, lines);
    write_listening(snapshot, lines);
    write_memory(snapshot, lines);
    write_records(snapshot, lines);
    write_extensions(snapshot, lines);
    snapshot.flash.iter().for_each(|it| flash::write_storage(&it.latest, lines));
}

fn write_process(snapshot: &Snapshot, lines: &mut Lines) {
    lines.line("pid", std::process::id());
    lines.line("uptime", snapshot.uptime_seconds);
    lines.line("time", snapshot.unix_seconds);
    lines.line("version", MEMCACHED_VERSION);
    lines.line("libevent", "none");
    lines.line("pointer_size", usize::BITS);
    lines.line("rusage_user", Micros(snapshot.cpu_user));
    lines.line("rusage_system", Micros(snapshot.cpu_system));
}

fn write_connections(snapshot: &Snapshot, lines: &mut Lines) {
    lines.line("max_connections", snapshot.decisions.connections_max);
    lines.line("curr_connections", snapshot.counters.curr_connections);
    lines.line("total_connections", snapshot.counters.total_connections);
    if snapshot.config.clients.maxconns_fast {
        lines.line("rejected_connections", snapshot.counters.rejected_connections);
    }
    lines.line("connection_structures", snapshot.counters.curr_connections);
    lines.zeros(&["response_obj_oom", "response_obj_count", "response_obj_bytes"]);
    lines.zeros(&["read_buf_count", "read_buf_bytes", "read_buf_bytes_free", "read_buf_oom"]);
    lines.line("reserved_fds", reserved_descriptors(snapshot.config.workers));
}

/// Returns the number of file descriptors that the process uses in addition to connections.
fn reserved_descriptors(workers: u16) -> u64 {
    DESCRIPTORS_RESERVED + u64::from(workers) * DESCRIPTORS_PER_WORKER
}

fn write_commands(snapshot: &Snapshot, lines: &mut Lines) {
    let counters = &snapshot.counters;
    lines.line("cmd_get", counters.commands.cmd_get);
    lines.line("cmd_set", counters.commands.cmd_set);
    lines.line("cmd_flush", counters.commands.cmd_flush);
    lines.line("cmd_touch", counters.commands.cmd_touch);
    lines.line("cmd_meta", counters.commands.cmd_meta);
    lines.line("get_hits", counters.commands.get_hits);
    lines.line("get_misses", counters.commands.get_misses);
    lines.line("get_expired", counters.commands.get_expired);
    lines.line("get_flushed", counters.commands.get_flushed);
    snapshot.flash.iter().for_each(|it| flash::write_reads(it, lines));
    lines.line("delete_misses", counters.commands.delete_misses);
    lines.line("delete_hits", counters.commands.delete_hits);
    lines.line("incr_misses", counters.commands.incr_misses);
    lines.line("incr_hits", counters.commands.incr_hits);
    lines.line("decr_misses", counters.commands.decr_misses);
    lines.line("decr_hits", counters.commands.decr_hits);
    lines.line("cas_misses", counters.commands.cas_misses);
    lines.line("cas_hits", counters.commands.cas_hits);
    lines.line("cas_badval", counters.commands.cas_badval);
    lines.line("touch_hits", counters.commands.touch_hits);
    lines.line("touch_misses", counters.commands.touch_misses);
    lines.line("store_too_large", counters.commands.store_too_large);
    lines.line("store_no_memory", counters.commands.store_no_memory);
    lines.line("auth_cmds", counters.commands.auth_cmds);
    lines.line("auth_errors", counters.commands.auth_errors);
}

fn write_listening(snapshot: &Snapshot, lines: &mut Lines) {
    let counters = &snapshot.counters;
    if snapshot.config.clients.idle_timeout_seconds > 0 {
        lines.line("idle_kicks", counters.idle_kicks);
    }
    lines.line("bytes_read", counters.bytes_read);
    lines.line("bytes_written", counters.bytes_written);
    lines.line("limit_maxbytes", snapshot.memory_limit);
    lines.line("accepting_conns", u8::from(counters.not_accepting == 0));
    lines.line("listen_disabled_num", counters.listen_disabled);
    lines.line("time_in_listen_disabled_us", counters.listen_disabled_micros);
    lines.line("threads", snapshot.config.workers);
    lines.line("conn_yields", counters.commands.conn_yields);
}

fn write_memory(snapshot: &Snapshot, lines: &mut Lines) {
    lines.line("hash_power_level", snapshot.records.index_buckets.max(1).ilog2());
    lines.line("hash_bytes", snapshot.records.index_bytes);
    lines.line("hash_is_expanding", u8::from(snapshot.records.index_growing > 0));
    if snapshot.tuning.is_on("slab_reassign") {
        write_reassign(lines);
    }
    lines.line("slabs_moved", 0);
    if snapshot.tuning.is_on("lru_crawler") {
        lines.line("lru_crawler_running", u8::from(snapshot.crawl_running));
        lines.line("lru_crawler_starts", snapshot.crawl_starts);
    }
    if snapshot.tuning.is_on("lru_maintainer_thread") {
        lines.line("lru_maintainer_juggles", 0);
    }
    lines.line("malloc_fails", 0);
    lines.line("log_worker_dropped", snapshot.watch.dropped);
    lines.line("log_worker_written", snapshot.watch.written);
    lines.line("log_watcher_skipped", snapshot.watch.skipped);
    lines.line("log_watcher_sent", snapshot.watch.sent);
    lines.line("log_watchers", snapshot.watch.watchers);
    if snapshot.config.tls.enabled {
        write_encryption(snapshot, lines);
    }
    lines.zeros(&["unexpected_napi_ids", "round_robin_fallback"]);
}

fn write_reassign(lines: &mut Lines) {
    lines.zeros(&[
        "slab_reassign_rescues",
        "slab_reassign_chunk_rescues",
        "slab_reassign_inline_reclaim",
        "slab_reassign_busy_items",
        "slab_reassign_busy_deletes",
        "slab_reassign_busy_nomem",
    ]);
    lines.line("slab_reassign_last_busy_status", "none");
    lines.line("slab_reassign_running", 0);
}

fn write_records(snapshot: &Snapshot, lines: &mut Lines) {
    let records = &snapshot.records;
    lines.line("bytes", records.bytes);
    lines.line("curr_items", records.items);
    lines.line("total_items", records.total_items);
    lines.line("slab_global_page_pool", 0);
    lines.line("expired_unfetched", records.expired_unfetched);
    lines.line("evicted_unfetched", records.evicted_unfetched);
    if snapshot.tuning.is_on("lru_maintainer_thread") {
        lines.line("evicted_active", 0);
    }
    lines.line("evictions", snapshot.flash.map_or(records.evictions, |flash| flash.evictions()));
    lines.line("reclaimed", records.reclaimed);
    lines.zeros(&["crawler_reclaimed", "crawler_items_checked", "lrutail_reflocked"]);
    if snapshot.tuning.is_on("lru_maintainer_thread") {
        lines.zeros(&[
            "moves_to_cold",
            "moves_to_warm",
            "moves_within_lru",
            "direct_reclaims",
            "lru_bumps_dropped",
        ]);
    }
}

fn write_encryption(snapshot: &Snapshot, lines: &mut Lines) {
    if snapshot.config.tls.session_cache {
        lines.line("ssl_new_sessions", snapshot.tls.new_sessions);
    }
    lines.line("ssl_handshake_errors", snapshot.tls.handshake_errors);
    lines.line("ssl_proto_errors", snapshot.counters.ssl_proto_errors);
    lines.line("time_since_server_cert_refresh", snapshot.tls.seconds_since_refresh);
}

/// Writes the statistics that memcached does not have.
fn write_extensions(snapshot: &Snapshot, lines: &mut Lines) {
    lines.line("ringcache_version", env!("CARGO_PKG_VERSION"));
    lines.line("ringcache_io", snapshot.decisions.io.name());
    if let Some(routes) = &snapshot.routes {
        let cluster = routes.cluster.map_or(0, |cluster| cluster.0);
        lines.line("ringcache_cluster_id", format_args!("{cluster:016x}"));
    }
    snapshot.losses.write(lines);
    declared::write(snapshot, lines);
}

/// Formats a duration in seconds with six decimal places.
struct Micros(Duration);

impl fmt::Display for Micros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0.as_secs(), self.0.subsec_micros())
    }
}
