//! Runs lapin on a connection that the bridge has opened. lapin's own TLS support would add 50
//! crates and a second cryptographic library, and would ignore the `tls` table.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use futures_util::{AsyncRead, AsyncWrite};
use lapin::uri::AMQPUri;
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

use crate::tls::Stream;

/// Performs the AMQP handshake on `stream`.
pub(super) async fn log_in(
    stream: Box<dyn Stream>,
    uri: AMQPUri,
    properties: ConnectionProperties,
) -> lapin::Result<Connection> {
    let runtime = Runtime::new(RuntimeParts::new(Tokio::current(), Timers(Tokio::current())));
    let unused = Mutex::new(Some(AsyncTcpStream::Plain(stream.compat())));
    let connect = async move |_, _| {
        let stream = unused.lock().ok().and_then(|mut unused| unused.take());
        stream.ok_or_else(|| io::Error::from(ErrorKind::NotConnected).into())
    };
    Connection::connector(uri, runtime, connect, properties).await
}

/// A reactor that provides only timers. It exists to give lapin the type of the stream.
#[derive(Clone, Debug)]
struct Timers(Tokio);

impl Reactor for Timers {
    type TcpStream = Compat<Box<dyn Stream>>;
    type Sleep = <Tokio as Reactor>::Sleep;

    fn sleep(&self, time: Duration) -> Self::Sleep {
        self.0.sleep(time)
    }

    fn interval(&self, time: Duration) -> impl futures_util::Stream<Item = Instant> + 'static {
        self.0.interval(time)
    }

    fn register<H>(&self, _: H) -> io::Result<impl AsyncRead + AsyncWrite + 'static> {
        Err::<Self::TcpStream, _>(ErrorKind::Unsupported.into())
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + 'static {
        std::future::ready(Err(ErrorKind::Unsupported.into()))
    }
}
