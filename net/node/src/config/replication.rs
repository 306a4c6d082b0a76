//! Flags for replication: roles, acknowledgement modes and links.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use ringcache_engine::HashSeed;
use ringcache_replication::guarantee::{AckMode, Guarantee};
use ringcache_replication::history::OnNewHistory;
use ringcache_replication::limits::{NODE_NUMBER_MAX, REPLICAS_MAX};
use ringcache_replication::state::ReplicationOptions;

use super::flags::Flags;
use super::{Config, ConfigError, failure, number, usage};
use crate::limits::LINK_WINDOW_MIB_MAX;
use crate::peer::credentials::TlsFiles;

/// The replication settings from the command line.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicationConfig {
    /// `--replication-port`: the port for other nodes. With `Some(0)` the kernel chooses it.
    pub port: Option<u16>,
    /// `--replication-secret`: the file with the secret that both ends must know.
    pub secret_file: Option<PathBuf>,
    /// `--replication-tls-cert`, `-key` and `-ca`: links use TLS, and both ends need a certificate.
    pub tls: Option<TlsFiles>,
    /// `--node-file`: the file that stores the node's ID.
    pub node_file: Option<PathBuf>,
    /// `--hash-seed`, or the seed of the node that this one follows.
    pub hash_seed: Option<HashSeed>,
    /// `--replica-of`, `--peer`, `--replication-mode` and the other flags of links.
    pub links: ReplicationOptions,
}

impl ReplicationConfig {
    /// Whether this node sends or receives a log at all.
    pub fn is_enabled(&self) -> bool {
        self.port.is_some() || self.links.replica_of.is_some()
    }
}

impl Config {
    pub(super) fn read_replication(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        let config = &mut self.replication;
        let options = &mut config.links;
        if let Some(text) = flags.text("replication-port") {
            let message = "--replication-port takes 1 to 65535, or -1 for a free one";
            config.port = match text {
                "-1" => Some(0),
                _ => Some(number("--replication-port", text, 1, u16::MAX, message)?),
            };
        }
        options.replica_of = flags.text("replica-of").map(str::to_owned);
        options.peers = flags.texts("peer").map(str::to_owned).collect();
        if let Some(address) = options.sources().iter().find(|address| !is_address(address)) {
            return Err(failure(format!(
                "{address} is not the HOST:PORT of a node's --replication-port"
            )));
        }
        if let Some(text) = flags.text("replication-mode") {
            let message = "--replication-mode takes async, semi-sync, semi-sync:K or all";
            options.ack_mode = Some(text.parse().map_err(|()| failure(message))?);
        }
        let millis = |name: &str, min: u64| -> Result<Option<Duration>, ConfigError> {
            let Some(text) = flags.text(name) else { return Ok(None) };
            let message = format!("--{name} takes {min} to 3600000 milliseconds");
            Ok(Some(Duration::from_millis(number(
                &format!("--{name}"),
                text,
                min,
                3_600_000,
                &message,
            )?)))
        };
        options.sync_timeout = millis("sync-timeout-ms", 1)?.unwrap_or(options.sync_timeout);
        options.timeout = millis("replication-timeout-ms", 100)?.unwrap_or(options.timeout);
        options.max_lag = millis("max-lag-ms", 1)?;
        if let Some(text) = flags.text("min-replicas") {
            let message = format!("--min-replicas takes 0 to {REPLICAS_MAX}");
            options.min_replicas =
                Some(number("--min-replicas", text, 0, REPLICAS_MAX as u16, &message)?);
        }
        if options.max_lag.is_some() && options.min_replicas.is_none_or(|replicas| replicas == 0) {
            options.min_replicas = Some(1);
        }
        if let Some(text) = flags.text("replication-window") {
            let message = format!("--replication-window takes 1 to {LINK_WINDOW_MIB_MAX} MiB");
            options.window_bytes =
                number("--replication-window", text, 1, LINK_WINDOW_MIB_MAX, &message)? << 20;
        }
        options.compress = flags.given("replication-compress");
        options.tunnels = tunnels(flags)?;
        config.secret_file = flags.path("replication-secret");
        config.tls = tls_files(flags)?;
        config.node_file = flags.path("node-file");
        if let Some(text) = flags.text("on-new-history") {
            options.on_new_history = match text {
                "keep" => OnNewHistory::Keep,
                "copy" => OnNewHistory::Copy,
                _ => return Err(failure("--on-new-history takes keep or copy")),
            };
        }
        if let Some(text) = flags.text("node-number") {
            let message = format!("--node-number takes 0 to {NODE_NUMBER_MAX}");
            options.node_number = number("--node-number", text, 0, NODE_NUMBER_MAX, &message)?;
        }
        check_peers(config, flags.text("node-number").is_some())?;
        check_tunnels(config)?;
        if self.proxy.is_some() { Ok(()) } else { check_port(config) }
    }
}

impl Config {
    /// Ensures that the replication port, which sends all records, is protected if the ports for
    /// clients are. Call this after all flags for clients have been read.
    ///
    /// Errors: clients need a password, a certificate or file permissions, but other nodes would
    /// need nothing.
    pub(super) fn check_links(&mut self) -> Result<(), ConfigError> {
        let options = &self.replication;
        if self.tls.enabled
            && options.is_enabled()
            && options.tls.is_none()
            && options.secret_file.is_some()
        {
            let text = "clients use TLS (-Z), but links between nodes are not encrypted: add \
                --replication-tls-cert";
            self.warnings.push(text.into());
        }
        let is_open =
            options.port.is_some() && options.secret_file.is_none() && options.tls.is_none();
        let protections = [
            ("-Y", self.auth_file.is_some()),
            ("-S", self.sasl_file.is_some()),
            ("-Z", self.tls.enabled),
            ("-s", self.sockets.socket_path.is_some() && self.sockets.socket_mode & 0o007 == 0),
        ];
        match protections.iter().find(|(_, is_given)| *is_given && is_open) {
            Some((flag, _)) => Err(usage(format!(
                "{flag} protects the records, but --replication-port would send them to anyone: \
                 add --replication-secret FILE or --replication-tls-cert, -key and -ca"
            ))),
            None => Ok(()),
        }
    }
}

/// Checks the flags of peers. They must follow each other, and each needs a unique number for its
/// versions.
fn check_peers(config: &ReplicationConfig, has_number: bool) -> Result<(), ConfigError> {
    let peers = &config.links.peers;
    let is_duplicate = |at: usize| peers[..at].contains(&peers[at]);
    if peers.is_empty() {
        Ok(())
    } else if config.links.replica_of.is_some() {
        Err(usage("--peer cannot be combined with --replica-of"))
    } else if config.port.is_none() {
        Err(usage("--peer needs --replication-port: peers follow each other"))
    } else if !has_number {
        Err(usage("--peer needs --node-number, a different one for each node"))
    } else if peers.len() > REPLICAS_MAX {
        Err(failure(format!("a node has at most {REPLICAS_MAX} peers")))
    } else if (0..peers.len()).any(is_duplicate) {
        Err(failure("the same --peer is given twice"))
    } else {
        Ok(())
    }
}

/// Refuses routes that all miss the followed nodes. Their records would bypass the encryption.
fn check_tunnels(config: &ReplicationConfig) -> Result<(), ConfigError> {
    let links = &config.links;
    let followed = || links.replica_of.iter().chain(&links.peers);
    let is_used = followed().any(|node| links.tunnels.contains_key(node));
    match links.tunnels.keys().min().zip(followed().next()) {
        Some((named, node)) if !is_used => Err(failure(format!(
            "--link-via names {named}, but this node follows {node}: write both in the same way"
        ))),
        _ => Ok(()),
    }
}

/// Refuses options that have no effect without a replication port.
fn check_port(config: &ReplicationConfig) -> Result<(), ConfigError> {
    if config.tls.is_some() && !config.is_enabled() {
        return Err(usage("--replication-tls-cert needs --replication-port or --replica-of"));
    }
    let guarantee = config.links.guarantee(Guarantee::default());
    let needs_replicas = guarantee.ack_mode != AckMode::Async || guarantee.min_replicas > 0;
    if needs_replicas && config.port.is_none() && config.links.replica_of.is_none() {
        return Err(usage("--replication-mode and --min-replicas need --replication-port"));
    }
    Ok(())
}

/// Reads the files for TLS between nodes: all three or none, because both ends of a link verify
/// each other.
fn tls_files(flags: &Flags) -> Result<Option<TlsFiles>, ConfigError> {
    const NAMES: [&str; 3] = ["replication-tls-cert", "replication-tls-key", "replication-tls-ca"];
    match NAMES.map(|name| flags.path(name)) {
        [None, None, None] => Ok(None),
        [Some(certificate), Some(key), Some(authorities)] => {
            Ok(Some(TlsFiles { certificate, key, authorities }))
        }
        given => {
            let missing = NAMES.iter().zip(&given).filter(|(_, path)| path.is_none());
            let missing: Vec<String> = missing.map(|(name, _)| format!("--{name}")).collect();
            Err(usage(format!("TLS between nodes needs {} too", missing.join(" and "))))
        }
    }
}

/// Reads all `--link-via` flags.
fn tunnels(flags: &Flags) -> Result<HashMap<String, String>, ConfigError> {
    let read = |text: &str| match text.split_once('=') {
        Some((node, tunnel)) if is_address(node) && is_address(tunnel) => {
            Ok((node.to_owned(), tunnel.to_owned()))
        }
        _ => Err(failure("--link-via takes NODE=TUNNEL, each of them as HOST:PORT")),
    };
    flags.texts("link-via").map(read).collect()
}

/// Whether the text has the form `HOST:PORT`. The host is not resolved.
pub(crate) fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::{Config, ConfigError, EXIT_USAGE, StartMode};

    fn read(line: &str) -> Result<Config, ConfigError> {
        let words = std::iter::once("ringcached").chain(line.split_whitespace());
        match Config::from_args(words.map(Into::into), &|_| None)? {
            StartMode::Serve(config) => Ok(config),
            StartMode::Print(text) => panic!("{text}"),
        }
    }

    #[test]
    fn a_route_must_name_a_followed_node() {
        let with = |node| read(&format!("--replica-of 127.0.0.1:1 --link-via {node}=127.0.0.1:2"));
        assert!(with("127.0.0.1:1").is_ok());
        assert!(
            with("localhost:1").err().unwrap().to_string().contains("--link-via names localhost:1")
        );
    }

    /// Goal: no protocol bypasses the protection of another one.
    #[test]
    fn the_replication_port_is_protected_like_the_others() {
        let env = |name: &str| (name == "MEMCACHED_SASL_PWDB").then(|| "users".to_owned());
        let start = |line: &str| {
            let words = std::iter::once("ringcached").chain(line.split_whitespace());
            Config::from_args(words.map(Into::into), &env).map(drop)
        };
        let tls = "--replication-tls-cert c --replication-tls-key k --replication-tls-ca a";
        for protection in ["-Y users", "-S", "-Z", "-s socket", "-s socket -a 0770"] {
            let refused = start(&format!("{protection} --replication-port 1")).unwrap_err();
            let flag = protection.split(' ').next().unwrap();
            assert!(
                refused.text.starts_with(flag) && refused.text.contains("add --replication-secret")
            );
            assert_eq!(refused.exit_code, EXIT_USAGE);
            for protected in
                ["--replication-port 1 --replication-secret s", tls, "--replica-of a:1", ""]
            {
                let port = if protected == tls { "--replication-port 1" } else { "" };
                assert_eq!(
                    start(&format!("{protection} {port} {protected}")),
                    Ok(()),
                    "{protection} {protected}"
                );
            }
        }
        assert_eq!(start("--replication-port 1"), Ok(()));
        assert_eq!(start("-s socket -a 0777 --replication-port 1"), Ok(()), "anyone may read");
    }

    /// Goal: an incomplete TLS configuration is refused instead of leaving links unencrypted.
    #[test]
    fn incomplete_tls_options_for_links_are_refused() {
        let [cert, key, ca] =
            ["--replication-tls-cert c", "--replication-tls-key k", "--replication-tls-ca a"];
        let config = read(&format!("--replica-of a:1 {ca} {cert} {key}")).unwrap();
        let files = config.replication.tls.unwrap();
        let paths = [files.certificate, files.key, files.authorities];
        assert_eq!(paths.each_ref().map(|path| path.as_path()), ["c", "k", "a"].map(Path::new));
        for (given, missing) in [
            (cert.to_owned(), "--replication-tls-key and --replication-tls-ca"),
            (format!("{cert} {key}"), "--replication-tls-ca"),
            (format!("{cert} {ca}"), "--replication-tls-key"),
            (format!("{key} {ca}"), "--replication-tls-cert"),
        ] {
            let refused = read(&format!("--replication-port 1 {given}")).unwrap_err();
            assert_eq!(refused.exit_code, EXIT_USAGE);
            assert_eq!(refused.text, format!("TLS between nodes needs {missing} too"), "{given}");
        }
        let idle = read(&format!("{cert} {key} {ca}")).unwrap_err();
        assert!(idle.text.contains("--replication-port"), "{}", idle.text);
    }
}
