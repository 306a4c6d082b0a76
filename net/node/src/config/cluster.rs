//! Flags for a cluster, and the combinations that a cluster refuses.

mod location;
mod proxy;
mod shared_name;

use std::path::PathBuf;

use ringcache_cluster::limits::{ADDRESS_BYTES_MAX, FOUNDERS_MAX};
use ringcache_cluster::{Address, Declarations, FormatRange, Settings, host, settings};
use ringcache_replication::history::OnNewHistory;

use super::flags::Flags;
use super::replication::is_address;
use super::{Config, ConfigError, Listen, failure, usage};
use crate::cluster::network::{is_loopback_host, literal_ip};
use crate::cluster::{ClusterOptions, EtcdCredentials, EtcdOptions, PORT_OFFSET};
use shared_name::OwnHosts;

/// Parent of the default `--cluster-dir`.
const STATE_DIRECTORY: &str = "/var/lib/ringcache";

/// The prefix of `--cluster` that stores the topology in etcd.
const ETCD_SCHEME: &str = "etcd://";
/// Longest name of a cluster in etcd.
const ETCD_NAME_BYTES_MAX: usize = 255;

/// The settings whose flags also work without a cluster.
const SINGLE_NODE_SETTINGS: [&str; 3] = ["replication-mode", "min-replicas", "warm-from"];
/// Other flags that only nodes of a cluster have.
const CLUSTER_FLAGS: [&str; 10] = [
    "client-hashing",
    "cluster-dir",
    "cluster-format",
    "advertise",
    "advertise-client",
    "cluster-size",
    "zone",
    "machine",
    "witness",
    "copy-memory",
];

/// Flags that contradict `--cluster`, each with the reason.
const REFUSED_FLAGS: [(&str, &str); 7] = [
    ("replica-of", "the cluster decides which node follows which"),
    ("peer", "the cluster decides which node follows which"),
    ("node-number", "the cluster numbers its nodes"),
    ("node-file", "a node of a cluster gets a new ID at each start"),
    ("on-new-history", "the cluster decides which records are current"),
    ("max-lag-ms", "the cluster decides which replicas are in sync"),
    ("hash-seed", "all nodes derive the seed from --replication-secret"),
];

impl Config {
    /// Reads the flags of a cluster. Call this before the flags for replication are read, because
    /// it sets the default of `--replication-port`.
    pub(super) fn read_cluster(
        &mut self,
        flags: &Flags,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), ConfigError> {
        let Some(text) = flags.text("cluster") else {
            let own = cluster_flags().filter(|flag| !SINGLE_NODE_SETTINGS.contains(flag));
            return match own.chain(["proxy"]).find(|flag| flags.has(flag)) {
                Some(flag) => Err(usage(format!("--{flag} needs --cluster"))),
                None => Ok(()),
            };
        };
        if let Some((flag, reason)) = REFUSED_FLAGS.iter().find(|(flag, _)| flags.has(flag)) {
            return Err(usage(format!("--{flag} cannot be combined with --cluster: {reason}")));
        }
        self.read_copy_memory(flags)?;
        if flags.has("proxy") {
            return self.read_proxy(text, flags);
        }
        // The topology determines which records are current, so a replica always copies its
        // primary.
        self.replication.links.on_new_history = OnNewHistory::Copy;
        self.replication.links.is_in_cluster = true;
        if flags.text("replication-port").is_none() {
            self.replication.port = Some(self.default_replication_port()?);
        }
        let etcd = text.strip_prefix(ETCD_SCHEME).map(|rest| read_etcd(rest, env)).transpose()?;
        if etcd.is_some() && flags.text("cluster-dir").is_some() {
            return Err(usage(
                "--cluster-dir is not needed with etcd: the node stores nothing on disk",
            ));
        }
        let directory_name =
            self.sockets.port.or(self.replication.port).unwrap_or_default().to_string();
        let directory = flags.text("cluster-dir").map(PathBuf::from);
        let formats = match flags.has("client-hashing") {
            true => FormatRange::KNOWN,
            false => read_formats(flags.text("cluster-format"), FormatRange::RELEASED)?,
        };
        let listed = if etcd.is_some() { vec![] } else { read_list(text)? };
        let bound = self.sockets.listen.iter().filter_map(|listen| listen.host.as_deref());
        let of_flags = bound.chain(flags.text("advertise").map(host)).collect();
        let own = OwnHosts { host_name: &crate::machine::host_name(), of_flags };
        let settings = read_settings(flags)?;
        self.cluster = Some(ClusterOptions {
            shared_name: shared_name::read(&listed, flags.text("cluster-size"), &own)?,
            listed,
            etcd,
            declared: Declarations::of(&settings, |name| flags.has(name)),
            settings,
            has_warmed: false,
            formats,
            location: location::read(flags, formats, self.memory.bytes)?,
            bound: None,
            is_witness: flags.given("witness"),
            directory: directory
                .unwrap_or_else(|| [STATE_DIRECTORY, &directory_name].iter().collect()),
            advertise: flags
                .text("advertise")
                .map(|text| read_address("--advertise", text))
                .transpose()?,
        });
        Ok(())
    }

    fn default_replication_port(&self) -> Result<u16, ConfigError> {
        let port = self
            .sockets
            .port
            .filter(|port| *port > 0)
            .and_then(|port| port.checked_add(PORT_OFFSET));
        port.ok_or_else(|| {
            usage("--cluster needs --replication-port, because -p has no fixed port below 64536")
        })
    }

    /// Checks the combinations with other flags. Call this after all flags have been read.
    ///
    /// Errors: a combination that a cluster does not support, with advice.
    pub(super) fn check_cluster(&mut self) -> Result<(), ConfigError> {
        if let Some(proxy) = &self.proxy {
            return self.check_proxy().and_then(|()| self.check_forwarding(&proxy.listed, false));
        }
        let Some(cluster) = &mut self.cluster else { return Ok(()) };
        cluster.bound = own_address(&self.sockets.listen, self.replication.port);
        if cluster.etcd.is_some() && cluster.advertise.is_none() {
            cluster.advertise = cluster.bound.clone();
        }
        if self.replication.port == Some(0) {
            Err(usage(
                "--cluster needs a fixed --replication-port, because other nodes must find it",
            ))
        } else if cluster.settings.fields.has_locks() && !self.sessions.cas {
            Err(usage("--lock-prefix cannot be combined with -C: a lock's token is its CAS unique"))
        } else if cluster.settings.fields.has_locks() && self.sessions.small_cas {
            Err(usage("--lock-prefix cannot be combined with --small-cas: tokens must grow"))
        } else if cluster.formats.newest < cluster.settings.format_needed()
            && cluster.settings.fields.warm_from().is_empty()
        {
            Err(usage("the flags of these settings need a newer format: remove --cluster-format"))
        } else {
            let (listed, has_etcd) = (cluster.listed.clone(), cluster.etcd.is_some());
            self.check_forwarding(&listed, has_etcd)
        }
    }

    /// The checks that members and proxies have in common.
    fn check_forwarding(&self, listed: &[Address], has_etcd: bool) -> Result<(), ConfigError> {
        let listens_locally =
            |listen: &Listen| listen.host.as_deref().is_some_and(is_loopback_host);
        let is_reachable = (self.sockets.port.is_some() || has_etcd)
            && (self.sockets.listen.is_empty() || !self.sockets.listen.iter().all(listens_locally));
        if self.sockets.udp_port.is_some() {
            Err(usage(
                "-U cannot be combined with --cluster: a request may have to travel to another \
                 node",
            ))
        } else if !self.restore.paths.is_empty() {
            Err(usage(
                "--restore cannot be combined with --cluster: no node has all records of the \
                 cluster. Start without it, then run `ringcache-bridge restore BACKUP --to \
                 HOST:PORT`",
            ))
        } else if !listed.iter().all(|address| is_loopback_host(host(address)))
            && self.replication.secret_file.is_none()
        {
            Err(usage(
                "--cluster connects several machines: add --replication-secret FILE, with the same \
                 secret on each of them",
            ))
        } else if is_reachable && self.replication.secret_file.is_none() {
            Err(usage(
                "--cluster needs --replication-secret FILE if clients on other machines can \
                 connect: it also prevents them from choosing keys that collide. To serve only \
                 this machine, add -l 127.0.0.1",
            ))
        } else {
            Ok(())
        }
    }
}

fn cluster_flags() -> impl Iterator<Item = &'static str> {
    settings::ALL.iter().map(|setting| setting.name).chain(CLUSTER_FLAGS)
}

fn read_list(text: &str) -> Result<Vec<Address>, ConfigError> {
    let listed: Vec<Address> = text
        .split(',')
        .map(|one| read_address("--cluster", one.trim()))
        .collect::<Result<_, _>>()?;
    if listed.len() > FOUNDERS_MAX {
        return Err(failure(format!(
            "--cluster takes at most {FOUNDERS_MAX} addresses; a few are enough"
        )));
    }
    Ok(listed)
}

/// Reads `HOST:PORT,.../NAME`, and the credentials from the variables of `etcdctl`.
fn read_etcd(text: &str, env: &dyn Fn(&str) -> Option<String>) -> Result<EtcdOptions, ConfigError> {
    let invalid = || {
        failure(format!("--cluster: {ETCD_SCHEME}{text} is not etcd://HOST:PORT,HOST:PORT/NAME"))
    };
    let (endpoints, name) = text.split_once('/').ok_or_else(invalid)?;
    let is_name = (1..=ETCD_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_graphic());
    let endpoints: Vec<Address> = endpoints.split(',').map(Address::from).collect();
    if !is_name || !endpoints.iter().all(|address| is_address(address)) {
        return Err(invalid());
    }
    let variable = |name| env(name).filter(|value| !value.is_empty());
    let file = |name| variable(name).map(PathBuf::from);
    let login = variable("ETCDCTL_USER").map(|user| match variable("ETCDCTL_PASSWORD") {
        Some(password) => (user, password),
        None => {
            let (user, password) = user.split_once(':').unwrap_or((&user, ""));
            (user.to_owned(), password.to_owned())
        }
    });
    let credentials = EtcdCredentials {
        authorities: file("ETCDCTL_CACERT"),
        certificate: file("ETCDCTL_CERT").zip(file("ETCDCTL_KEY")),
        login,
    };
    if credentials.authorities.is_none() && credentials.certificate.is_some() {
        return Err(usage("ETCDCTL_CERT needs ETCDCTL_CACERT, the CA certificates of etcd"));
    }
    Ok(EtcdOptions { endpoints, name: name.to_owned(), credentials })
}

/// Returns the address at which other nodes reach this one, if `-l` names a host.
fn own_address(listen: &[Listen], port: Option<u16>) -> Option<Address> {
    let hosts = listen.iter().filter_map(|listen| listen.host.as_deref());
    let is_specific =
        |host: &&str| literal_ip(host).map_or(*host != "*", |ip| !ip.is_unspecified());
    let host = hosts.filter(is_specific).min_by_key(|host| is_loopback_host(host))?;
    let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
    let host = if is_bare_ipv6 { format!("[{host}]") } else { host.to_owned() };
    Some(format!("{host}:{}", port?).into())
}

fn read_address(flag: &str, text: &str) -> Result<Address, ConfigError> {
    let invalid =
        || failure(format!("{flag}: {text} is not the HOST:PORT of a node's --replication-port"));
    (is_address(text) && text.len() <= ADDRESS_BYTES_MAX).then(|| text.into()).ok_or_else(invalid)
}

/// Limits the formats of this program to the value of `--cluster-format`.
fn read_formats(limit: Option<&str>, own: FormatRange) -> Result<FormatRange, ConfigError> {
    let Some(text) = limit else { return Ok(own) };
    let newest = text.parse().ok().and_then(|format| own.check(format).ok());
    let invalid = || failure(format!("--cluster-format: this version has only {own}, not {text}"));
    newest.map(|newest| FormatRange { newest, ..own }).ok_or_else(invalid)
}

fn read_settings(flags: &Flags) -> Result<Settings, ConfigError> {
    let mut settings = Settings::default();
    if let Some(name) = flags.text("client-hashing") {
        if flags.has("cluster-format") {
            return Err(usage("--client-hashing has its own format: remove --cluster-format"));
        }
        let lacking = || usage("--client-hashing needs --client-servers, the list of the clients");
        let list = flags.text("client-servers").ok_or_else(lacking)?;
        settings::set_client_hashing(&mut settings, name, list)
            .map_err(|error| failure(format!("--{error}")))?;
    }
    for name in settings::ALL.iter().map(|setting| setting.name) {
        let value = match name {
            "lock-prefix" => flags.texts(name).map(str::to_owned).reduce(|all, it| all + "," + &it),
            _ => flags.text(name).map(str::to_owned),
        };
        if let Some(value) = value {
            settings::set(&mut settings, name, &value)
                .map_err(|error| failure(format!("--{error}")))?;
        }
    }
    settings::check(&settings).map_err(|error| usage(format!("--{error}")))?;
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use ringcache_cluster::{FormatRange, WithoutMajority};

    use super::read_formats;
    use crate::cluster::EtcdCredentials;
    use crate::config::{Config, ConfigError, EXIT_USAGE, StartMode};

    pub(super) fn read(line: &str) -> Result<Config, ConfigError> {
        let words = std::iter::once("ringcached").chain(line.split_whitespace());
        match Config::from_args(words.map(Into::into), &|_| None)? {
            StartMode::Serve(config) => Ok(config),
            StartMode::Print(text) => panic!("{text}"),
        }
    }

    #[test]
    fn a_list_of_nodes_is_enough() {
        let config = read("-l 127.0.0.1 --cluster 127.0.0.1:12211,localhost:12311").unwrap();
        let cluster = config.cluster.expect("it was given");
        assert_eq!(cluster.listed.len(), 2);
        assert_eq!(cluster.directory, Path::new("/var/lib/ringcache/11211"));
        assert_eq!(config.replication.port, Some(12211));
        assert_eq!(cluster.settings.without_majority, WithoutMajority::Serve);
        let config = read(
            "-p 7 --replication-port 9 --cluster a:9 --replication-secret s --replicas 2 \
             --min-replicas 1 --replication-mode semi-sync --without-majority stop --witness \
             --cluster-dir /x --advertise b:9 -e /dev/shm/x",
        )
        .unwrap();
        let cluster = config.cluster.expect("it was given");
        let settings = &cluster.settings;
        assert_eq!((settings.replicas, settings.min_replicas, settings.is_semi_sync), (2, 1, true));
        assert_eq!(settings.without_majority, WithoutMajority::Stop);
        assert_eq!((cluster.advertise.as_deref(), config.replication.port), (Some("b:9"), Some(9)));
        assert!(cluster.is_witness && cluster.directory == Path::new("/x"));
    }

    #[test]
    fn lock_prefixes_add_up_and_leave_the_abbreviations_of_lock_memory() {
        let line = "-l 127.0.0.1 --cluster 127.0.0.1:1 --lock-prefix a,b --lock-prefix c --lock";
        let cluster = read(line).unwrap().cluster.expect("it was given");
        assert_eq!(cluster.settings.fields.lock_prefixes(), ["a", "b", "c"]);
    }

    #[test]
    fn clients_that_hash_can_have_the_settings_of_all_formats() {
        let line = "-l 127.0.0.1 --cluster 127.0.0.1:1 --client-hashing dalli --client-servers a:1 \
                    --warm-from b:1 --lock-prefix c --site 2 --zone d";
        let cluster = read(line).unwrap().cluster.expect("it was given");
        assert_eq!((cluster.formats.newest, cluster.settings.format_needed()), (5, 5));
    }

    #[test]
    fn the_format_can_be_held_back() {
        let wide = FormatRange { oldest: 2, newest: 3 };
        assert_eq!(read_formats(None, wide).unwrap(), wide);
        assert_eq!(read_formats(Some("2"), wide).unwrap(), FormatRange { newest: 2, ..wide });
        let line = "-l 127.0.0.1 --cluster 127.0.0.1:1 --cluster-format";
        let cluster = read(&format!("{line} 2")).unwrap().cluster.expect("it was given");
        assert_eq!(cluster.formats, FormatRange { newest: 2, ..FormatRange::RELEASED });
        for value in ["1", "5", "two", "65538"] {
            let refused = read(&format!("{line} {value}")).expect_err(value);
            let expected = format!("only {}, not {value}", FormatRange::RELEASED);
            assert!(refused.text.contains(&expected), "{refused:?}");
        }
    }

    #[test]
    fn etcd_takes_the_place_of_a_list() {
        let hosts = "-l localhost,10.0.0.1 --replication-secret s";
        let config = read(&format!("{hosts} --cluster etcd://a:1,b:2/x/y")).unwrap();
        let cluster = config.cluster.expect("it was given");
        let etcd = cluster.etcd.expect("it was given");
        assert_eq!((etcd.endpoints.len(), &*etcd.name), (2, "x/y"));
        assert_eq!(etcd.credentials, EtcdCredentials::default());
        assert_eq!(
            (cluster.listed.len(), cluster.advertise.as_deref()),
            (0, Some("10.0.0.1:12211"))
        );
        for anywhere in ["", "-l 0.0.0.0", "-l [::]"] {
            let line = format!("{anywhere} --replication-secret s --cluster etcd://a:1/x");
            assert_eq!(
                read(&line).unwrap().cluster.expect("it was given").advertise,
                None,
                "{line}"
            );
        }
    }

    /// Goal: each refusal names the flag that is wrong.
    #[test]
    fn flags_that_a_cluster_does_not_support_are_refused() {
        let cluster = "--cluster 127.0.0.1:1";
        for (line, flag) in [
            ("--replicas 1", "--replicas needs --cluster"),
            ("--witness", "--witness needs --cluster"),
            ("--cluster-format 2", "--cluster-format needs --cluster"),
            ("--lock-prefix lock:", "--lock-prefix needs --cluster"),
            (&format!("{cluster} --lock-prefix lock: -C"), "-C"),
            (&format!("{cluster} --lock-prefix lock: --cluster-format 2"), "--cluster-format"),
            ("--cluster a:1", "--replication-secret"),
            (cluster, "--replication-secret"),
            (&format!("{cluster} -l localhost,10.0.0.1"), "--replication-secret"),
            (&format!("{cluster} --replica-of a:1"), "--replica-of"),
            (&format!("{cluster} --warm-from a:1 --cluster-format 2"), "--warm-from"),
            (&format!("{cluster} --restore x"), "--restore"),
            (&format!("{cluster} -U 7"), "-U"),
            (&format!("{cluster} -p -1"), "--replication-port"),
            (&format!("{cluster} --min-replicas 1"), "replicas 1 or more"),
            ("--cluster etcd://a:1/x", "--replication-secret"),
            ("-l 127.0.0.1 --cluster etcd://a:1/x --cluster-dir /x", "--cluster-dir"),
        ] {
            let refused = read(line).expect_err(line);
            assert!(refused.text.contains(flag), "{line}: {}", refused.text);
            assert_eq!(refused.exit_code, EXIT_USAGE, "{line}");
        }
        for line in [
            "--cluster a",
            "--cluster a:1,",
            "--cluster 127.0.0.1:1 --without-majority x",
            "--cluster etcd://a:1",
            "--cluster etcd://a:1/",
            "--cluster etcd://a/x",
            "--cluster etcd:a:1/x",
        ] {
            assert!(read(line).is_err(), "{line}");
        }
    }
}
