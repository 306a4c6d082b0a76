//! `-m` and `-I`, and the memory that a configuration needs.

use ringcache_engine::limits::ITEM_BYTES_MAX;
use ringcache_monitor::key_text::unescape;
use ringcache_worker::limits::UDP_UNSENT_BYTES_MAX;

use super::amounts::{Unit, without_remark};
use super::{Config, ConfigError, Flags, MemoryOptions, usage};
use crate::budget::MemoryBudget;
use crate::limits::{ITEM_BYTES_MIN, MEMORY_BYTES_MAX, WORKER_MEMORY_BYTES_MIN};

/// The bytes of `-m`; `None` for `auto`.
pub(super) fn given_bytes(flags: &Flags) -> Result<Option<u64>, ConfigError> {
    let Some(text) = flags.text("memory-limit") else {
        return Ok(Some(MemoryOptions::default().bytes));
    };
    if without_remark(text).eq_ignore_ascii_case("auto") {
        return Ok(None);
    }
    let max = MEMORY_BYTES_MAX >> 20;
    let message = format!("Memory limit must be a number of megabytes up to {max} (-m {text})");
    let unclear = || usage(format!("{message}{}, or auto", Unit::Mebibytes.hint()));
    let megabytes = Unit::Mebibytes.parse(text).ok_or_else(unclear)?;
    if megabytes <= max { Ok(Some(megabytes << 20)) } else { Err(usage(message)) }
}

/// The configuration with the largest `-m` whose budget fits into `limit`. The defaults of other
/// flags depend on `-m`, so `read` parses all of them for each candidate.
pub(super) fn largest_within(
    limit: Option<u64>,
    read: impl Fn(u64) -> Result<Config, ConfigError>,
) -> Result<Config, ConfigError> {
    let (mut low, mut high) = (0, MEMORY_BYTES_MAX >> 20);
    // The largest `-m` reveals invalid flags. An error for a smaller one then means that `-m` is
    // too small for another flag.
    let mut needed = read(high << 20)?.needed_bytes();
    let limit = limit.ok_or_else(|| {
        usage(
            "-m auto needs a container or cgroup with a memory limit below the machine's memory: \
             set one (resources.limits.memory, docker --memory, MemoryMax=), or give -m a size",
        )
    })?;
    while high - low > 1 {
        let middle = low.midpoint(high);
        match read(middle << 20) {
            Ok(it) if it.needed_bytes() > limit => (high, needed) = (middle, it.needed_bytes()),
            Ok(it)
                if !it.budget().fits(middle << 20, limit) && read((middle - 1) << 20).is_ok() =>
            {
                high = middle
            }
            _ => low = middle,
        }
    }
    // Version 0.5.0 starts within this limit, so an upgrade must too. The node then warns.
    let is_accepted = |it: &Config| it.needed_bytes() - it.budget().long_codec_bytes() <= limit;
    let (needed, limit) = (needed >> 20, limit >> 20);
    read(low << 20).ok().or_else(|| read(high << 20).ok().filter(is_accepted)).ok_or_else(|| {
        usage(format!(
            "-m auto: these flags need at least {needed} MiB, but the memory limit is {limit} MiB: \
             raise the limit, or lower -t, -c or -I"
        ))
    })
}

impl Config {
    /// The flags that decide how much memory the node needs in addition to `-m`.
    pub fn budget(&self) -> MemoryBudget {
        let has_flash = !self.flash.files.is_empty();
        let warms_cluster =
            self.cluster.as_ref().is_some_and(|it| !it.settings.fields.warm_from().is_empty());
        MemoryBudget {
            workers: self.workers,
            connections: self.clients.connections_max,
            item_bytes: self.sessions.item_bytes_max.into(),
            has_tls: self.tls.enabled,
            has_file: self.memory.file.is_some(),
            compresses: self.memory.compression.is_some(),
            replicates: self.replication.is_enabled() && self.proxy.is_none(),
            forwards: self.forwards(),
            copy_bytes: self.cluster.is_some().then_some(self.copy_bytes),
            warms: warms_cluster || !self.upstream.servers.is_empty(),
            flash_write_bytes: has_flash.then(|| self.flash_options(0).write_buffer_bytes),
            udp_bytes: self.sockets.udp_port.map_or(0, |_| UDP_UNSENT_BYTES_MAX as u64),
        }
    }

    /// The most memory that the node can take.
    pub fn needed_bytes(&self) -> u64 {
        self.budget().total(self.memory.bytes)
    }

    pub(super) fn read_memory(&mut self, flags: &Flags, bytes: u64) -> Result<(), ConfigError> {
        self.memory.bytes = bytes;
        self.memory.is_auto = given_bytes(flags)?.is_none();
        self.memory.compression = compression(flags)?;
        self.memory.keeps_always = keeps_always(flags)?;
        if let Some(text) = flags.text("max-item-size") {
            self.sessions.item_bytes_max = item_bytes(text)?;
        }
        let min = u64::from(self.workers) * WORKER_MEMORY_BYTES_MIN;
        if self.memory.bytes < min {
            let (megabytes, workers) = (self.memory.bytes >> 20, self.workers);
            let min = min.div_ceil(1 << 20);
            return Err(usage(format!(
                "-m {megabytes} is too small for -t {workers}: at least -m {min} is needed"
            )));
        }
        if u64::from(self.sessions.item_bytes_max) > self.memory.bytes / 2 {
            return Err(usage(
                "Cannot set item size limit higher than 1/2 of memory max. (-I, -m)",
            ));
        }
        Ok(())
    }
}

/// Parses `--compress` and `--compress-except`.
fn compression(flags: &Flags) -> Result<Option<Vec<Vec<u8>>>, ConfigError> {
    let prefixes: Vec<Vec<u8>> = flags.texts("compress-except").map(unescape).collect();
    let problem = match flags.given("compress") {
        false if prefixes.is_empty() => return Ok(None),
        false => "--compress-except needs --compress",
        true if flags.given("disable-evictions") => {
            "-M cannot be used with --compress: writers only wait for a time, then a node evicts"
        }
        true if flags.has("proxy") => {
            "--compress cannot be combined with --proxy: a proxy has no records"
        }
        true if prefixes.iter().any(Vec::is_empty) => {
            "--compress-except needs the start of a key, as in session:"
        }
        // Taken literally, a list or a pattern would protect nothing.
        true if flags.texts("compress-except").any(|it| it.contains([',', '*', ' '])) => {
            "--compress-except takes one prefix, no list or pattern: repeat the flag, and write \
             \\x2c or \\x2a for a comma or a star in a key"
        }
        true => return Ok(Some(prefixes)),
    };
    Err(usage(problem))
}

/// Parses `--keep`.
pub(super) fn keeps_always(flags: &Flags) -> Result<bool, ConfigError> {
    match flags.text("keep").map(without_remark) {
        None | Some("graceful") => Ok(false),
        Some("always") if flags.has("memory-file") => Ok(true),
        Some("always") => Err(usage("--keep always needs a memory file, as in -e /dev/shm/cache")),
        Some(other) => Err(usage(format!("--keep takes graceful or always, not {other:?}"))),
    }
}

/// Parses `-I`.
fn item_bytes(text: &str) -> Result<u32, ConfigError> {
    let too_small = |hint: &str| {
        usage(format!(
            "Item max size cannot be less than {ITEM_BYTES_MIN} bytes. (-I {text}){hint}"
        ))
    };
    let bytes = Unit::Bytes.parse(text).ok_or_else(|| too_small(Unit::Bytes.hint()))?;
    if bytes < u64::from(ITEM_BYTES_MIN) {
        return Err(too_small(""));
    }
    match u32::try_from(bytes) {
        Ok(bytes) if bytes <= ITEM_BYTES_MAX => Ok(bytes),
        _ => Err(usage(format!("Cannot set item size limit higher than a gigabyte. (-I {text})"))),
    }
}
