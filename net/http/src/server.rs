//! Accepts connections, serves their requests, and closes those that are too slow or over the
//! limit.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{self, JoinHandle, LocalSet};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;

use crate::limits::{
    CONNECTIONS_MAX, FIRST_REQUEST_TIME, HEAD_BYTES_MAX, NEXT_REQUEST_TIME, SEND_BUFFER_BYTES,
};
use crate::pacer::Pacer;
use crate::{HttpRequest, HttpResponse, Site};

/// The first byte of a TLS handshake. No HTTP method starts with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// Pause after a failed accept, which usually means that no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An HTTP server. It accepts connections once [`HttpServer::run`] is called.
pub struct HttpServer {
    runtime: Runtime,
    listeners: Vec<TcpListener>,
}

impl HttpServer {
    /// Prepares to serve on bound TCP sockets.
    ///
    /// Errors: the process has no free file descriptors.
    pub fn new(sockets: Vec<OwnedFd>) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let listeners = runtime
            .block_on(async { sockets.into_iter().map(listen).collect::<io::Result<_>>() })?;
        Ok(Self { runtime, listeners })
    }

    /// Serves on the calling thread until the process ends.
    pub fn run(self, site: Box<dyn Site>) {
        let server = Rc::new(ServerState {
            site,
            open: RefCell::default(),
            connections: Pacer::new(),
            requests: Pacer::new(),
            urgent_requests: Pacer::new(),
        });
        let tasks = LocalSet::new();
        for listener in self.listeners {
            tasks.spawn_local(Rc::clone(&server).accept(listener));
        }
        self.runtime.block_on(tasks);
    }
}

fn listen(socket: OwnedFd) -> io::Result<TcpListener> {
    let socket = std::net::TcpStream::from(socket);
    socket.set_nonblocking(true)?;
    let socket = TcpSocket::from_std_stream(socket);
    socket.set_send_buffer_size(SEND_BUFFER_BYTES)?;
    socket.listen(CONNECTIONS_MAX as u32)
}

struct ServerState {
    site: Box<dyn Site>,
    open: RefCell<Vec<(Rc<Client>, JoinHandle<()>)>>,
    connections: Pacer,
    requests: Pacer,
    urgent_requests: Pacer,
}

/// The other end of a connection.
struct Client {
    address: IpAddr,
    /// When it connected or sent its last request.
    active_at: Cell<Instant>,
    /// How long it may be inactive.
    timeout: Cell<Duration>,
}

impl Client {
    fn deadline(&self) -> Instant {
        self.active_at.get() + self.timeout.get()
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream for S {}

impl ServerState {
    async fn accept(self: Rc<Self>, listener: TcpListener) {
        loop {
            self.connections.wait().await;
            let Ok((socket, address)) = listener.accept().await else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            self.make_room();
            let client = Rc::new(Client {
                address: address.ip().to_canonical(),
                active_at: Cell::new(Instant::now()),
                timeout: Cell::new(FIRST_REQUEST_TIME),
            });
            let serving = Rc::clone(&self).serve_until_deadline(socket, Rc::clone(&client));
            self.open.borrow_mut().push((client, task::spawn_local(serving)));
        }
    }

    /// At the limit, closes the least recently active connection of the address with the most
    /// connections. So a flooding client loses only its own connections.
    fn make_room(&self) {
        let mut open = self.open.borrow_mut();
        open.retain(|(_, task)| !task.is_finished());
        if open.len() < CONNECTIONS_MAX {
            return;
        }
        open.sort_by_key(|(client, _)| (client.address, client.active_at.get()));
        let addresses = open.chunk_by(|(one, _), (other, _)| one.address == other.address);
        if let Some([(_, task), ..]) = addresses.max_by_key(|connections| connections.len()) {
            task.abort();
        }
    }

    async fn serve_until_deadline(self: Rc<Self>, socket: TcpStream, client: Rc<Client>) {
        let mut serving = pin!(self.serve(socket, &client));
        // Each request moves the deadline. Errors concern only the client, so they are not logged.
        while timeout_at(client.deadline(), &mut serving).await.is_err()
            && Instant::now() < client.deadline()
        {}
    }

    async fn serve(&self, socket: TcpStream, client: &Client) -> io::Result<()> {
        let mut first = [0];
        socket.peek(&mut first).await?;
        let is_encrypted = first == [TLS_HANDSHAKE];
        let stream: Box<dyn Stream> = if is_encrypted {
            let config = self.site.tls().ok_or(io::ErrorKind::Unsupported)?;
            Box::new(TlsAcceptor::from(config).accept(socket).await?)
        } else {
            Box::new(socket)
        };
        let service = service_fn(|request: hyper::Request<_>| async move {
            client.active_at.set(Instant::now());
            client.timeout.set(NEXT_REQUEST_TIME);
            let request =
                HttpRequest { head: request.into_parts().0, is_encrypted, peer: client.address };
            Ok::<_, Infallible>(*self.respond(&request).await.0)
        });
        let mut http = http1::Builder::new();
        http.max_buf_size(HEAD_BYTES_MAX).header_read_timeout(None).half_close(true);
        http.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
    }

    async fn respond(&self, request: &HttpRequest) -> HttpResponse {
        match self.site.is_urgent(request.path()) {
            true => self.urgent_requests.wait().await,
            false => self.requests.wait().await,
        }
        if !matches!(request.head.method, Method::GET | Method::HEAD) {
            return HttpResponse::text(StatusCode::METHOD_NOT_ALLOWED, "this server is read-only")
                .with_header(header::ALLOW, "GET, HEAD");
        }
        if request.is_cross_site() {
            return HttpResponse::text(
                StatusCode::FORBIDDEN,
                "requests of other sites are refused",
            );
        }
        self.site.respond(request)
    }
}
