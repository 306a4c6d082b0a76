//! The settings of a cluster as text: on the command line, in `ringctl cluster set` and in its
//! status.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::fields::SITE_MAX;
use crate::ids::Address;
use crate::locks::{FLOOR_MAX, floor_at};
use crate::timing::READ_WAIT_MAX;
use crate::topology::limits::{ADDRESS_BYTES_MAX, FOUNDERS_MAX};
use crate::topology::{Balancing, Settings, WithoutMajority};

/// The settings that operators can change.
pub const NAMES: [&str; 16] = [
    "replicas",
    "replication-mode",
    "min-replicas",
    "without-majority",
    "balance",
    "move-rate",
    "warm-from",
    "lock-prefix",
    "lock-ttl-max",
    "restart-wait",
    "verify-moves",
    "lock-floor",
    "crash-wait",
    "read-lag",
    "read-wait",
    "site",
];
/// The settings that also have a flag, with which a cluster is formed.
pub const FLAG_NAMES: &[&str] = NAMES.split_at(9).0;
/// Highest limit for moves, in megabytes per second.
const MOVE_RATE_MAX: u64 = 100_000;
/// Longest `restart-wait` and `crash-wait`, in seconds.
const RESTART_WAIT_MAX: u64 = 86_400;
/// The values of `read-lag`.
const READ_LAGS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(60);
/// The values of `read-wait`. A healthy node can be silent for some milliseconds.
const READ_WAITS: RangeInclusive<Duration> = Duration::from_millis(10)..=READ_WAIT_MAX;
/// Most servers of `warm-from`. Each miss is a request to every one of them.
pub const WARM_SERVERS_MAX: usize = 32;
/// Most prefixes of `lock-prefix`. Each write compares its key with all of them.
const LOCK_PREFIXES_MAX: usize = 4;
/// Longest prefix of `lock-prefix`, in bytes.
const LOCK_PREFIX_BYTES_MAX: usize = 200;
/// Highest `lock-ttl-max`, in seconds.
const LOCK_TTL_SECONDS_MAX: u32 = 3600;

/// Changes one setting.
///
/// Errors: there is no such setting, or the value is not valid for it.
pub fn set(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    let replicas = || {
        let most = FOUNDERS_MAX as u8 - 1;
        let replicas = value.parse().ok().filter(|replicas| *replicas <= most);
        replicas.ok_or_else(|| format!("{name} takes 0 to {most}, not {value}"))
    };
    match (name, value) {
        ("replicas", _) => settings.replicas = replicas()?,
        ("min-replicas", _) => settings.min_replicas = replicas()?,
        ("replication-mode", "async") => settings.is_semi_sync = false,
        ("replication-mode", "semi-sync") => settings.is_semi_sync = true,
        ("replication-mode", _) => {
            return Err(format!("{name} takes async or semi-sync in a cluster, not {value}"));
        }
        ("without-majority", "serve") => settings.without_majority = WithoutMajority::Serve,
        ("without-majority", "stop") => settings.without_majority = WithoutMajority::Stop,
        ("without-majority", _) => return Err(format!("{name} takes serve or stop, not {value}")),
        ("verify-moves", "on" | "off") => settings.set_verifies_moves(value == "on"),
        ("verify-moves", _) => return Err(format!("{name} takes on or off, not {value}")),
        ("balance", "on") => settings.balance = Balancing::Load,
        ("balance", "memory") => settings.balance = Balancing::Memory,
        ("balance", "off") => settings.balance = Balancing::Off,
        ("balance", _) => return Err(format!("{name} takes on, memory or off, not {value}")),
        ("warm-from", "off") => settings.fields.set_warm_from(&[]),
        ("warm-from", _) => settings.fields.set_warm_from(&warm_servers(value)?),
        ("move-rate", _) => {
            let rate = value.parse().ok().filter(|rate| *rate <= MOVE_RATE_MAX);
            let wrong = || {
                format!(
                    "{name} takes megabytes per second, 0 for no limit, or up to {MOVE_RATE_MAX}, \
                     not {value}"
                )
            };
            settings.move_rate = rate.ok_or_else(wrong)?;
        }
        ("restart-wait", _) => settings.fields.set_restart_wait(parse_wait(name, value)?),
        ("crash-wait", _) => settings.fields.set_crash_wait(parse_wait(name, value)?),
        ("read-lag", _) => settings.fields.set_read_lag(parse_time(name, value, READ_LAGS)?),
        ("read-wait", _) => settings.fields.set_read_wait(parse_time(name, value, READ_WAITS)?),
        ("lock-prefix", "off") => settings.fields.set_lock_prefixes(&[]),
        ("lock-prefix", _) => settings.fields.set_lock_prefixes(&parse_lock_prefixes(value)?),
        ("lock-ttl-max", _) => settings.fields.set_lock_ttl_max(parse_lock_ttl_max(value)?),
        ("lock-floor", _) => settings.fields.set_lock_floor(parse_lock_floor(value)?),
        ("site", "off") if settings.fields.site().is_none() => {}
        ("site", _) => settings.fields.set_site(parse_site(value, settings.fields.site())?),
        _ => {
            let names = NAMES.join(", ");
            return Err(format!("a cluster has no setting {name}; its settings are {names}"));
        }
    }
    Ok(())
}

fn parse_site(value: &str, present: Option<u8>) -> Result<u8, String> {
    let site = value.parse().ok().filter(|site| (1..=SITE_MAX).contains(site));
    match present {
        Some(present) if site != Some(present) => Err(format!(
            "this cluster is site {present}, and its records carry that number: only a new cluster \
             can have another one"
        )),
        _ => site.ok_or_else(|| format!("site takes 1 to {SITE_MAX}, not {value}")),
    }
}

fn parse_wait(name: &str, value: &str) -> Result<u64, String> {
    let seconds = value.strip_suffix('s').unwrap_or(value).parse().ok();
    seconds
        .filter(|seconds| *seconds <= RESTART_WAIT_MAX)
        .ok_or_else(|| format!("{name} takes 0 to {RESTART_WAIT_MAX} seconds, not {value}"))
}

fn parse_time(
    name: &str,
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
        format!("{name} takes {least}ms to {most}ms, as a whole number with ms or s, not {value}")
    })
}

fn parse_lock_prefixes(list: &str) -> Result<Vec<&str>, String> {
    let mut prefixes = vec![];
    for prefix in list.split(',').map(str::trim) {
        let is_plain = !prefix.contains(|it: char| it.is_control() || it.is_whitespace());
        if !is_plain || !(1..=LOCK_PREFIX_BYTES_MAX).contains(&prefix.len()) {
            return Err(format!(
                "lock-prefix takes prefixes of 1 to {LOCK_PREFIX_BYTES_MAX} bytes without spaces, \
                 with commas between them, or off; not {prefix:?}"
            ));
        }
        if prefix.ends_with('*') {
            return Err(format!(
                "lock-prefix takes a prefix, not a pattern: omit the * of {prefix}"
            ));
        }
        if !prefixes.contains(&prefix) {
            prefixes.push(prefix);
        }
    }
    match prefixes.len() {
        ..=LOCK_PREFIXES_MAX => Ok(prefixes),
        count => {
            Err(format!("lock-prefix takes at most {LOCK_PREFIXES_MAX} prefixes, not {count}"))
        }
    }
}

fn parse_lock_ttl_max(value: &str) -> Result<u32, String> {
    let seconds = value.strip_suffix('s').unwrap_or(value).parse().ok();
    seconds.filter(|seconds| (1..=LOCK_TTL_SECONDS_MAX).contains(seconds)).ok_or_else(|| {
        format!("lock-ttl-max takes 1 to {LOCK_TTL_SECONDS_MAX} seconds, not {value}")
    })
}

fn parse_lock_floor(value: &str) -> Result<u64, String> {
    let token = value.parse().ok().filter(|token| *token <= FLOOR_MAX);
    token.ok_or_else(|| format!("lock-floor takes a token of at most {FLOOR_MAX}, not {value}"))
}

/// Gives settings that switch locks on for the first time a `lock-floor` from the clock.
pub fn seed_lock_floor(settings: &mut Settings, unix_seconds: u64) {
    if settings.fields.has_locks() && settings.fields.lock_floor() == 0 {
        settings.fields.set_lock_floor(floor_at(unix_seconds));
    }
}

/// Reads the servers of `warm-from`.
///
/// Errors: an entry is not an address, or there are too many.
pub fn warm_servers(list: &str) -> Result<Vec<Address>, String> {
    let mut servers: Vec<Address> = vec![];
    for entry in list.split(',').map(str::trim) {
        let is_address = entry.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
        });
        let is_plain = entry.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
        if !is_address || !is_plain || entry.len() > ADDRESS_BYTES_MAX {
            return Err(format!(
                "warm-from takes HOST:PORT of each server, with commas between them, not {entry:?}"
            ));
        }
        if !servers.contains(&entry.into()) {
            servers.push(entry.into());
        }
        if servers.len() > WARM_SERVERS_MAX {
            return Err(format!(
                "warm-from takes at most {WARM_SERVERS_MAX} servers, because each miss asks all of \
                 them: name one proxy that divides the keys as your clients did"
            ));
        }
    }
    Ok(servers)
}

/// Checks settings that depend on each other.
pub fn check(settings: &Settings) -> Result<(), String> {
    let Settings { replicas, min_replicas, .. } = *settings;
    if min_replicas > replicas {
        return Err(format!(
            "min-replicas {min_replicas} needs replicas {min_replicas} or more, not {replicas}"
        ));
    }
    Ok(())
}

/// The settings by the names that [`set`] accepts, including those of newer versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingValues(BTreeMap<String, Value>);

impl SettingValues {
    /// The value of a setting as [`set`] accepts it.
    pub fn get(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|value| value.as_str().map_or_else(|| value.to_string(), Into::into))
    }

    /// All names in alphabetical order, with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, String)> {
        self.0.keys().filter_map(|name| Some((&**name, self.get(name)?)))
    }
}

/// The settings with the names and values that [`set`] accepts.
pub fn describe(settings: &Settings) -> SettingValues {
    let list = |joined: String| if joined.is_empty() { "off".into() } else { joined.into() };
    let without_majority = match settings.without_majority {
        WithoutMajority::Serve => "serve",
        WithoutMajority::Stop => "stop",
    };
    let balance = match settings.balance {
        Balancing::Load => "on",
        Balancing::Memory => "memory",
        Balancing::Off => "off",
    };
    let values: [(&str, Value); NAMES.len()] = [
        ("replicas", settings.replicas.into()),
        ("replication-mode", if settings.is_semi_sync { "semi-sync" } else { "async" }.into()),
        ("min-replicas", settings.min_replicas.into()),
        ("without-majority", without_majority.into()),
        ("verify-moves", if settings.verifies_moves() { "on" } else { "off" }.into()),
        ("balance", balance.into()),
        ("move-rate", settings.move_rate.into()),
        ("restart-wait", settings.fields.restart_wait().as_secs().into()),
        ("crash-wait", settings.fields.crash_wait().as_secs().into()),
        ("warm-from", list(settings.fields.warm_from().join(","))),
        ("lock-prefix", list(settings.fields.lock_prefixes().join(","))),
        ("lock-ttl-max", settings.fields.lock_ttl_max().into()),
        ("lock-floor", settings.fields.lock_floor().into()),
        ("read-lag", format!("{}ms", settings.fields.read_lag().as_millis()).into()),
        ("read-wait", format!("{}ms", settings.fields.read_wait().as_millis()).into()),
        ("site", settings.fields.site().map_or("off".into(), Value::from)),
    ];
    SettingValues(values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

#[cfg(test)]
mod tests {
    use crate::Settings;

    use super::{NAMES, check, describe, set};

    #[test]
    fn settings_are_read_as_they_are_shown() {
        let mut settings = Settings::default();
        for (name, value) in NAMES.into_iter().zip([
            "2",
            "semi-sync",
            "1",
            "stop",
            "off",
            "100",
            "a:1,b:2",
            "lock:,sf_",
            "300",
            "30",
            "off",
            "12345",
            "20",
            "2s",
            "100ms",
            "63",
        ]) {
            set(&mut settings, name, value).expect("a valid value");
        }
        let shown = describe(&settings);
        let mut copy = Settings::default();
        for name in NAMES {
            let value = shown.get(name).expect("every setting is shown");
            set(&mut copy, name, &value).expect("a value that was shown");
        }
        assert_eq!((&copy, settings.format_needed()), (&settings, 4));
        assert_eq!(check(&settings), Ok(()));
        set(&mut settings, "replicas", "0").expect("a valid value");
        assert!(check(&settings).is_err(), "a write would need more replicas than there are");
        for (name, value) in [
            ("replicas", "64"),
            ("replicas", "-1"),
            ("move-rate", "1.5"),
            ("restart-wait", "86401"),
            ("restart-wait", "2m"),
            ("crash-wait", "-1"),
            ("balance", "1"),
            ("warm-from", "a:1,b"),
            ("warm-from", "a:1 b:2"),
            ("warm-from", ""),
            ("lock-prefix", ""),
            ("lock-prefix", "a,,b"),
            ("lock-prefix", "my lock"),
            ("lock-prefix", "lock:*"),
            ("lock-prefix", "a,b,c,d,e"),
            ("lock-ttl-max", "0"),
            ("lock-ttl-max", "3601"),
            ("lock-floor", "9007199254740992"),
            ("x", "1"),
            ("read-lag", "100"),
            ("read-lag", "61s"),
            ("read-wait", "0"),
            ("read-wait", "2s"),
            ("verify-moves", "no"),
        ] {
            assert!(set(&mut settings, name, value).is_err(), "{name} {value}");
        }
    }

    #[test]
    fn a_site_is_set_once_and_needs_format_4() {
        let mut settings = Settings::default();
        for (value, is_valid) in [("0", false), ("64", false), ("off", true), ("2", true)] {
            assert_eq!(set(&mut settings, "site", value).is_ok(), is_valid, "{value}");
        }
        for (value, is_valid) in [("2", true), ("3", false), ("off", false)] {
            assert_eq!(set(&mut settings, "site", value).is_ok(), is_valid, "{value}");
        }
        assert_eq!((settings.fields.site(), settings.format_needed()), (Some(2), 4));
    }
}
