//! The suboptions of `-o`: all names that memcached accepts, with their valid values.
//!
//! Most of them tune parts that Ringcache does not have, such as size classes, LRU queues and the
//! crawler. They are validated, ignored and reported, so that existing command lines keep working.

use super::amounts::{Unit, without_remark};
use super::{Config, ConfigError, EXIT_FAILURE, EXIT_USAGE, flash, tuning};

/// Applies one `-o` list to `config`, from left to right.
///
/// Errors: an unknown name, a missing value, or a value out of range, with exit code 1 as in
/// memcached; an option in [`UNSUPPORTED`], with exit code 64.
pub(super) fn apply(list: &str, config: &mut Config) -> Result<(), ConfigError> {
    if list.is_empty() {
        return Ok(());
    }
    // Like getsubopt: a trailing comma is ignored, but an empty name anywhere else is an error.
    let list = list.strip_suffix(',').unwrap_or(list);
    list.split(',').try_for_each(|part| apply_one(part, config))
}

fn apply_one(part: &str, config: &mut Config) -> Result<(), ConfigError> {
    let (name, value) = match part.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (part, None),
    };
    if let Some((_, what)) = UNSUPPORTED.iter().find(|(unsupported, _)| *unsupported == name) {
        return Err(ConfigError::new(EXIT_USAGE, format!("-o {name}: ringcached has no {what}")));
    }
    if name == "ext_path" {
        return config.flash.add_file(value);
    }
    let Some(known) = SUB_OPTIONS.iter().find(|known| known.name == name) else {
        return Err(ConfigError::new(EXIT_FAILURE, format!("Illegal suboption \"{part}\" (-o)")));
    };
    let value = known.plain_value(value)?;
    let value = value.as_deref();
    match name {
        "slab_sizes" => {
            check_sizes(value.unwrap_or_default(), config)?;
            config.ignored_options.push(format!("-o {part}"));
        }
        "maxconns_fast" => config.clients.maxconns_fast = true,
        "no_maxconns_fast" => config.clients.maxconns_fast = false,
        "idle_timeout" => {
            config.clients.idle_timeout_seconds =
                value.and_then(|text| text.parse().ok()).expect("checked as a u32");
        }
        "track_sizes" => config.sessions.track_sizes = true,
        "watcher_logbuf_size" => config.sessions.watcher_log_bytes = kibibytes(value),
        "worker_logbuf_size" => config.sessions.worker_log_bytes = kibibytes(value),
        "lru_crawler" | "no_lru_crawler" => {}
        "relaxed_privileges" => config.debug_clock = Some(0),
        "ext_page_size" => {
            config.flash.segment_bytes_max = Some(kibibytes(value) as u64 * 1024);
            config.ignored_options.push(format!("-o {part}"));
        }
        "read_buf_mem_limit" => {
            config.ignored_options.push(format!("-o {part}"));
            let text = "-o read_buf_mem_limit has no effect: the limit for buffers follows from -m";
            config.warnings.push(text.into());
        }
        _ if config.tls.apply_option(name, value) => {}
        _ => {
            config.clients.maxconns_fast &= name != "no_modern";
            config.ignored_options.push(format!("-o {part}"));
        }
    }
    tuning::apply_option(&mut config.tuning, name, value);
    Ok(())
}

/// Lets tests start a node whose system clock is wrong: `RINGCACHE_CLOCK_AHEAD` is the offset in
/// seconds. Ignored without `relaxed_privileges`.
pub(super) fn set_debug_clock(
    config: &mut Config,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<(), ConfigError> {
    if let (Some(ahead), Some(text)) = (&mut config.debug_clock, env("RINGCACHE_CLOCK_AHEAD")) {
        let invalid = |_| {
            ConfigError::new(EXIT_USAGE, format!("RINGCACHE_CLOCK_AHEAD={text} is not a number"))
        };
        *ahead = text.parse().map_err(invalid)?;
    }
    Ok(())
}

/// Validates the sizes of slab classes as memcached does, although Ringcache has no size classes.
fn check_sizes(list: &str, config: &Config) -> Result<(), ConfigError> {
    const CLASSES_MAX: usize = 62;
    let max = config.tuning.shown("slab_chunk_max").parse().expect("it is shown as a number");
    let invalid =
        |why: &str| Err(ConfigError::new(EXIT_USAGE, format!("{why} (-o slab_sizes={list})")));
    let mut previous = 0;
    for (number, text) in list.split('-').filter(|text| !text.is_empty()).enumerate() {
        let Some(size) =
            text.parse().ok().filter(|size| (config.reported.chunk_bytes..=max).contains(size))
        else {
            return invalid(&format!("slab size {text} is out of valid range"));
        };
        if number > 0 && size <= previous + 8 {
            return invalid(&format!(
                "slab size {size} must be more than 8 bytes larger than previous class"
            ));
        }
        if number == CLASSES_MAX {
            return invalid("too many slab classes specified");
        }
        previous = size;
    }
    if previous == 0 { invalid("no slab size specified") } else { Ok(()) }
}

fn kibibytes(value: Option<&str>) -> usize {
    let number: u32 = value.and_then(|text| text.parse().ok()).expect("checked as a u32");
    number as usize * 1024
}

/// Returns the part of `-h` that describes `-o`.
pub fn help() -> String {
    let is_ignored = |name: &&str| !APPLIED.contains(name) && !flash::APPLIED.contains(name);
    let ignored: Vec<&str> =
        SUB_OPTIONS.iter().map(|known| known.name).filter(is_ignored).collect();
    let mut text = String::from(
        "Extended options (-o):
  maxconns_fast         refuse connections past the limit with an error (default)
  no_maxconns_fast      stop accepting at the limit
  idle_timeout=<secs>   close connections that are idle for longer (default: 0, never)
  track_sizes           let `stats sizes` count records by size, when asked
  watcher_logbuf_size=<KiB>, worker_logbuf_size=<KiB>
                        buffer for each watcher (256), and for each worker's events in a turn (64)
  relaxed_privileges    for tests: the debugtime command sets the clock
  ssl_chain_cert=<file>, ssl_key=<file>, ssl_keyformat=PEM|DER
                        the server's certificate chain (PEM), and its key if that is in a \
                        separate file
  ssl_ca_cert=<file>    the authorities that sign clients' certificates (PEM)
  ssl_verify_mode=<n>   client certificates: 0 not requested (default), 1 optional, 2 or 3 required
  ssl_ciphers=<list>    cipher suites, in OpenSSL's syntax (default: all supported ones)
  ssl_min_version=<n>   2: TLS 1.2 (default), 3: TLS 1.3
  ssl_session_cache     let clients resume sessions
  ssl_wbuf_size=<KiB>   data encrypted for one send (default: 16, at most 16384)
  no_lru_crawler        refuse dumps by lru_crawler until it is enabled
  ext_path=<file>:<size>
                        move evicted records to this file, such as /data/flash:64g; can be repeated
  ext_item_size=<bytes> the smallest value to move there (default: 512)
  ext_recache_rate=<n>  one in n hits on flash moves its record back (default: 100; 0: none)
  ext_max_frag=<share>  compact a segment whose share of live data is below this (default: 0.8)
  ext_page_size=<MiB>, ext_wbuf_size=<MiB>
                        the largest segment (64), and the write buffers of each worker (4)
Accepted for compatibility, without effect; -v lists those that were given:",
    );
    for line in ignored.chunks(4) {
        text.push_str("\n  ");
        text.push_str(&line.join(" "));
    }
    text.push('\n');
    text
}

struct SubOption {
    name: &'static str,
    value_kind: ValueKind,
}

/// The value that a suboption takes.
enum ValueKind {
    /// No value; one that is given is ignored.
    Switch,
    /// An optional number in this inclusive range.
    OptionalNumber(Unit, u64, u64),
    /// A number in this inclusive range.
    Number(Unit, u64, u64),
    /// A decimal number greater than the first and at most the second.
    Fraction(f64, f64),
    /// One of these words, in any letter case.
    Word(&'static [&'static str]),
    /// Any text.
    Text,
}

impl SubOption {
    /// Checks a value, and returns it in its plain form: a number is in the option's own unit.
    fn plain_value(&self, value: Option<&str>) -> Result<Option<String>, ConfigError> {
        let name = self.name;
        let fail = |text: String| Err(ConfigError::new(EXIT_FAILURE, text));
        let text = match (&self.value_kind, value) {
            (ValueKind::Switch, _) | (ValueKind::OptionalNumber(..), None) => return Ok(None),
            (ValueKind::Number(..), None) => {
                return fail(format!("Missing numeric argument for {name}"));
            }
            (_, None) => return fail(format!("Missing {name} argument")),
            (_, Some(text)) => text,
        };
        match self.value_kind {
            ValueKind::Number(unit, min, max) | ValueKind::OptionalNumber(unit, min, max) => {
                match unit.parse(text) {
                    Some(number) if (min..=max).contains(&number) => Ok(Some(number.to_string())),
                    Some(_) => fail(format!("{name} must be between {min} and {max}")),
                    None => fail(format!("could not parse argument to {name}{}", unit.hint())),
                }
            }
            ValueKind::Fraction(min, max) => match without_remark(text).parse::<f64>() {
                Ok(number) if number > min && number <= max => Ok(Some(number.to_string())),
                Ok(number) if !number.is_nan() => {
                    fail(format!("{name} must be > {min} and <= {max}"))
                }
                _ => fail(format!("could not parse argument to {name}")),
            },
            ValueKind::Word(words) => {
                match words.iter().find(|word| word.eq_ignore_ascii_case(text)) {
                    Some(word) => Ok(Some((*word).to_owned())),
                    None => fail(format!("Unknown {name} option ({})", words.join(", "))),
                }
            }
            ValueKind::Text | ValueKind::Switch => Ok(Some(text.to_owned())),
        }
    }
}

/// Options that enable a feature of memcached that Ringcache lacks, and that is too important to
/// ignore.
const UNSUPPORTED: [(&str, &str); 1] = [("proxy_config", "proxy")];

const fn sub(name: &'static str, value_kind: ValueKind) -> SubOption {
    SubOption { name, value_kind }
}

/// The options that `apply_one` implements.
const APPLIED: &[&str] = &[
    "maxconns_fast",
    "no_maxconns_fast",
    "idle_timeout",
    "track_sizes",
    "lru_crawler",
    "no_lru_crawler",
    "watcher_logbuf_size",
    "worker_logbuf_size",
    "relaxed_privileges",
    "ssl_chain_cert",
    "ssl_key",
    "ssl_keyformat",
    "ssl_ca_cert",
    "ssl_verify_mode",
    "ssl_ciphers",
    "ssl_min_version",
    "ssl_session_cache",
    "ssl_wbuf_size",
];

const U32: u64 = u32::MAX as u64;
const I32: u64 = i32::MAX as u64;

/// All suboptions of memcached 1.6.45, including those for TLS and external storage. The proxy's
/// options are unknown, as in a memcached built without the proxy.
const SUB_OPTIONS: &[SubOption] = &[
    sub("maxconns_fast", ValueKind::Switch),
    sub("no_maxconns_fast", ValueKind::Switch),
    sub("idle_timeout", ValueKind::Number(Unit::Seconds, 0, I32)),
    sub("track_sizes", ValueKind::Switch),
    sub("hashpower", ValueKind::Number(Unit::Things, 12, 32)),
    sub("no_hashexpand", ValueKind::Switch),
    sub("hash_algorithm", ValueKind::Word(&["jenkins", "murmur3", "xxh3"])),
    sub("slab_reassign", ValueKind::Switch),
    sub("no_slab_reassign", ValueKind::Switch),
    sub("slab_automove", ValueKind::OptionalNumber(Unit::Things, 0, 2)),
    sub("no_slab_automove", ValueKind::Switch),
    sub("slab_automove_ratio", ValueKind::Fraction(0.0, 1.0)),
    sub("slab_automove_window", ValueKind::Number(Unit::Seconds, 3, 1800)),
    sub("slab_automove_freeratio", ValueKind::Fraction(f64::NEG_INFINITY, f64::INFINITY)),
    sub("slab_sizes", ValueKind::Text),
    sub("slab_chunk_max", ValueKind::Number(Unit::Kibibytes, 1, 1024)),
    sub("no_chunked_items", ValueKind::Switch),
    sub("tail_repair_time", ValueKind::Number(Unit::Seconds, 10, I32)),
    sub("lru_crawler", ValueKind::Switch),
    sub("no_lru_crawler", ValueKind::Switch),
    sub("lru_crawler_sleep", ValueKind::Number(Unit::Microseconds, 0, 1_000_000)),
    sub("lru_crawler_tocrawl", ValueKind::Number(Unit::Things, 0, U32)),
    sub("lru_maintainer", ValueKind::Switch),
    sub("no_lru_maintainer", ValueKind::Switch),
    sub("hot_lru_pct", ValueKind::Number(Unit::Percent, 1, 79)),
    sub("warm_lru_pct", ValueKind::Number(Unit::Percent, 1, 79)),
    sub("hot_max_factor", ValueKind::Fraction(0.0, f64::INFINITY)),
    sub("warm_max_factor", ValueKind::Fraction(0.0, f64::INFINITY)),
    sub("temporary_ttl", ValueKind::Number(Unit::Seconds, 0, I32)),
    sub("read_buf_mem_limit", ValueKind::Number(Unit::Mebibytes, 0, U32)),
    sub("resp_obj_mem_limit", ValueKind::Switch),
    sub("watcher_logbuf_size", ValueKind::Number(Unit::Kibibytes, 0, U32)),
    sub("worker_logbuf_size", ValueKind::Number(Unit::Kibibytes, 0, U32)),
    sub("inline_ascii_resp", ValueKind::Switch),
    sub("no_inline_ascii_resp", ValueKind::Switch),
    sub("modern", ValueKind::Switch),
    sub("no_modern", ValueKind::Switch),
    sub("drop_privileges", ValueKind::Switch),
    sub("no_drop_privileges", ValueKind::Switch),
    sub("relaxed_privileges", ValueKind::Switch),
    sub("sock_cookie_id", ValueKind::Number(Unit::Things, 0, U32)),
    sub("ssl_chain_cert", ValueKind::Text),
    sub("ssl_key", ValueKind::Text),
    sub("ssl_verify_mode", ValueKind::Number(Unit::Things, 0, 3)),
    sub("ssl_keyformat", ValueKind::Word(&["PEM", "DER", "1", "2"])),
    sub("ssl_ciphers", ValueKind::Text),
    sub("ssl_ca_cert", ValueKind::Text),
    sub("ssl_wbuf_size", ValueKind::Number(Unit::Kibibytes, 1, U32)),
    sub("ssl_session_cache", ValueKind::Switch),
    sub("ssl_kernel_tls", ValueKind::Switch),
    sub("ssl_min_version", ValueKind::Number(Unit::Things, 0, 3)),
    sub("ext_page_size", ValueKind::Number(Unit::Mebibytes, 0, U32)),
    sub("ext_wbuf_size", ValueKind::Number(Unit::Mebibytes, 0, U32)),
    sub("ext_threads", ValueKind::Number(Unit::Things, 0, U32)),
    sub("ext_io_depth", ValueKind::Number(Unit::Things, 0, U32)),
    sub("ext_item_size", ValueKind::Number(Unit::Bytes, 0, U32)),
    sub("ext_item_age", ValueKind::Number(Unit::Seconds, 0, U32)),
    sub("ext_low_ttl", ValueKind::Number(Unit::Seconds, 0, U32)),
    sub("ext_recache_rate", ValueKind::Number(Unit::Things, 0, U32)),
    sub("ext_compact_under", ValueKind::Number(Unit::Things, 0, U32)),
    sub("ext_drop_under", ValueKind::Number(Unit::Things, 0, U32)),
    sub("ext_max_sleep", ValueKind::Number(Unit::Microseconds, 0, U32)),
    sub("ext_max_frag", ValueKind::Fraction(f64::NEG_INFINITY, f64::INFINITY)),
    sub("ext_drop_unread", ValueKind::Switch),
];

#[cfg(test)]
mod tests {
    use super::{APPLIED, SUB_OPTIONS, apply, help};
    use crate::config::{Config, EXIT_USAGE};

    /// Goal: every suboption either has an effect or is reported as ignored.
    #[test]
    fn every_suboption_is_either_applied_or_reported() {
        for known in SUB_OPTIONS {
            let value = match known.name {
                "hashpower" => "=12",
                "slab_sizes" => "=48",
                "hash_algorithm" => "=xxh3",
                "ssl_keyformat" => "=PEM",
                "tail_repair_time" => "=10",
                "slab_automove_window" => "=3",
                name if name.contains("ratio")
                    || name.contains("frag")
                    || name.contains("factor") =>
                {
                    "=0.5"
                }
                _ => "=1",
            };
            let mut config = Config::default();
            let part = format!("{}{value}", known.name);
            apply(&part, &mut config).unwrap();
            let reported = config.ignored_options == [format!("-o {part}")];
            assert_ne!(reported, APPLIED.contains(&known.name), "{part}");
            assert!(help().contains(known.name), "{part}");
        }
    }

    #[test]
    fn the_proxy_is_refused() {
        for part in ["proxy_config", "proxy_config=/etc/proxy.lua"] {
            let refusal = apply(&format!("modern,{part}"), &mut Config::default()).unwrap_err();
            assert_eq!(refusal.exit_code, EXIT_USAGE, "{part}");
            assert!(refusal.text.contains("ringcached has no "), "{}", refusal.text);
        }
    }

    #[test]
    fn an_empty_suboption_is_valid_only_at_the_end() {
        let mut config = Config::default();
        assert!(apply("", &mut config).is_ok());
        assert!(apply("modern,", &mut config).is_ok());
        assert_eq!(apply(",modern", &mut config).unwrap_err().text, "Illegal suboption \"\" (-o)");
        assert!(apply(",", &mut config).is_err());
    }
}
