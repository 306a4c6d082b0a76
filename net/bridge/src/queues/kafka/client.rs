//! The settings that all clients of an end share, and what a client reports in the background.

use std::collections::BTreeMap;
use std::env::var_os;
use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rdkafka::config::{FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext};
use serde::Deserialize;

use super::errors::{invalid_settings, refusal};
use crate::error::{Error, Result};
use crate::pipeline::spawn_thread;
use crate::tls::{TlsConfig, read_pem};

/// Properties with two names. A default must not compete with the user's other spelling.
const ALIASES: [(&str, &str); 3] = [
    ("compression.codec", "compression.type"),
    ("linger.ms", "queue.buffering.max.ms"),
    ("sasl.mechanism", "sasl.mechanisms"),
];

/// The brokers, the topic and the credentials of an end.
#[derive(Clone, Deserialize)]
pub(super) struct KafkaAccess {
    brokers: Vec<String>,
    pub(super) topic: String,
    tls: Option<TlsConfig>,
    user: Option<String>,
    password: Option<String>,
    /// Configuration properties of librdkafka, by name.
    #[serde(default)]
    pub(super) properties: BTreeMap<String, String>,
    /// Whether this process has found the topic. Shared by all clones.
    #[serde(skip)]
    pub(super) has_existed: Arc<AtomicBool>,
}

/// Receives the log, the errors and the statistics of a client.
#[derive(Default)]
pub(super) struct KafkaLog {
    /// `None` for a client whose warnings would repeat those of another.
    pipeline: Option<String>,
    reports: Mutex<ClientReports>,
}

#[derive(Default)]
pub(super) struct ClientReports {
    /// The details of the last error, which its code lacks.
    pub(super) reason: String,
    /// An error that no further attempt to connect can remedy.
    pub(super) refusal: Option<Error>,
    /// The latest statistics, as JSON.
    pub(super) statistics: Option<Vec<u8>>,
}

/// A client that is closed on a thread of its own, because closing blocks.
pub(super) struct Detached<C: Send + Sync + 'static>(Option<Arc<C>>);

impl KafkaAccess {
    /// Errors: the user has set one of these properties, on which the guarantees depend.
    pub(super) fn refuse(&self, names: &[&str]) -> Result<()> {
        match names.iter().find(|name| self.properties.contains_key(**name)) {
            Some(name) => Err(Error::fatal(format!(
                "remove the property {name}: the bridge's guarantees depend on its own value"
            ))),
            None => Ok(()),
        }
    }

    /// Returns `defaults`, overridden by the user's properties except those of a consumer group.
    /// Reads the files of `tls`, so that each client uses renewed certificates.
    pub(super) fn config(&self, defaults: &[(&str, &str)]) -> Result<ClientConfig> {
        if self.brokers.is_empty() {
            return Err(Error::fatal("`brokers` is empty: add \"HOST:PORT\" of a broker"));
        }
        // With librdkafka's own initialization, OpenSSL would free its state at the exit of the
        // process, while the threads of a client still use it.
        #[cfg(feature = "kafka-tls")]
        openssl_sys::init();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.brokers.join(","));
        config.set("client.id", "ringcache-bridge").set("allow.auto.create.topics", "false");
        // An OpenSSL inside the program does not know where this system keeps its authorities.
        let are_named = ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|it| var_os(it).is_some());
        if cfg!(feature = "static-libraries") && !are_named {
            config.set("ssl.ca.location", "probe");
        }
        config.extend(defaults.iter().map(|(name, value)| (name.to_string(), value.to_string())));
        self.add_security(&mut config)?;
        for (name, _) in ALIASES.iter().filter(|(_, alias)| self.properties.contains_key(*alias)) {
            config.remove(name);
        }
        config.extend(self.properties.clone().into_iter().filter(|it| !it.0.starts_with("group.")));
        config.set_log_level(RDKafkaLogLevel::Warning);
        Ok(config)
    }

    fn add_security(&self, config: &mut ClientConfig) -> Result<()> {
        if let Some(tls) = &self.tls {
            // Unlike the client's errors, these name the file that cannot be used.
            tls.authorities().and(tls.identity())?;
            let TlsConfig { ca, cert, key } = tls;
            for (name, path) in [("ca", ca), ("certificate", cert), ("key", key)] {
                if let Some(pem) = path.as_deref().map(read_pem).transpose()? {
                    config.set(format!("ssl.{name}.pem"), String::from_utf8_lossy(&pem));
                }
            }
            config.set("security.protocol", "ssl");
        }
        match (&self.user, &self.password) {
            (None, None) => {}
            (Some(user), Some(password)) => {
                let protocol = if self.tls.is_some() { "sasl_ssl" } else { "sasl_plaintext" };
                config.set("security.protocol", protocol).set("sasl.mechanism", "SCRAM-SHA-512");
                config.set("sasl.username", user).set("sasl.password", password);
            }
            _ => return Err(Error::fatal("Kafka needs both `user` and `password`, or neither")),
        }
        Ok(())
    }
}

impl KafkaLog {
    /// Forwards the client's warnings to the log of `pipeline`.
    pub(super) fn of(pipeline: &str) -> Self {
        Self { pipeline: Some(pipeline.to_owned()), reports: Mutex::default() }
    }

    pub(super) fn reports(&self) -> MutexGuard<'_, ClientReports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for KafkaLog {
    fn log(&self, _: RDKafkaLogLevel, _: &str, message: &str) {
        if let Some(pipeline) = &self.pipeline {
            tracing::warn!("{pipeline}: Kafka: {message}");
        }
    }

    fn stats_raw(&self, statistics: &[u8]) {
        self.reports().statistics = Some(statistics.to_vec());
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let code = error.rdkafka_error_code();
        if !matches!(code, Some(Code::AllBrokersDown | Code::PartitionEOF)) {
            let mut reports = self.reports();
            reports.refusal = reports.refusal.take().or_else(|| refusal(code, reason));
            reports.reason = reason.to_owned();
        }
    }
}

impl ConsumerContext for KafkaLog {}

impl<C: Send + Sync + 'static> Detached<C> {
    pub(super) fn create<L: ClientContext>(config: &ClientConfig, context: L) -> Result<Self>
    where
        C: FromClientConfigAndContext<L>,
    {
        let client = config.create_with_context(context).map_err(invalid_settings)?;
        Ok(Self(Some(Arc::new(client))))
    }

    /// Runs a call that blocks on another thread.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&C) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let client = Arc::clone(self.0.as_ref().expect("only `drop` takes the client"));
        tokio::task::spawn_blocking(move || call(&client)).await.map_err(Error::transient)?
    }
}

impl<C: Send + Sync + 'static> Deref for Detached<C> {
    type Target = C;

    fn deref(&self) -> &C {
        self.0.as_ref().expect("only `drop` takes the client")
    }
}

impl<C: Send + Sync + 'static> Drop for Detached<C> {
    fn drop(&mut self) {
        let client = self.0.take();
        // Without a thread, the client is closed here.
        let _ = spawn_thread("kafka-close", move || drop(client));
    }
}
