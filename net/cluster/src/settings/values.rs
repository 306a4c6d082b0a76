//! Reads and writes the values of settings. An error continues a sentence that begins with the name
//! of the setting.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::Value;

use crate::fields::SITE_MAX;
use crate::hashing::SERVERS_MAX;
use crate::ids::{Address, host};
use crate::listing::listed_address;
use crate::locks::FLOOR_MAX;
use crate::timing::READ_WAIT_MAX;
use crate::topology::limits::{ADDRESS_BYTES_MAX, FOUNDERS_MAX};
use crate::topology::{Balancing, WithoutMajority};

/// Highest limit for moves, in megabytes per second.
const MOVE_RATE_MAX: u64 = 100_000;
/// Longest `restart-wait` and `crash-wait`, in seconds.
const RESTART_WAIT_MAX: u64 = 86_400;
/// The values of `read-lag`.
pub(super) const READ_LAGS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(60);
/// The values of `read-wait`. A healthy node can be silent for some milliseconds.
pub(super) const READ_WAITS: RangeInclusive<Duration> = Duration::from_millis(10)..=READ_WAIT_MAX;
/// Most servers of `warm-from`. Each miss is a request to every one of them.
pub const WARM_SERVERS_MAX: usize = 32;
/// Most prefixes of `lock-prefix`. Each write compares its key with all of them.
const LOCK_PREFIXES_MAX: usize = 4;
/// Longest prefix of `lock-prefix`, in bytes.
const LOCK_PREFIX_BYTES_MAX: usize = 200;
/// Highest `lock-ttl-max`, in seconds.
const LOCK_TTL_SECONDS_MAX: u32 = 3600;

type Words<T> = &'static [(&'static str, T)];

pub(super) const SWITCH: Words<bool> = &[("on", true), ("off", false)];
pub(super) const MODES: Words<bool> = &[("async", false), ("semi-sync", true)];
pub(super) const WITHOUT_MAJORITY: Words<WithoutMajority> =
    &[("serve", WithoutMajority::Serve), ("stop", WithoutMajority::Stop)];
pub(super) const BALANCING: Words<Balancing> =
    &[("on", Balancing::Load), ("memory", Balancing::Memory), ("off", Balancing::Off)];

pub(super) fn choose<T: Copy>(text: &str, words: Words<T>, allowed: &str) -> Result<T, String> {
    let found = words.iter().find(|(word, _)| *word == text);
    found.map(|(_, value)| *value).ok_or_else(|| format!("takes {allowed}, not {text}"))
}

pub(super) fn word<T: PartialEq>(value: T, words: Words<T>) -> Value {
    words.iter().find(|(_, other)| *other == value).map(|(word, _)| *word).into()
}

pub(super) fn list(joined: String) -> Value {
    if joined.is_empty() { "off".into() } else { joined.into() }
}

pub(super) fn millis(time: Duration) -> Value {
    format!("{}ms", time.as_millis()).into()
}

pub(super) fn unless_off<'t, T>(
    text: &'t str,
    parse: fn(&'t str) -> Result<Vec<T>, String>,
) -> Result<Vec<T>, String> {
    if text == "off" { Ok(vec![]) } else { parse(text) }
}

pub(super) fn parse_replicas(value: &str) -> Result<u8, String> {
    let most = FOUNDERS_MAX as u8 - 1;
    let replicas = value.parse().ok().filter(|replicas| *replicas <= most);
    replicas.ok_or_else(|| format!("takes 0 to {most}, not {value}"))
}

pub(super) fn parse_move_rate(value: &str) -> Result<u64, String> {
    value.parse().ok().filter(|rate| *rate <= MOVE_RATE_MAX).ok_or_else(|| {
        format!("takes megabytes per second, 0 for no limit, or up to {MOVE_RATE_MAX}, not {value}")
    })
}

pub(super) fn parse_hosts(text: &str) -> Result<Vec<String>, String> {
    const BYTES_MAX: usize = 2000;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:[]".contains(&byte);
    let has_port = |host: &str| host.contains(':') && !host.ends_with(']');
    let is_host = |host: &str| !host.is_empty() && host.bytes().all(is_plain) && !has_port(host);
    if text.len() > BYTES_MAX || !text.split(',').all(is_host) {
        return Err(format!("takes off, or up to {BYTES_MAX} bytes of HOST,... without ports"));
    }
    Ok(text.split(',').map(str::to_owned).collect())
}

pub(super) fn parse_site(value: &str, present: Option<u8>) -> Result<Option<u8>, String> {
    let site = value.parse().ok().filter(|site| (1..=SITE_MAX).contains(site));
    match present {
        Some(present) if site != Some(present) => Err(format!(
            "cannot change: this cluster is site {present}, and its records carry that number. \
             Only a new cluster can have another one"
        )),
        _ if site.is_some() || value == "off" => Ok(site),
        _ => Err(format!("takes 1 to {SITE_MAX}, not {value}")),
    }
}

pub(super) fn parse_wait(value: &str) -> Result<u64, String> {
    let seconds = value.strip_suffix('s').unwrap_or(value).parse().ok();
    seconds
        .filter(|seconds| *seconds <= RESTART_WAIT_MAX)
        .ok_or_else(|| format!("takes 0 to {RESTART_WAIT_MAX} seconds, not {value}"))
}

pub(super) fn parse_time(
    value: &str,
    allowed: RangeInclusive<Duration>,
) -> Result<Duration, String> {
    let time = match (value.strip_suffix("ms"), value.strip_suffix('s')) {
        (Some(millis), _) => millis.parse().ok().map(Duration::from_millis),
        (None, Some(seconds)) => seconds.parse().ok().map(Duration::from_secs),
        // Other settings count seconds, so a number alone could mean either.
        (None, None) => (value == "0").then_some(Duration::ZERO),
    };
    time.filter(|time| allowed.contains(time)).ok_or_else(|| {
        let [least, most] = [allowed.start(), allowed.end()].map(Duration::as_millis);
        format!("takes {least}ms to {most}ms, as a whole number with ms or s, not {value}")
    })
}

pub(super) fn parse_lock_prefixes(list: &str) -> Result<Vec<&str>, String> {
    let mut prefixes = vec![];
    for prefix in list.split(',').map(str::trim) {
        let is_plain = !prefix.contains(|it: char| it.is_control() || it.is_whitespace());
        if !is_plain || !(1..=LOCK_PREFIX_BYTES_MAX).contains(&prefix.len()) {
            return Err(format!(
                "takes prefixes of 1 to {LOCK_PREFIX_BYTES_MAX} bytes without spaces, \
                 with commas between them, or off; not {prefix:?}"
            ));
        }
        if prefix.ends_with('*') {
            return Err(format!("takes a prefix, not a pattern: omit the * of {prefix}"));
        }
        if !prefixes.contains(&prefix) {
            prefixes.push(prefix);
        }
    }
    match prefixes.len() {
        ..=LOCK_PREFIXES_MAX => Ok(prefixes),
        count => Err(format!("takes at most {LOCK_PREFIXES_MAX} prefixes, not {count}")),
    }
}

pub(super) fn parse_lock_ttl_max(value: &str) -> Result<u32, String> {
    let seconds = value.strip_suffix('s').unwrap_or(value).parse().ok();
    seconds
        .filter(|seconds| (1..=LOCK_TTL_SECONDS_MAX).contains(seconds))
        .ok_or_else(|| format!("takes 1 to {LOCK_TTL_SECONDS_MAX} seconds, not {value}"))
}

pub(super) fn parse_lock_floor(value: &str) -> Result<u64, String> {
    let token = value.parse().ok().filter(|token| *token <= FLOOR_MAX);
    token.ok_or_else(|| format!("takes a token of at most {FLOOR_MAX}, not {value}"))
}

fn check_server(entry: &str) -> Result<(), String> {
    let is_address = entry.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    let is_plain = entry.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
    (is_address && is_plain && entry.len() <= ADDRESS_BYTES_MAX).then_some(()).ok_or_else(|| {
        format!("takes HOST:PORT of each server, with commas between them, not {entry:?}")
    })
}

/// Clients' own settings also separate the servers by semicolons, spaces or lines.
pub(super) fn parse_client_servers(list: &str) -> Result<String, String> {
    let entries = list.split(|it: char| ",;".contains(it) || it.is_whitespace());
    let servers = Vec::from_iter(entries.filter(|it| !it.is_empty()));
    for (at, entry) in servers.iter().enumerate() {
        let name = host(listed_address(entry));
        check_server(&entry.replacen('/', "", 1)).or_else(|_| check_server(entry))?;
        if name.contains(':') && !name.ends_with(']') || servers[..at].contains(entry) {
            return Err(format!("takes no weights: list {entry:?} once, as HOST:PORT"));
        }
    }
    match servers.len() {
        1..=SERVERS_MAX => Ok(servers.join(",")),
        count => Err(format!("takes 1 to {SERVERS_MAX} servers, not {count}")),
    }
}

pub(super) fn parse_servers(list: &str) -> Result<Vec<Address>, String> {
    let mut servers: Vec<Address> = vec![];
    for entry in list.split(',').map(str::trim) {
        check_server(entry)?;
        if !servers.contains(&entry.into()) {
            servers.push(entry.into());
        }
        if servers.len() > WARM_SERVERS_MAX {
            return Err(format!(
                "takes at most {WARM_SERVERS_MAX} servers, because each miss asks all of \
                 them: name one proxy that divides the keys as your clients did"
            ));
        }
    }
    Ok(servers)
}
