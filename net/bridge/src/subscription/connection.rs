//! Authenticated connections to the replication port of a node.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use ring::rand::{RandomlyConstructable, SystemRandom};
use ringcache_monitor::admin::{AdminRequest, REPLY_BYTES_MAX};
use ringcache_replication::secrets::Secrets;
use ringcache_replication::wire::greeting::{
    GREETING_BYTES, Greeting, GreetingError, Hello, Purpose, versions,
};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use crate::error::{Error, ErrorContext, Result};
use crate::tls::{Stream, TlsConfig, connect};

/// The timeout for a handshake, and for each send.
const TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES: usize = 64 << 10;

/// Connects to nodes with the credentials of one source.
pub(crate) struct NodeDialler {
    /// The file, and its last valid contents.
    secrets: Option<(PathBuf, Mutex<Secrets>)>,
    tls: Option<TlsConfig>,
    /// The ID of this subscriber. A node closes an older link with the same ID.
    id: u128,
    names: SettingNames,
}

/// What messages call the settings of a [`NodeDialler`].
#[derive(Clone, Copy)]
pub(crate) struct SettingNames {
    pub secret: &'static str,
    pub tls: &'static str,
}

/// A connection whose handshake is complete.
pub(crate) struct NodeConnection {
    pub stream: BufReader<Box<dyn Stream>>,
    /// The number of shards of the node, at least 1.
    pub shards: u16,
}

impl NodeDialler {
    /// Errors: the file with the secret cannot be read.
    pub fn new(
        secret_file: Option<&Path>,
        tls: Option<&TlsConfig>,
        names: SettingNames,
    ) -> Result<Self> {
        let read = |path: &Path| -> Result<_> {
            let file = std::fs::read(path).or_stop(path.display())?;
            let secrets =
                Secrets::parse(&file).map_err(|it| Error::fatal(it).context(path.display()))?;
            secrets.warning().inspect(|warning| tracing::warn!("{}: {warning}", names.secret));
            Ok((path.to_owned(), Mutex::new(secrets)))
        };
        Ok(Self {
            secrets: secret_file.map(read).transpose()?,
            tls: tls.cloned(),
            id: u128::from_le_bytes(random()?),
            names,
        })
    }

    /// Reads the file again, because the secret may have been replaced. A pipe is read only once.
    fn secrets(&self) -> Secrets {
        let Some((path, secrets)) = &self.secrets else { return Secrets::default() };
        let mut secrets = secrets.lock().unwrap_or_else(PoisonError::into_inner);
        if path.is_file()
            && let Err(error) = std::fs::read(path)
                .map_err(|it| it.to_string())
                .and_then(|file| secrets.replace(&file))
        {
            tracing::warn!("{}: {error}; the previous secret stays in use", self.names.secret);
        }
        secrets.clone()
    }

    /// Connects to `address`. `shard` matters only for a subscription.
    pub async fn dial(
        &self,
        address: &str,
        purpose: Purpose,
        shard: u16,
    ) -> Result<NodeConnection> {
        let (node, nonce) = (self.id, random()?);
        let hello = Hello { node, incarnation: 0, number: 0, purpose, shards: 1, shard, nonce };
        let hello = hello.knowing_slot_rule();
        let connecting = async {
            let stream = connect(address, self.tls.as_ref()).await?;
            self.greet(address, stream, hello).await.map_err(|error| error.context(address))
        };
        let timed_out =
            |_| Error::transient(format!("{address} does not answer: is it a replication port?"));
        timeout(TIMEOUT, connecting).await.map_err(timed_out)?
    }

    async fn greet(
        &self,
        address: &str,
        stream: Box<dyn Stream>,
        hello: Hello,
    ) -> Result<NodeConnection> {
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let mut node = NodeConnection { stream, shards: 1 };
        let mut greeting = Greeting::dial_with(hello, self.secrets());
        node.send(&greeting.take_unsent()).await?;
        let mut reply = [0; GREETING_BYTES];
        let received = node.stream.read_exact(&mut reply).await;
        if received.as_ref().is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof)
            && let Some(conflict) = self.probe_version(address, hello).await
        {
            return Err(Error::transient(conflict));
        }
        let SettingNames { secret, tls } = self.names;
        received
            .or_retry(format!("no handshake (check {tls}, the port, and the log of the node)"))?;
        match greeting.handle_bytes(&reply) {
            Ok(other) => node.shards = other.map_or(1, |other| other.shards.max(1)),
            Err(GreetingError::Secret) => {
                return Err(Error::fatal(format!("{secret} must match its --replication-secret")));
            }
            Err(error) => return Err(Error::transient(error)),
        }
        node.send(&greeting.take_unsent()).await?;
        Ok(node)
    }

    /// Finds out whether a node that closes connections without an answer has another version.
    async fn probe_version(&self, address: &str, hello: Hello) -> Option<GreetingError> {
        let stream = BufReader::new(connect(address, self.tls.as_ref()).await.ok()?);
        let mut node = NodeConnection { stream, shards: 1 };
        let mut prefix = [0; versions::PREFIX_BYTES];
        node.send(&versions::probe(hello)).await.ok()?;
        node.stream.read_exact(&mut prefix).await.ok()?;
        versions::check_prefix(&prefix).err()
    }
}

impl NodeConnection {
    /// Sends a command. A failure shows in the reply: a node that refuses the connection says why,
    /// and closes it.
    pub async fn send_request(&mut self, request: &AdminRequest) {
        let _ = self.send(&request.encode().expect("the request has no path")).await;
    }

    /// Reads the next line of the reply to a command.
    pub async fn read_reply(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        (&mut self.stream).take(REPLY_BYTES_MAX).read_until(b'\n', &mut line).await?;
        Ok(line)
    }

    /// Writes and flushes `bytes`.
    pub async fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let sending = async {
            self.stream.write_all(bytes).await?;
            self.stream.flush().await
        };
        timeout(TIMEOUT, sending).await.or_retry("cannot send")?.or_retry("cannot send")
    }
}

fn random<T: RandomlyConstructable>() -> Result<T> {
    Ok(ring::rand::generate(&SystemRandom::new()).or_stop("no random numbers")?.expose())
}
