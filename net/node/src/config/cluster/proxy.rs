//! The flags of a proxy, and the memory for copies.

use ringcache_cluster::FormatRange;
use ringcache_engine::limits::PINNED_SHARE;
use ringcache_worker::limits::{COPY_SHARE, COPY_WORKER_BYTES_MIN};

use super::shared_name::{self, OwnHosts};
use super::{Config, ConfigError, ETCD_SCHEME, Flags, Listen, cluster_flags, location, usage};
use crate::config::amounts::Unit;
use crate::proxy::ProxyOptions;

/// The flags of [`cluster_flags`] that a proxy has too.
const OWN_FLAGS: [&str; 3] = ["zone", "advertise-client", "copy-memory"];
/// Further flags that concern only members.
const MEMBER_FLAGS: [&str; 2] = ["replication-port", "link-via"];

/// Flags that a proxy accepts, although it has neither records nor replicas.
const IDLE_FLAGS: [&str; 14] = [
    "compress",
    "compress-except",
    "disable-cas",
    "disable-evictions",
    "downtime-max",
    "keep",
    "log-changes",
    "replication-compress",
    "replication-timeout-ms",
    "replication-window",
    "scrub-seconds",
    "sync-timeout-ms",
    "warm-anyway",
    "warm-timeout-ms",
];

impl Config {
    /// Reads `--proxy`. `text` is the value of `--cluster`.
    pub(super) fn read_proxy(&mut self, text: &str, flags: &Flags) -> Result<(), ConfigError> {
        let mut refused = cluster_flags().chain(MEMBER_FLAGS);
        if let Some(flag) = refused.find(|it| flags.has(it) && !OWN_FLAGS.contains(it)) {
            return Err(usage(format!(
                "--{flag} cannot be combined with --proxy: a proxy is no member of its cluster"
            )));
        }
        if text.starts_with(ETCD_SCHEME) {
            return Err(usage("--proxy does not use etcd: list some of the nodes in --cluster"));
        }
        for flag in IDLE_FLAGS.iter().filter(|flag| flags.has(flag)) {
            self.warnings.push(format!("--{flag} has no effect on a proxy: give it to the nodes"));
        }
        let listed = super::read_list(text)?;
        let own = OwnHosts { host_name: &crate::machine::host_name(), of_flags: vec![] };
        let place = location::read(flags, FormatRange::RELEASED, 0)?;
        self.proxy = Some(ProxyOptions {
            has_shared_name: shared_name::read(&listed, None, &own)?.is_some(),
            listed,
            zone: place.zone,
            client_address: place.client_address,
        });
        if self.sockets.listen.is_empty() && self.sockets.socket_path.is_none() {
            self.sockets.listen = Listen::parse_list("localhost")?;
        }
        Ok(())
    }

    /// Refuses the flags for records. Call this after all flags have been read.
    pub(super) fn check_proxy(&self) -> Result<(), ConfigError> {
        let flags =
            [("-e", self.memory.file.is_some()), ("-o ext_path", !self.flash.files.is_empty())];
        match flags.iter().find(|(_, is_given)| *is_given) {
            Some((flag, _)) => {
                Err(usage(format!("{flag} cannot be combined with --proxy: it has no records")))
            }
            None => Ok(()),
        }
    }

    /// Reads `--copy-memory`. A proxy keeps a part of `-m` for the values that it is sending.
    pub(super) fn read_copy_memory(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        let (all, least) = (self.memory.bytes, COPY_WORKER_BYTES_MIN * u64::from(self.workers));
        let default = match flags.has("proxy") {
            true => all - all / PINNED_SHARE,
            false => least.max(all / COPY_SHARE),
        };
        let read = |text| {
            let bytes = Unit::Mebibytes.parse(text).and_then(|it| it.checked_mul(1 << 20));
            bytes.filter(|bytes| *bytes <= all).ok_or_else(|| {
                let most = all >> 20;
                usage(format!("--copy-memory takes 0 to {most} megabytes (-m), not {text:?}"))
            })
        };
        self.copy_bytes = flags.text("copy-memory").map(read).transpose()?.unwrap_or(default);
        Ok(())
    }
}
