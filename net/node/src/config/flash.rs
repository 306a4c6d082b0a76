//! The options of the flash tier: memcached's `-o ext_*`, and `--flash-*`.

use std::path::PathBuf;

use ringcache_engine::{Engine, FlashOptions};
use ringcache_protocol::tuning::Tuning;

use super::amounts::Unit;
use super::error::{failure, usage};
use super::flags::Flags;
use super::{Config, ConfigError};

/// memcached can reserve a file for one kind of page. Here all files are alike.
const BUCKETS: [&str; 6] = ["compact", "lowttl", "chunked", "default", "coldcompact", "old"];
const FLAGS: [&str; 3] = ["flash-wait-ms", "flash-write-limit", "flash-buffered"];
/// The options that need `ext_path` to have an effect.
pub(super) const APPLIED: [&str; 5] =
    ["ext_item_size", "ext_max_frag", "ext_page_size", "ext_wbuf_size", "ext_recache_rate"];
const WAIT_MILLIS_MAX: u64 = 10_000;
/// Larger write buffers would only take memory.
const WRITE_BUFFER_BYTES_MAX: u64 = 64 << 20;
/// With room for four of the largest items, at most a fifth of a segment is unused.
const ITEMS_PER_SEGMENT: u32 = 4;

/// The flash tier of a node. The settings that can change later are in `Config::tuning`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FlashConfig {
    /// `ext_path`: each file with its length in bytes. Empty without a flash tier.
    pub files: Vec<(PathBuf, u64)>,
    /// `ext_page_size`, in bytes.
    pub segment_bytes_max: Option<u64>,
    /// `--flash-wait-ms`.
    pub wait_millis: Option<u64>,
    /// `--flash-write-limit`.
    pub write_bytes_per_day: Option<u64>,
    /// `--flash-buffered`.
    pub is_buffered: bool,
    /// For tests: `RINGCACHE_FLASH_EVERYTHING`, with `relaxed_privileges`.
    pub demotes_everything: bool,
}

impl FlashConfig {
    /// Adds the file of an `ext_path`: `FILE:SIZE` or `FILE:SIZE:BUCKET`.
    pub(super) fn add_file(&mut self, value: Option<&str>) -> Result<(), ConfigError> {
        const EXAMPLE: &str = "as in ext_path=/data/flash:64g";
        let value = value.ok_or_else(|| failure(format!("ext_path needs a file, {EXAMPLE}")))?;
        let invalid = |why: &str| failure(format!("-o ext_path={value}: {why}"));
        let mut parts = value.split(':').filter(|part| !part.is_empty());
        let (Some(path), Some(size)) = (parts.next(), parts.next()) else {
            return Err(invalid(&format!("the file needs a size, {EXAMPLE}")));
        };
        let has_unit = !size.ends_with(|last: char| last.is_ascii_digit());
        let Some(bytes) = Unit::Bytes.parse(size).filter(|_| has_unit) else {
            return Err(invalid(&format!("the size needs a unit (m, g or t), {EXAMPLE}")));
        };
        if let Some(bucket) = parts.next().filter(|bucket| !BUCKETS.contains(bucket)) {
            return Err(invalid(&format!("{bucket} is none of {}", BUCKETS.join(", "))));
        }
        if self.files.iter().any(|(other, _)| other.as_os_str() == path) {
            return Err(invalid("the file is named twice"));
        }
        self.files.push((path.into(), bytes));
        Ok(())
    }
}

impl Config {
    /// Call this after the suboptions of `-o` have been applied.
    pub(super) fn read_flash(
        &mut self,
        flags: &Flags,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), ConfigError> {
        self.flash.is_buffered = flags.given("flash-buffered");
        if self.flash.files.is_empty() {
            let is_given = |name: &&str| match *name {
                "flash-buffered" => self.flash.is_buffered,
                name => flags.text(name).is_some(),
            };
            let needs_file = |name| Err(usage(format!("--{name} needs -o ext_path=FILE:SIZE")));
            return FLAGS.into_iter().find(is_given).map_or(Ok(()), needs_file);
        }
        if !self.memory.evictions {
            return Err(usage("-M cannot be used with -o ext_path: a full flash file evicts"));
        }
        if let Some(text) = flags.text("flash-wait-ms") {
            let message = format!("Waiting for the disk takes 0 to {WAIT_MILLIS_MAX} milliseconds");
            let millis = super::number("--flash-wait-ms", text, 0, WAIT_MILLIS_MAX, &message)?;
            self.flash.wait_millis = Some(millis);
        }
        if let Some(text) = flags.text("flash-write-limit") {
            let invalid =
                || usage(format!("--flash-write-limit {text}: name bytes per day, as in 500g"));
            let bytes = Unit::Bytes.parse(text).filter(|bytes| *bytes >= 1 << 20);
            self.flash.write_bytes_per_day = Some(bytes.ok_or_else(invalid)?);
        }
        self.flash.demotes_everything =
            self.debug_clock.is_some() && env("RINGCACHE_FLASH_EVERYTHING").is_some();
        if !self.tuning.is_set("ext_recache_rate") {
            self.tuning.set("ext_recache_rate", 100);
        }
        if self.write_buffer_bytes()
            > WRITE_BUFFER_BYTES_MAX.max(self.sessions.item_bytes_max.into())
        {
            self.warnings.push("-o ext_wbuf_size: a worker uses at most 64 MiB, or -I".into());
        }
        let is_applied = |option: &str| APPLIED.iter().any(|name| option.contains(name));
        self.ignored_options.retain(|option| !is_applied(option));
        let checked = self.flash_options(0).check(self.workers, self.sessions.item_bytes_max);
        checked.map_err(|error| usage(format!("-o ext_path: {error}")))
    }

    fn write_buffer_bytes(&self) -> u64 {
        self.tuning.shown("ext_wbuf_size").parse().expect("it was checked")
    }

    /// The engine's options for the files of `ext_path`.
    pub fn flash_options(&self, identity: u64) -> FlashOptions {
        let lengths = self.flash.files.iter().map(|(_, bytes)| *bytes);
        let mut options = FlashOptions::new(lengths.collect(), identity);
        options.items_per_segment = ITEMS_PER_SEGMENT;
        let buffers = self.write_buffer_bytes().min(WRITE_BUFFER_BYTES_MAX);
        options.write_buffer_bytes = buffers.max(self.sessions.item_bytes_max.into());
        let largest = self.flash.segment_bytes_max.filter(|bytes| *bytes > 0);
        options.segment_bytes_max = largest.unwrap_or(options.segment_bytes_max);
        options.wait_millis = self.flash.wait_millis.unwrap_or(options.wait_millis);
        options.write_bytes_per_day = self.flash.write_bytes_per_day;
        options
    }
}

/// Passes the settings that can change to the flash tier, if the engine has one.
pub fn tune_flash(engine: &Engine, tuning: &Tuning) {
    const CHECKED: &str = "it was checked as a number";
    if let Some(settings) = engine.flash_settings() {
        settings.set_value_bytes_min(tuning.shown("ext_item_size").parse().expect(CHECKED));
        settings.set_recache_rate(tuning.shown("ext_recache_rate").parse().expect(CHECKED));
        settings.set_live_share_max(tuning.shown("ext_max_frag").parse().expect(CHECKED));
    }
}
