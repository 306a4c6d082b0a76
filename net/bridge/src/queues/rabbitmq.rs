//! The AMQP 0-9-1 connection that the RabbitMQ source and target share. The client is lapin.

mod content;
mod declaration;
mod inflow;
mod limits;
mod position;
mod queue;
mod reader;
mod sentinel;
mod settings;
mod source;
mod target;
mod transport;

use lapin::protocol::{AMQPErrorKind, AMQPHardError, AMQPSoftError};
use lapin::types::ShortString;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{Channel, Connection, ConnectionProperties, ErrorKind};
use socket2::{SockRef, Socket};

use self::inflow::Inflow;
pub(crate) use self::settings::RabbitSourceConfig;
pub(crate) use self::source::RabbitSource;
pub(crate) use self::target::RabbitTargetConfig;
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::PipelineContext;
use crate::tls::{TlsConfig, connect_tcp};

/// A connection with one channel.
struct Broker {
    connection: Connection,
    channel: Channel,
    /// Only a source has one.
    inflow: Option<Inflow>,
    _socket: ClosingSocket,
}

/// Ends a connection when it is dropped. Otherwise lapin would keep a thread and its unsent
/// messages for as long as the broker does not read.
struct ClosingSocket(Socket);

impl Drop for ClosingSocket {
    fn drop(&mut self) {
        let _ = self.0.shutdown(std::net::Shutdown::Both);
    }
}

impl Broker {
    async fn connect(
        url: &str,
        tls: Option<&TlsConfig>,
        inflow: Option<Inflow>,
        cx: &PipelineContext,
    ) -> Result<Self> {
        // The error of the parser would show the password.
        let invalid = |_| Error::fatal("`url` must be amqp[s]://USER:PASSWORD@HOST:PORT/VHOST");
        let mut uri: AMQPUri = url.parse().map_err(invalid)?;
        // A connection ends after two missed heartbeats.
        uri.query.heartbeat.get_or_insert((cx.timeout.as_secs() / 2).clamp(1, 60) as u16);
        let default_tls = (uri.scheme == AMQPScheme::AMQPS).then(TlsConfig::default);
        let address = format!("{}:{}", uri.authority.host, uri.authority.port);
        let tcp = connect_tcp(&address).await?;
        let socket = ClosingSocket(SockRef::from(&tcp).try_clone().or_retry(&address)?);
        let stream = match tls.or(default_tls.as_ref()) {
            Some(tls) => tls.secure(&address, tcp).await?,
            None => Box::new(tcp),
        };
        let stream = match &inflow {
            Some(inflow) => inflow.limit(stream),
            None => stream,
        };
        let name = format!("ringcache-bridge {}", cx.name);
        let properties = ConnectionProperties::default().with_connection_name(name.into());
        let connection = transport::log_in(stream, uri, properties).await;
        let connection = connection.map_err(|error| classify(error).context(address))?;
        let channel = connection.create_channel().await.map_err(classify)?;
        Ok(Self { connection, channel, inflow, _socket: socket })
    }

    /// A channel for a request that may fail, because the broker closes a channel after an error.
    async fn spare_channel(&self) -> Result<Channel> {
        self.connection.create_channel().await.map_err(classify)
    }

    /// Returns the memory of a message that was taken from lapin to the budget.
    fn release(&self, body_bytes: usize) {
        self.inflow.iter().for_each(|inflow| inflow.release(body_bytes));
    }
}

const ACCESS_REFUSED: AMQPErrorKind = AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED);
const PRECONDITION_FAILED: AMQPErrorKind = AMQPErrorKind::Soft(AMQPSoftError::PRECONDITIONFAILED);
const NOT_FOUND: AMQPErrorKind = AMQPErrorKind::Soft(AMQPSoftError::NOTFOUND);

fn short_string(setting: &str, text: &str) -> Result<ShortString> {
    ShortString::try_new(text).or_stop(format_args!("`{setting}`"))
}

fn kind_of(error: &lapin::Error) -> Option<&AMQPErrorKind> {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Some(error.kind()),
        _ => None,
    }
}

/// Classifies an error as transient or fatal, and adds advice for the user.
fn classify(error: lapin::Error) -> Error {
    let message = format!("RabbitMQ: {error}");
    match kind_of(&error) {
        Some(&ACCESS_REFUSED) if message.contains("access to ") => Error::fatal(
            message
                + ": grant the user `read` on a source's queue, `write` on a target's exchange \
                (amq.default for `queue`), and `configure` on a queue that the bridge creates",
        ),
        Some(&NOT_FOUND) if message.contains("no exchange") => {
            Error::transient(message + ": create it, or correct `exchange`")
        }
        Some(
            AMQPErrorKind::Soft(AMQPSoftError::ACCESSREFUSED)
            | AMQPErrorKind::Hard(AMQPHardError::NOTALLOWED),
        ) => {
            Error::fatal(message + ": check the login and virtual host in `url`, and their rights")
        }
        Some(_) if message.contains("max size") => {
            Error::fatal(message + ": set `max_message_size` to the limit of the broker")
        }
        _ => Error::transient(message),
    }
}
