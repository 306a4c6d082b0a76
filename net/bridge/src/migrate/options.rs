//! The command line of `migrate`.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;

use ringcache_cluster::SlotRule;

use super::leftovers::LeftoverReason;
use super::owners::NO_HASHING;
use crate::backup::{self, BackupOptions, StoreOptions};
use crate::fleet::{KeyFilter, PlacementOptions};
use crate::tls::TlsConfig;

#[derive(clap::Args)]
pub(crate) struct MigrateOptions {
    /// The old servers: memcached://, redis:// or `valkey://[USER:PASSWORD@]HOST[:PORT][/DB]`. For
    /// TLS, add an s to the scheme. The bridge expands ${VARIABLE}
    #[arg(long, value_name = "URL", num_args = 1.., required = true)]
    pub(super) from: Vec<String>,
    /// Nodes of the new cache: HOST:PORT, or a memcached:// URL. One node is used at a time
    #[arg(long, value_name = "NODE", num_args = 1.., default_value = "127.0.0.1:11211")]
    pub(super) to: Vec<String>,
    /// The library with which the clients choose among the servers of --from, in that order. A key
    /// on another server is a leftover, and is not copied [default: detected from the keys]
    #[arg(long, value_name = "NAME")]
    #[arg(value_parser = [&SlotRule::names()[..], &[NO_HASHING]].concat())]
    pub(super) client_hashing: Option<String>,
    #[command(flatten)]
    pub(super) placement: PlacementOptions,
    /// Copy only keys that begin with one of these
    #[arg(long, num_args = 1..)]
    prefix: Vec<String>,
    /// Ignore the keys that begin with one of these, such as those of another migration
    #[arg(long, value_name = "PREFIX", num_args = 1..)]
    exclude_prefix: Vec<String>,
    /// Copy and exit, instead of following changes until SIGINT or SIGTERM
    #[arg(long)]
    pub(super) once: bool,
    /// Compare both sides without changing anything, and fail if they differ
    #[arg(long, visible_alias = "dry-run", conflicts_with = "once")]
    pub(super) verify: bool,
    /// Exit with 0 although keys are left behind for these reasons
    #[arg(long, value_name = "REASON", num_args = 1.., value_delimiter = ',')]
    pub(super) leave_behind: Vec<LeftoverReason>,
    /// Pause between checks of all migrated keys, which find changes that a server does not report
    #[arg(long, value_name = "SECONDS", default_value = "60")]
    pub(super) check_every: NonZeroU32,
    /// Copy or check at most this number of keys per second and server
    #[arg(long, value_name = "KEYS")]
    pub(super) rate: Option<NonZeroU32>,
    /// Leave values above this size behind
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20)]
    pub(super) max_value_size: usize,
    /// Timeout of one request to a server
    #[arg(long, value_name = "SECONDS", default_value = "30")]
    pub(super) timeout: NonZeroU32,
    /// Give up after failures have lasted this long
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    pub(super) retry_for: u32,
    /// First save the new cache to this directory or s3://BUCKET/PATH, as `backup` does
    #[arg(long, value_name = "DESTINATION", requires = "backup_nodes", conflicts_with = "verify")]
    backup: Option<String>,
    /// For --backup: replication ports of the new cache
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "backup")]
    backup_nodes: Vec<String>,
    /// For --backup: the --replication-secret of the new cache
    #[arg(long, value_name = "FILE", requires = "backup")]
    secret: Option<PathBuf>,
    /// For --backup: the replication ports use TLS
    #[arg(long, requires = "backup")]
    backup_tls: bool,
    #[command(flatten)]
    store: StoreOptions,
    /// Serve metrics on this address
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) http: Option<String>,
    /// For TLS: the CA certificates to trust instead of the system's (PEM)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// For TLS: a client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// For TLS: the private key of --cert (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl MigrateOptions {
    pub(super) fn tls(&self) -> TlsConfig {
        TlsConfig { ca: self.ca.clone(), cert: self.cert.clone(), key: self.key.clone() }
    }

    pub(super) fn backup_options(&self) -> Option<BackupOptions> {
        let tls = if self.backup_tls { self.tls() } else { TlsConfig::default() };
        Some(BackupOptions {
            destination: self.backup.clone()?,
            nodes: self.backup_nodes.clone(),
            secret: self.secret.clone(),
            no_compress: false,
            resume_within: backup::RESUME_WITHIN_DEFAULT,
            transfer: backup::TransferOptions {
                part: backup::Share::ALL,
                parallel: backup::PARALLEL_DEFAULT,
                timeout: self.timeout,
                retry_for: self.retry_for,
                store: self.store.clone(),
                tls: self.backup_tls,
                ca: tls.ca,
                cert: tls.cert,
                key: tls.key,
            },
        })
    }

    pub(super) fn follows(&self) -> bool {
        !self.once && !self.verify
    }

    pub(super) fn key_filter(&self) -> KeyFilter {
        let prefixes = self.prefix.clone();
        let excluded = self.exclude_prefix.clone();
        Arc::new(move |key| {
            let begins = |prefix: &String| key.starts_with(prefix.as_bytes());
            (prefixes.is_empty() || prefixes.iter().any(begins)) && !excluded.iter().any(begins)
        })
    }
}
