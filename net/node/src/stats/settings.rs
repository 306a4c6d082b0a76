//! `stats settings`: the current configuration.
//!
//! Settings of parts that Ringcache does not have, such as LRU queues, external storage and the
//! proxy, are shown as given or with memcached's defaults, because monitoring tools expect these
//! names.

use std::path::PathBuf;

use ringcache_cluster::locks::LockRules;
use ringcache_protocol::options::Binding;

use super::{Lines, Snapshot, yes_no};

pub(super) fn write(snapshot: &Snapshot, lines: &mut Lines) {
    write_addresses(snapshot, lines);
    write_limits(snapshot, lines);
    write_queues(snapshot, lines);
    write_storage(snapshot, lines);
    write_encryption(snapshot, lines);
    lines.line("proxy_enabled", "no");
    lines.line("proxy_uring_enabled", "no");
    lines.line("num_napi_ids", snapshot.config.reported.napi_ids);
    match &snapshot.decisions.memory.file {
        Some(path) => lines.line("memory_file", path.display()),
        None => lines.line("memory_file", "(null)"),
    }
    lines.line("client_flags_size", size_of::<u32>());
    write_locks(snapshot, lines);
    if let Some(topology) = snapshot.routes.as_ref().and_then(|it| it.topology.as_ref()) {
        lines.line("site", topology.settings.fields.site().unwrap_or(0));
    }
}

/// Clients read these to learn which keys are locks, so they are missing while that is unknown.
fn write_locks(snapshot: &Snapshot, lines: &mut Lines) {
    let Some(routes) = snapshot.routes.as_ref().filter(|it| it.cluster.is_some()) else { return };
    let of_proxy = routes.topology.as_ref().filter(|_| snapshot.config.proxy.is_some());
    let of_proxy = of_proxy.and_then(|topology| LockRules::of(&topology.settings));
    let rules = routes.locks.as_ref().map(|view| &view.rules).or(of_proxy.as_ref());
    lines.line("lock_prefix", rules.map_or("off".to_owned(), |rules| rules.prefixes.join(",")));
    lines.line("lock_ttl_max", rules.map_or(0, |rules| rules.ttl_max));
}

fn write_addresses(snapshot: &Snapshot, lines: &mut Lines) {
    let config = snapshot.config;
    lines.line("maxbytes", snapshot.memory_limit);
    lines.line("maxconns", snapshot.decisions.connections_max);
    lines.line("tcpport", config.sockets.port.unwrap_or(0));
    lines.line("udpport", config.sockets.udp_port.unwrap_or(0));
    lines.line("inter", config.sockets.listen_text.as_deref().unwrap_or("NULL"));
    lines.line("verbosity", snapshot.verbosity);
    lines.line("oldest", 0);
    lines.line("evictions", if config.memory.evictions { "on" } else { "off" });
    match &config.sockets.socket_path {
        Some(path) => lines.line("domain_socket", path.display()),
        None => lines.line("domain_socket", "NULL"),
    }
    lines.line("umask", format_args!("{:o}", config.sockets.socket_mode));
    lines.line("shutdown_command", yes_no(config.sessions.shutdown_enabled));
}

fn write_limits(snapshot: &Snapshot, lines: &mut Lines) {
    let config = snapshot.config;
    lines.line("growth_factor", format_args!("{:.2}", config.reported.growth_factor));
    lines.line("chunk_size", config.reported.chunk_bytes);
    lines.line("num_threads", config.workers);
    lines.line("num_threads_per_udp", config.workers);
    lines.line("stat_key_prefix", char::from(config.sessions.prefix_delimiter));
    lines.line("detail_enabled", yes_no(snapshot.counts_prefixes));
    lines.line("reqs_per_event", config.reported.requests_per_turn);
    lines.line("cas_enabled", yes_no(config.sessions.cas));
    if config.sessions.small_cas {
        lines.line("ringcache_small_cas", "yes");
    }
    lines.line("tcp_backlog", config.sockets.backlog);
    let binding = match config.sessions.binding {
        Binding::Auto => "auto-negotiate",
        Binding::Ascii => "ascii",
        Binding::Binary => "binary",
    };
    lines.line("binding_protocol", binding);
    lines.line("auth_enabled_sasl", yes_no(config.sasl_file.is_some()));
    match &config.auth_file {
        Some(path) => lines.line("auth_enabled_ascii", path.display()),
        None => lines.line("auth_enabled_ascii", "no"),
    }
    lines.line("item_size_max", config.sessions.item_bytes_max);
    lines.line("maxconns_fast", yes_no(config.clients.maxconns_fast));
}

fn write_queues(snapshot: &Snapshot, lines: &mut Lines) {
    let config = snapshot.config;
    let tuned =
        |name: &'static str, lines: &mut Lines| lines.line(name, snapshot.tuning.shown(name));
    for name in [
        "hashpower_init",
        "slab_reassign",
        "slab_automove",
        "slab_automove_ratio",
        "slab_automove_window",
        "slab_chunk_max",
        "lru_crawler",
        "lru_crawler_sleep",
        "lru_crawler_tocrawl",
        "tail_repair_time",
    ] {
        tuned(name, lines);
    }
    lines.line("flush_enabled", yes_no(config.sessions.flush_enabled));
    lines.line("dump_enabled", yes_no(config.sessions.dump_enabled));
    lines.line("hash_algorithm", "xxh3");
    for name in [
        "lru_maintainer_thread",
        "lru_segmented",
        "hot_lru_pct",
        "warm_lru_pct",
        "hot_max_factor",
        "warm_max_factor",
        "temp_lru",
        "temporary_ttl",
    ] {
        tuned(name, lines);
    }
    lines.line("idle_timeout", config.clients.idle_timeout_seconds);
    lines.line("watcher_logbuf_size", config.sessions.watcher_log_bytes);
    lines.line("worker_logbuf_size", config.sessions.worker_log_bytes);
    // The option has no effect, whatever its value.
    lines.line("read_buf_mem_limit", 0);
    lines.line("track_sizes", yes_no(config.sessions.track_sizes));
    lines.line("inline_ascii_response", "no");
    tuned("drop_privileges", lines);
}

fn write_storage(snapshot: &Snapshot, lines: &mut Lines) {
    for name in [
        "ext_item_size",
        "ext_item_age",
        "ext_low_ttl",
        "ext_recache_rate",
        "ext_wbuf_size",
        "ext_compact_under",
        "ext_drop_under",
        "ext_max_sleep",
        "ext_max_frag",
        "slab_automove_freeratio",
        "ext_drop_unread",
    ] {
        lines.line(name, snapshot.tuning.shown(name));
    }
}

fn write_encryption(snapshot: &Snapshot, lines: &mut Lines) {
    let tls = &snapshot.config.tls;
    let path = |path: &Option<PathBuf>, none: &str| {
        path.as_ref().map_or_else(|| none.to_owned(), |path| path.display().to_string())
    };
    lines.line("ssl_enabled", yes_no(tls.enabled));
    lines.line("ssl_chain_cert", path(&tls.chain, "(null)"));
    lines.line("ssl_key", path(&tls.key, "(null)"));
    lines.line("ssl_verify_mode", tls.verify.bits());
    lines.line("ssl_keyformat", tls.key_format.number());
    lines.line("ssl_ciphers", tls.ciphers.as_deref().unwrap_or("NULL"));
    lines.line("ssl_ca_cert", path(&tls.authorities, "NULL"));
    lines.line("ssl_wbuf_size", tls.send_bytes);
    lines.line("ssl_session_cache", yes_no(tls.session_cache));
    lines.line("ssl_kernel_tls", "no");
    lines.line("ssl_min_version", tls.min_version_name());
}
