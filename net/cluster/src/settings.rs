//! The settings of a cluster as text: on the command line, in `ringctl cluster set` and in its
//! status.

mod values;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::values::WARM_SERVERS_MAX;
use self::values::{
    BALANCING, MODES, READ_LAGS, READ_WAITS, SWITCH, WITHOUT_MAJORITY, choose, list, millis,
    parse_client_servers, parse_hosts, parse_lock_floor, parse_lock_prefixes, parse_lock_ttl_max,
    parse_move_rate, parse_replicas, parse_servers, parse_site, parse_time, parse_wait, unless_off,
    word,
};
use crate::hashing::SlotRule;
use crate::ids::Address;
use crate::locks::floor_at;
use crate::timing::READ_WAIT_MAX;
use crate::topology::Settings;

/// A setting that operators can change. Its default is that of [`Settings`].
pub struct Setting {
    /// Its name in `ringctl cluster set`, and that of its flag.
    pub name: &'static str,
    /// What the help calls its value.
    pub value: &'static str,
    /// The help of its flag, without the default.
    pub help: &'static str,
    write: fn(&mut Settings, &str) -> Result<(), String>,
    read: fn(&Settings) -> Value,
}

impl Setting {
    /// Its value, as [`set`] accepts it.
    pub fn text(&self, settings: &Settings) -> String {
        text_of(&(self.read)(settings))
    }
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), Into::into)
}

/// All settings. Topologies name them by their positions, so a new one goes last.
pub static ALL: [Setting; 20] = [
    Setting {
        name: "replicas",
        value: "num",
        help: "replicas of each primary",
        write: |it, text| parse_replicas(text).map(|new| it.replicas = new),
        read: |it| it.replicas.into(),
    },
    Setting {
        name: "replication-mode",
        value: "mode",
        help: "when writes are acknowledged: async or semi-sync; outside a cluster also \
               semi-sync:K (by K replicas) or all",
        write: |it, text| {
            choose(text, MODES, "async or semi-sync in a cluster").map(|new| it.is_semi_sync = new)
        },
        read: |it| word(it.is_semi_sync, MODES),
    },
    Setting {
        name: "min-replicas",
        value: "num",
        help: "refuse writes with fewer connected replicas; in a cluster, in-sync ones",
        write: |it, text| parse_replicas(text).map(|new| it.min_replicas = new),
        read: |it| it.min_replicas.into(),
    },
    Setting {
        name: "without-majority",
        value: "mode",
        help: "what a primary does without a quorum of voters: serve or stop",
        write: |it, text| {
            choose(text, WITHOUT_MAJORITY, "serve or stop").map(|new| it.without_majority = new)
        },
        read: |it| word(it.without_majority, WITHOUT_MAJORITY),
    },
    Setting {
        name: "balance",
        value: "mode",
        help: "move slots by memory and load: on, memory or off",
        write: |it, text| choose(text, BALANCING, "on, memory or off").map(|new| it.balance = new),
        read: |it| word(it.balance, BALANCING),
    },
    Setting {
        name: "move-rate",
        value: "MB/s",
        help: "rate limit for the records that a node receives in moves; 0: no limit",
        write: |it, text| parse_move_rate(text).map(|new| it.move_rate = new),
        read: |it| it.move_rate.into(),
    },
    Setting {
        name: "warm-from",
        value: "addr",
        help: "HOST:PORT,... of memcached or Ringcache servers from which missing keys are fetched",
        write: |it, text| unless_off(text, parse_servers).map(|new| it.fields.set_warm_from(&new)),
        read: |it| list(it.fields.warm_from().join(",")),
    },
    Setting {
        name: "lock-prefix",
        value: "prefix",
        help: "keys with this prefix are locks with fencing tokens; repeatable",
        write: |it, text| {
            unless_off(text, parse_lock_prefixes).map(|new| it.fields.set_lock_prefixes(&new))
        },
        read: |it| list(it.fields.lock_prefixes().join(",")),
    },
    Setting {
        name: "lock-ttl-max",
        value: "seconds",
        help: "maximum TTL of a lock",
        write: |it, text| parse_lock_ttl_max(text).map(|new| it.fields.set_lock_ttl_max(new)),
        read: |it| it.fields.lock_ttl_max().into(),
    },
    Setting {
        name: "restart-wait",
        value: "seconds",
        help: "how long a group waits for a node in a warm restart",
        write: |it, text| parse_wait(text).map(|new| it.fields.set_restart_wait(new)),
        read: |it| it.fields.restart_wait().as_secs().into(),
    },
    Setting {
        name: "verify-moves",
        value: "mode",
        help: "compare the moved records with the source before a move ends: on or off",
        write: |it, text| choose(text, SWITCH, "on or off").map(|new| it.set_verifies_moves(new)),
        read: |it| word(it.verifies_moves(), SWITCH),
    },
    Setting {
        name: "lock-floor",
        value: "token",
        help: "new fencing tokens are higher than this one, and than one derived from the clock",
        write: |it, text| parse_lock_floor(text).map(|new| it.fields.set_lock_floor(new)),
        read: |it| it.fields.lock_floor().into(),
    },
    Setting {
        name: "crash-wait",
        value: "seconds",
        help: "how long a group without a working replica waits for its primary",
        write: |it, text| parse_wait(text).map(|new| it.fields.set_crash_wait(new)),
        read: |it| it.fields.crash_wait().as_secs().into(),
    },
    Setting {
        name: "read-lag",
        value: "time",
        help: "how stale a read from a hot-key cache or a replica may be",
        write: |it, text| parse_time(text, READ_LAGS).map(|new| it.fields.set_read_lag(new)),
        read: |it| millis(it.fields.read_lag()),
    },
    Setting {
        name: "read-wait",
        value: "time",
        help: "how long multi-gets, and all commands at a proxy, wait for a node",
        write: |it, text| parse_time(text, READ_WAITS).map(|new| it.fields.set_read_wait(new)),
        read: |it| millis(it.fields.read_wait()),
    },
    Setting {
        name: "site",
        value: "num",
        help: "the number of this site, 1 to 63; it cannot be changed",
        write: |it, text| parse_site(text, it.fields.site()).map(|new| it.fields.set_site(new)),
        read: |it| it.fields.site().map_or("off".into(), Value::from),
    },
    Setting {
        name: "client-servers",
        value: "addr",
        help: "with --client-hashing: HOST:PORT,... as the clients spell and order them",
        write: |it, text| {
            let new = match it.fields.slot_rule() {
                Some(_) => Some(parse_client_servers(text)?),
                None if text == "off" => None,
                None => return Err("needs a cluster that is formed with --client-hashing".into()),
            };
            it.fields.set_client_servers(new.as_deref());
            Ok(())
        },
        read: |it| it.fields.client_servers().unwrap_or("off").into(),
    },
    Setting {
        name: "command-wait",
        value: "time",
        help: "how long any command waits for another node; a read then misses",
        write: |it, text| parse_time(text, READ_WAITS).map(|new| it.fields.set_command_wait(new)),
        read: |it| millis(it.fields.command_wait().unwrap_or(READ_WAIT_MAX)),
    },
    Setting {
        name: "evict-stale-groups",
        value: "mode",
        help: "evict all records of a group that has missed writes to unknown keys: on or off",
        write: |it, text| {
            choose(text, SWITCH, "on or off").map(|new| it.fields.set_evicts_stale_groups(new))
        },
        read: |it| word(it.fields.evicts_stale_groups(), SWITCH),
    },
    Setting {
        name: "retired-machines",
        value: "hosts",
        help: "nodes at these hosts are drained when they join, and forgotten when they are down",
        write: |settings, text| {
            unless_off(text, parse_hosts).map(|new| settings.fields.set_retired_machines(&new))
        },
        read: |settings| list(settings.fields.retired_machines().to_owned()),
    },
];

/// The names of all settings, with commas between them.
pub fn names() -> String {
    ALL.each_ref().map(|setting| setting.name).join(", ")
}

/// Changes one setting.
///
/// Errors: there is no such setting, or the value is not valid for it.
pub fn set(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    let unknown = || format!("a cluster has no setting {name}; its settings are {}", names());
    let setting = ALL.iter().find(|setting| setting.name == name).ok_or_else(unknown)?;
    (setting.write)(settings, value).map_err(|error| format!("{name} {error}"))
}

/// Lets a new cluster keep each key where the client `name` sends it.
///
/// Errors: there is no such client, or the list is not valid.
pub fn set_client_hashing(settings: &mut Settings, name: &str, list: &str) -> Result<(), String> {
    if !SlotRule::names().contains(&name) {
        return Err(format!("client-hashing takes {}; not {name:?}", SlotRule::names().join(", ")));
    }
    let list = parse_client_servers(list).map_err(|error| format!("client-servers {error}"))?;
    settings.fields.set_slot_rule(name, &list);
    settings.fields.set_client_servers(Some(&list));
    Ok(())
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
    parse_servers(list).map_err(|error| format!("warm-from {error}"))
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
        self.0.get(name).map(text_of)
    }

    /// All names in alphabetical order, with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, String)> {
        self.0.keys().filter_map(|name| Some((&**name, self.get(name)?)))
    }
}

/// The settings with the names and values that [`set`] accepts.
pub fn describe(settings: &Settings) -> SettingValues {
    SettingValues(ALL.iter().map(|it| (it.name.to_owned(), (it.read)(settings))).collect())
}

#[cfg(test)]
mod tests {
    use crate::Settings;

    use super::{ALL, check, describe, set};

    #[test]
    fn settings_are_read_as_they_are_shown() {
        let mut settings = Settings::default();
        for (name, value) in ALL.each_ref().map(|setting| setting.name).into_iter().zip([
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
            "off",
            "50ms",
            "off",
        ]) {
            set(&mut settings, name, value).expect("a valid value");
        }
        let shown = describe(&settings);
        let mut copy = Settings::default();
        for name in ALL.each_ref().map(|setting| setting.name) {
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
            ("command-wait", "0"),
            ("command-wait", "2s"),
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
