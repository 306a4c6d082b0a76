//! Flags for the upstream from which a node fetches missing keys.

use std::time::Duration;

use ringcache_cluster::settings;
use ringcache_replication::guarantee::AckMode;

use super::flags::Flags;
use super::{Config, ConfigError, failure, number, usage};
use crate::cluster::ClusterOptions;
use crate::limits::{WARM_CLUSTER_TIMEOUT_MILLIS_MAX, WARM_TIMEOUT_MILLIS_MAX};

impl Config {
    /// Reads the flags. Call this after the flags for replication have been read: replicas and
    /// peers cannot have an upstream.
    pub(super) fn read_upstream(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        self.accepts_lost_note = flags.given("warm-anyway");
        let options = &mut self.upstream;
        if let Some(list) = flags.text("warm-from").filter(|_| self.cluster.is_none()) {
            options.servers =
                settings::warm_servers(list).map_err(|error| failure(format!("--{error}")))?;
        }
        if let Some(text) = flags.text("warm-timeout-ms") {
            let most = match self.cluster {
                Some(_) => WARM_CLUSTER_TIMEOUT_MILLIS_MAX,
                None => WARM_TIMEOUT_MILLIS_MAX,
            };
            let message = format!("--warm-timeout-ms takes 1 to {most} milliseconds");
            let millis = number("--warm-timeout-ms", text, 1, most, &message)?;
            options.timeout = Duration::from_millis(millis);
            if options.servers.is_empty() && self.cluster.is_none() {
                return Err(usage("--warm-timeout-ms needs --warm-from"));
            }
        }
        if let Some(ClusterOptions { settings, formats, .. }) = &self.cluster
            && !settings.fields.warm_from().is_empty()
            && formats.newest < settings.format_needed()
        {
            return Err(usage("--warm-from needs a newer format: remove --cluster-format"));
        }
        if options.servers.is_empty() {
            return Ok(());
        }
        if self.replication.links.replica_of.is_some() {
            return Err(usage(
                "--warm-from cannot be combined with --replica-of: a replica copies its primary",
            ));
        }
        if !self.replication.links.peers.is_empty() {
            return Err(usage(
                "--warm-from cannot be combined with --peer: peers send all their records",
            ));
        }
        if self.replication.links.ack_mode.is_some_and(|ack_mode| ack_mode != AckMode::Async) {
            return Err(usage("--warm-from needs --replication-mode async"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::config::{Config, ConfigError, EXIT_FAILURE, EXIT_USAGE, StartMode};

    fn read(line: &str) -> Result<Config, ConfigError> {
        let words = std::iter::once("ringcached").chain(line.split_whitespace()).map(Into::into);
        Config::from_args(words, &|_| None).map(|start| match start {
            StartMode::Serve(config) => config,
            StartMode::Print(text) => panic!("{text}"),
        })
    }

    #[test]
    fn an_upstream_is_an_address_with_a_port() {
        let config = read("--warm-from cache-1.local:11211 --warm-timeout-ms 20").unwrap();
        assert_eq!(config.upstream.servers, ["cache-1.local:11211".into()]);
        assert_eq!(config.upstream.timeout, Duration::from_millis(20));
        assert!(read("").unwrap().upstream.servers.is_empty());
        for line in [
            "--warm-from localhost",
            "--warm-from :11211",
            "--warm-from h:0",
            "--warm-from h:1,i",
            "-l 127.0.0.1 --cluster 127.0.0.1:1 --warm-timeout-ms 1001",
            "--warm-from h:1 --warm-timeout-ms 0",
        ] {
            assert_eq!(read(line).unwrap_err().exit_code, EXIT_FAILURE, "{line}");
        }
    }

    #[test]
    fn replicas_and_peers_have_no_upstream() {
        for line in [
            "--warm-from h:1 --replica-of h:2",
            "--warm-from h:1 --peer h:2 --replication-port 3 --node-number 1",
            "--warm-from h:1 --replication-port 7 --replication-mode semi-sync",
            "--warm-timeout-ms 5",
        ] {
            let refusal = read(line).unwrap_err();
            assert!(
                refusal.exit_code == EXIT_USAGE && refusal.text.contains("--warm-"),
                "{line}: {refusal}"
            );
        }
        assert!(read("--warm-from h:1 --replication-port 7").is_ok());
    }
}
