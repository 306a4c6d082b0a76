//! The flags that say where a node of a cluster runs.

use ringcache_cluster::limits::ADDRESS_BYTES_MAX;
use ringcache_cluster::{Address, FormatRange, check_zone, host};

use super::{ConfigError, Flags, failure, is_address, literal_ip, usage};
use crate::cluster::NodeLocation;

/// The first format that stores the values of [`FLAGS`].
const FORMAT_MIN: u16 = 3;
const FLAGS: [&str; 3] = ["zone", "machine", "advertise-client"];

/// Reads the flags for a node that accepts `formats`.
pub(super) fn read(
    flags: &Flags,
    formats: FormatRange,
    memory_bytes: u64,
) -> Result<NodeLocation, ConfigError> {
    for flag in FLAGS {
        let Some(text) = flags.text(flag) else { continue };
        if text.trim().is_empty() {
            return Err(failure(format!(
                "--{flag} is empty: set the variable that it comes from, or leave the flag out"
            )));
        }
        // Kubernetes keeps a reference to an unknown variable as it is.
        if text.contains("$(") || text.contains("${") {
            return Err(failure(format!("--{flag}: the variable in {text:?} is not defined")));
        }
        if formats.newest < FORMAT_MIN {
            return Err(usage(format!(
                "--{flag} needs cluster format {FORMAT_MIN}: leave it out, or remove \
                 --cluster-format {}",
                formats.newest
            )));
        }
    }
    let zone = flags.text("zone");
    zone.map(check_zone).transpose().map_err(|reason| failure(format!("--zone: {reason}")))?;
    Ok(NodeLocation {
        zone: zone.map(str::to_owned),
        machine: flags.text("machine").map(str::to_owned),
        client_address: flags.text("advertise-client").map(read_client_address).transpose()?,
        memory_bytes: Some(memory_bytes),
        survives_crashes: crate::config::memory::keeps_always(flags)?,
    })
}

fn read_client_address(text: &str) -> Result<Address, ConfigError> {
    // Clients split the list of nodes at spaces and bars.
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'|');
    let is_valid = is_plain
        && is_address(text)
        && text.len() <= ADDRESS_BYTES_MAX
        && !literal_ip(host(text)).is_some_and(|ip| ip.is_unspecified());
    is_valid.then(|| text.into()).ok_or_else(|| {
        failure(format!("--advertise-client: {text:?} is no HOST:PORT that clients can connect to"))
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::read;

    const CLUSTER: &str = "-l 127.0.0.1 --cluster 127.0.0.1:1";

    #[test]
    fn the_flags_become_the_location() {
        let line = format!("{CLUSTER} --zone eu-1a --machine m.example --advertise-client [::1]:7");
        let location = read(&line).unwrap().cluster.expect("it was given").location;
        assert_eq!(location.zone.as_deref(), Some("eu-1a"));
        assert_eq!(location.machine.as_deref(), Some("m.example"));
        assert_eq!(location.client_address.as_deref(), Some("[::1]:7"));
    }

    #[test]
    fn each_refusal_names_its_cause() {
        for (flags, cause) in [
            ("--zone=", "--zone is empty"),
            ("--machine=", "--machine is empty"),
            ("--machine=$(NODE)", "is not defined"),
            ("--zone a/b", "--zone: a zone has"),
            ("--zone a --cluster-format 2", "--zone needs cluster format 3"),
            ("--advertise-client a", "HOST:PORT"),
            ("--advertise-client a|b:1", "HOST:PORT"),
            ("--advertise-client 0.0.0.0:1", "HOST:PORT"),
        ] {
            let refused = read(&format!("{CLUSTER} {flags}")).expect_err(flags);
            assert!(refused.text.contains(cause), "{flags}: {}", refused.text);
        }
        assert!(read("--zone a").expect_err("no cluster").text.contains("--zone needs --cluster"));
    }
}
