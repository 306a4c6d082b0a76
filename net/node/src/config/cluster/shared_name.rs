//! Recognises a `--cluster` that has one name for all nodes, and reads `--cluster-size`.

use ringcache_cluster::limits::FOUNDERS_MAX;
use ringcache_cluster::{Address, SharedName, host};

use super::{ConfigError, failure, usage};
use crate::cluster::network::{is_loopback_host, is_same_host, literal_ip};

/// The hosts that are known to mean only this machine.
pub(super) struct OwnHosts<'a> {
    pub host_name: &'a str,
    /// Those of `--advertise` and `-l`.
    pub of_flags: Vec<&'a str>,
}

/// `size` is the value of `--cluster-size`.
pub(super) fn read(
    listed: &[Address],
    size: Option<&str>,
    own: &OwnHosts<'_>,
) -> Result<Option<SharedName>, ConfigError> {
    let parse = |text: &str| {
        text.parse().ok().filter(|size| (1..=FOUNDERS_MAX).contains(size)).ok_or_else(|| {
            failure(format!("--cluster-size takes 1 to {FOUNDERS_MAX} nodes, not {text:?}"))
        })
    };
    match (check(listed, own), size.map(parse).transpose()?) {
        (Ok(()), size) => Ok(Some(SharedName { size })),
        (Err(_), None) => Ok(None),
        (Err(reason), Some(_)) => Err(usage(format!(
            "--cluster-size needs a --cluster with one name for all nodes, but {reason}"
        ))),
    }
}

fn check(listed: &[Address], own: &OwnHosts<'_>) -> Result<(), String> {
    let name = listed.first().map(|entry| host(entry)).ok_or("it names etcd")?;
    let bare = |host: &str| host.trim_end_matches('.').to_ascii_lowercase();
    let is_name = |other: &str| bare(other) == bare(name);
    if !listed.iter().all(|entry| is_name(host(entry))) {
        Err("it has several hosts".to_owned())
    } else if literal_ip(name).is_some() {
        Err(format!("{name} is an IP address"))
    } else if is_loopback_host(name)
        || is_same_host(name, own.host_name)
        || own.of_flags.iter().any(|host| is_name(host))
    {
        Err(format!("{name} is the name of this machine"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{Address, OwnHosts, SharedName, read};

    fn shared(list: &str, size: Option<&str>) -> Result<Option<SharedName>, String> {
        let listed: Vec<Address> = list.split_terminator(',').map(Address::from).collect();
        let own = OwnHosts { host_name: "own", of_flags: vec!["advertised"] };
        read(&listed, size, &own).map_err(|error| error.text)
    }

    #[test]
    fn only_one_name_that_is_not_this_machine_is_shared() {
        assert_eq!(shared("all:1,ALL.:2", None), Ok(Some(SharedName { size: None })));
        assert_eq!(shared("all:1", Some("3")), Ok(Some(SharedName { size: Some(3) })));
        for list in ["", "a:1,b:1", "[fd00::1]:1", "localhost:1", "own.lan:1", "advertised:1"] {
            assert_eq!(shared(list, None), Ok(None), "{list}");
            assert!(shared(list, Some("3")).expect_err(list).contains("one name for all nodes"));
        }
        for size in ["0", "65", "three", ""] {
            assert!(shared("all:1", Some(size)).expect_err(size).contains("1 to 64"));
        }
    }
}
