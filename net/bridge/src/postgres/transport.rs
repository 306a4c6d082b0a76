//! Opens the byte stream to a PostgreSQL server, and sends it cancel requests.

use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use async_trait::async_trait;
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use socket2::{SockRef, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use super::settings::PostgresSettings;
use crate::cancel::Canceller;
use crate::error::{Error, ErrorContext, Result};
use crate::socket::BufferedSocket;
use crate::tls::{Stream, connect_tcp, encrypt_unverified};

const SECOND_CANCEL_DELAY: Duration = Duration::from_millis(50);

/// The way to the server of one session.
pub(super) struct PostgresRoute {
    settings: PostgresSettings,
    /// `HOST:PORT`, or the path of a Unix socket.
    address: String,
    /// The name may lead to another server the next time.
    peer: Option<SocketAddr>,
    /// A second handle of the session's socket. A pooler forwards a cancel request only while the
    /// client is connected.
    socket: Socket,
}

impl PostgresRoute {
    pub(super) async fn connect(
        settings: &PostgresSettings,
        (host, port): (&str, u16),
    ) -> Result<(Self, BufferedSocket)> {
        let (address, peer, socket, stream): (_, _, _, Box<dyn Stream>) = if host.starts_with('/') {
            let path = format!("{host}/.s.PGSQL.{port}");
            let unix = connect_unix(&path).await?;
            (path, None, SockRef::from(&unix).try_clone(), Box::new(unix))
        } else {
            let address = format!("{host}:{port}");
            let tcp = connect_tcp(&address).await?;
            let (peer, socket) = (tcp.peer_addr().or_retry(&address)?, SockRef::from(&tcp));
            let socket = socket.try_clone();
            let stream = negotiate(settings, &address, tcp).await?;
            (address, Some(peer), socket, stream)
        };
        let (socket, buffered) =
            (socket.or_retry(&address)?, BufferedSocket::new(&address, stream));
        Ok((Self { settings: settings.clone(), address, peer, socket }, buffered))
    }
}

async fn connect_unix(path: &str) -> Result<UnixStream> {
    UnixStream::connect(path).await.or_retry(format!("cannot connect to {path}"))
}

async fn negotiate(
    settings: &PostgresSettings,
    address: &str,
    mut tcp: TcpStream,
) -> Result<Box<dyn Stream>> {
    if settings.tls.is_none() && !settings.prefers_tls {
        return Ok(Box::new(tcp));
    }
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    tcp.write_all(&request).await.or_retry(address)?;
    // Read exactly one byte, so that injected plaintext cannot be taken for a TLS reply.
    match (tcp.read_u8().await.or_retry(address)?, &settings.tls) {
        (b'S', Some(tls)) => tls.secure(address, tcp).await,
        (b'S', None) => encrypt_unverified(address, tcp).await,
        (b'N', None) => Ok(Box::new(tcp)),
        _ => Err(Error::fatal("the server has no TLS: set ssl = on there").context(address)),
    }
}

/// The cancel request for one session. It needs no login, and none of `max_connections`.
pub(super) struct PostgresCanceller {
    pub(super) route: PostgresRoute,
    pub(super) process: i32,
    pub(super) secret: i32,
}

impl PostgresCanceller {
    async fn request(&self) -> Result<()> {
        let PostgresRoute { settings, address, peer, .. } = &self.route;
        let mut stream = match peer {
            Some(peer) => {
                negotiate(settings, address, connect_tcp(&peer.to_string()).await?).await?
            }
            None => Box::new(connect_unix(address).await?),
        };
        let mut request = BytesMut::new();
        frontend::cancel_request(self.process, self.secret, &mut request);
        stream.write_all(&request).await.or_retry(address)?;
        stream.flush().await.or_retry(address)?;
        // The server closes the connection when it has signalled the session.
        let _ = stream.read_u8().await;
        Ok(())
    }
}

#[async_trait(?Send)]
impl Canceller for PostgresCanceller {
    async fn cancel(&self) -> Result<()> {
        let result = self.request().await;
        let _ = self.route.socket.shutdown(Shutdown::Both);
        result?;
        // The server may have started the next pipelined statement. The second error meets a closed
        // socket, which ends the session.
        tokio::time::sleep(SECOND_CANCEL_DELAY).await;
        self.request().await
    }
}
