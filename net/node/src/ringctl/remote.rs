//! Connects to a node on another machine, over its replication port, and authenticates the
//! operator.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use clap::Args;
use ring::rand::{SecureRandom, SystemRandom};
use ringcache_node::certificates::files::{read_authorities, read_chain, read_key};
use ringcache_node::certificates::options::KeyFormat;
use ringcache_node::peer::credentials::{Credentials, FOR_PROXIES, TlsFiles};
use ringcache_node::peer::{GreetingTimeout, PeerStream};
use ringcache_replication::wire::greeting::{GreetingError, Hello, Purpose};
use rustls::ClientConfig;

use crate::error::RequestError;

/// No command is silent for this long unless the network or the machine has failed.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The address of a node on another machine, and the operator's credentials.
#[derive(Clone, Args)]
pub struct Remote {
    /// The replication port of a node on another machine, which must use a secret or certificates
    #[arg(long, value_name = "HOST:PORT", global = true)]
    host: Option<String>,
    /// With --host: the file of the node's --replication-secret
    #[arg(long, value_name = "FILE", global = true)]
    secret: Option<PathBuf>,
    /// With --host or lock: the operator's certificate, signed by a CA that the node trusts (PEM)
    #[arg(long, value_name = "FILE", global = true)]
    tls_cert: Option<PathBuf>,
    /// The certificate's key (PEM)
    #[arg(long, value_name = "FILE", global = true)]
    tls_key: Option<PathBuf>,
    /// The authorities that sign the node's certificate (PEM); for lock without --host, that of its
    /// client port
    #[arg(long, value_name = "FILE", global = true)]
    tls_ca: Option<PathBuf>,
}

impl Remote {
    /// Whether `--host` is given.
    pub fn has_host(&self) -> bool {
        self.host.is_some()
    }

    /// The value of `--host`.
    pub fn host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    /// The TLS settings for client ports. With `--host`, the files are for the replication port.
    pub fn client_tls(&self) -> Result<Option<Arc<ClientConfig>>, RequestError> {
        let read = || -> Result<_, Box<dyn Error>> {
            let (authorities, identity) = match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
                _ if self.has_host() => return Ok(None),
                _ if self.secret.is_some() => Err("--secret needs --host; a client has --login")?,
                (None, None, None) => return Ok(None),
                (Some(file), None, None) => (file, None),
                (Some(file), Some(chain), Some(key)) => (file, Some((chain, key))),
                _ => Err("--tls-cert and --tls-key need each other, and --tls-ca")?,
            };
            let provider = Arc::new(ringcache_worker::tls::crypto_provider());
            let builder = ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()?
                .with_root_certificates(read_authorities(authorities)?);
            Ok(Some(Arc::new(match identity {
                None => builder.with_no_client_auth(),
                Some((chain, key)) => builder
                    .with_client_auth_cert(read_chain(chain)?, read_key(key, KeyFormat::Pem)?)?,
            })))
        };
        read().map_err(|error| RequestError::Usage(error.to_string()))
    }

    /// The flags that are given, with their values.
    pub fn flags(&self) -> impl Iterator<Item = (&'static str, String)> {
        let files = [
            ("--secret", &self.secret),
            ("--tls-cert", &self.tls_cert),
            ("--tls-key", &self.tls_key),
            ("--tls-ca", &self.tls_ca),
        ];
        let files = files.map(|(flag, file)| Some((flag, file.as_ref()?.display().to_string())));
        self.host
            .clone()
            .map(|host| ("--host", host))
            .into_iter()
            .chain(files.into_iter().flatten())
    }

    /// Connects to the node of `--host`; returns `None` without that flag. `pause` is the interval
    /// between replies that the command requests.
    pub fn dial(&self, pause: Duration) -> Result<Option<PeerStream>, RequestError> {
        let usage = |text: &str| Err(RequestError::Usage(text.to_owned()));
        let tls = match [&self.tls_cert, &self.tls_key, &self.tls_ca].map(Option::clone) {
            [None, None, None] => None,
            [Some(certificate), Some(key), Some(authorities)] => {
                Some(TlsFiles { certificate, key, authorities })
            }
            _ => return usage("--tls-cert, --tls-key and --tls-ca must be used together"),
        };
        let Some(host) = &self.host else {
            return match (&self.secret, &tls) {
                (None, None) => Ok(None),
                _ => usage("--secret and --tls-cert need --host"),
            };
        };
        let credentials = Credentials::read(self.secret.as_deref(), tls.as_ref())
            .map_err(|error| RequestError::Usage(error.to_string()))?;
        if credentials.secrets().is_for_proxies() {
            return usage(&format!("--secret: {FOR_PROXIES}"));
        }
        if let Some(warning) = credentials.secrets().warning() {
            // Some commands connect repeatedly.
            static WARNED: Once = Once::new();
            WARNED.call_once(|| eprintln!("ringctl: warning: --secret: {warning}"));
        }
        let refused = |error: io::Error| RequestError::Refused {
            host: host.clone(),
            reason: self.explain(&error),
            is_temporary: is_temporary(&error),
        };
        let (stream, _) = PeerStream::dial(host, hello(), &credentials).map_err(refused)?;
        stream.set_timeout(Some(SILENCE_MAX + pause))?;
        Ok(Some(stream))
    }

    fn explain(&self, error: &io::Error) -> String {
        let inner = error.get_ref().and_then(|inner| (inner as &dyn Error).downcast_ref());
        // A port for clients answers with an error, or waits for the end of a line.
        let is_client_port = inner == Some(&GreetingError::Foreign)
            || error.get_ref().is_some_and(|inner| inner.is::<GreetingTimeout>());
        match inner {
            Some(GreetingError::Secret) if self.secret.is_none() => {
                "the node requires a secret: pass its file with --secret".to_owned()
            }
            _ if is_client_port => {
                format!("{error}: --host needs its --replication-port, in a cluster -p plus 1000")
            }
            _ if self.host.as_ref().is_some_and(|host| !host.contains(':')) => {
                "--host needs the node's --replication-port too, as HOST:PORT".to_owned()
            }
            _ => error.to_string(),
        }
    }
}

/// Whether an attempt to connect has failed for another reason than credentials or versions.
fn is_temporary(error: &io::Error) -> bool {
    use ErrorKind::{InvalidData, InvalidInput, PermissionDenied};
    !matches!(error.kind(), InvalidData | InvalidInput | PermissionDenied)
        && error.get_ref().is_none_or(|inner| !inner.is::<GreetingError>())
}

/// Returns a handshake message with a random node ID.
fn hello() -> Hello {
    let (mut node, mut nonce) = ([0; 16], [0; 32]);
    for random in [&mut node[..], &mut nonce[..]] {
        SystemRandom::new().fill(random).expect("the kernel provides random bytes");
    }
    let node = u128::from_le_bytes(node);
    Hello {
        node,
        incarnation: 0,
        number: 0,
        purpose: Purpose::Administration,
        shards: 0,
        shard: 0,
        nonce,
    }
}
