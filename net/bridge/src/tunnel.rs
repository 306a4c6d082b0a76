//! `tunnel`: carries TCP connections between two sites as streams of one QUIC connection.
//!
//! ```text
//! node --TCP--> --connect ====== QUIC ======> --accept --TCP--> replication port
//! ```
//!
//! docs/decisions/0058-quic-tunnel.md has the reasons.

mod handshakes;
mod quic;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
use ringcache_engine::{OncePerSecond, Seconds};
use ringcache_uring::watched_files::{CHECK_INTERVAL, WatchedFiles};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, Semaphore};

use self::handshakes::{HandshakeLimit, HandshakePermit};
use crate::change::unix_time;
use crate::error::{Error, ErrorContext, Result};
use crate::signals::StopSignals;
use crate::tls::{TlsConfig, connect_tcp, explained};

/// The maximum number of QUIC connections per `--accept`, including those in a handshake.
const CONNECTIONS_MAX: usize = 1024;
const COPY_BYTES: usize = 64 << 10;
const OPEN_TIME_MAX: Duration = Duration::from_secs(10);
/// The time in which a stopping tunnel sends the packets that close its connections.
const CLOSE_TIME: Duration = Duration::from_millis(50);
const STOPPING: &[u8] = b"the other end is stopping";
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct TunnelOptions {
    /// Accept QUIC on the UDP address LISTEN, and forward its links to NODE; can be repeated
    #[arg(
        long,
        value_name = "LISTEN=NODE",
        value_parser = route,
        required_unless_present = "connect"
    )]
    accept: Vec<Route>,
    /// Accept links on the loopback address LISTEN, and forward them to TUNNEL; can be repeated
    #[arg(long, value_name = "LISTEN=TUNNEL", value_parser = route)]
    connect: Vec<Route>,
    /// The certificate of this end (PEM); all three files are read again when they change
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// The private key of --cert (PEM)
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// The CA certificates that sign the certificates of other ends (PEM)
    #[arg(long, value_name = "FILE")]
    ca: PathBuf,
}

#[derive(Clone)]
struct Route {
    listen: String,
    to: String,
}

fn route(text: &str) -> Result<Route, &'static str> {
    let has_port = |address: &str| {
        address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    let route = text.split_once('=').filter(|(listen, to)| has_port(listen) && has_port(to));
    let (listen, to) = route.ok_or("write HOST:PORT=HOST:PORT")?;
    Ok(Route { listen: listen.to_owned(), to: to.to_owned() })
}

/// The state of one `--accept` or `--connect` route.
struct Tunnel {
    to: String,
    tls: TlsConfig,
    /// The QUIC connection that all links of a `--connect` route share.
    connection: Mutex<Option<Connection>>,
    warnings: OncePerSecond,
}

/// Serves all routes until SIGTERM or SIGINT.
pub(crate) async fn run(options: TunnelOptions) -> Result<()> {
    let TunnelOptions { accept, connect, cert, key, ca } = options;
    let files = WatchedFiles::new([&cert, &key, &ca].map(Clone::clone));
    files.note_load();
    let tls = TlsConfig { ca: Some(ca), cert: Some(cert), key: Some(key) };
    let server = quic::server_config(&tls)?;
    let mut stop = StopSignals::new()?;
    let mut reload = signal(SignalKind::hangup()).or_stop("cannot handle signals")?;
    let tunnel = |to| {
        let (connection, warnings) = Default::default();
        Arc::new(Tunnel { to, tls: tls.clone(), connection, warnings })
    };
    let (mut endpoints, mut dialling) = (Vec::new(), Vec::new());
    for Route { listen, to } in accept {
        let endpoint = quic::endpoint(&listen, Some(server.clone()))?;
        endpoints.push(endpoint.clone());
        tokio::spawn(tunnel(to).accept_quic(endpoint));
    }
    for Route { listen, to } in connect {
        let listener = TcpListener::bind(&listen).await.or_stop(format!("cannot bind {listen}"))?;
        if !listener.local_addr().is_ok_and(|address| address.ip().is_loopback()) {
            return Err(Error::fatal(
                "--connect has no authentication: listen on a loopback address",
            ));
        }
        let tunnel = tunnel(to);
        dialling.push(Arc::clone(&tunnel));
        tokio::spawn(tunnel.accept_tcp(listener));
    }
    tracing::info!("the tunnel is running");
    loop {
        tokio::select! {
            () = stop.next() => break,
            _ = reload.recv() => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => if !files.have_changed() { continue },
        }
        files.note_load();
        renew_certificates(&tls, &endpoints);
    }
    // Otherwise the other ends would notice the stop only after their idle timeout.
    endpoints.iter().for_each(|endpoint| endpoint.close(0_u8.into(), STOPPING));
    for tunnel in dialling {
        if let Ok(shared) = tunnel.connection.try_lock() {
            shared.iter().for_each(|connection| connection.close(0_u8.into(), STOPPING));
        }
    }
    tokio::time::sleep(CLOSE_TIME).await;
    Ok(())
}

fn renew_certificates(tls: &TlsConfig, endpoints: &[Endpoint]) {
    match quic::server_config(tls) {
        Ok(server) => endpoints.iter().for_each(|end| end.set_server_config(Some(server.clone()))),
        Err(error) => tracing::error!("{error}; the previous certificates stay in use"),
    }
}

impl Tunnel {
    async fn accept_quic(self: Arc<Self>, endpoint: Endpoint) {
        let mut handshakes = HandshakeLimit::default();
        while let Some(incoming) = endpoint.accept().await {
            if !incoming.remote_address_validated() {
                // A forged source address must not occupy a connection.
                let _ = incoming.retry();
            } else if endpoint.open_connections() < CONNECTIONS_MAX
                && let Some(permit) = handshakes.admit(incoming.remote_address().ip())
            {
                let tunnel = Arc::clone(&self);
                tokio::spawn(async move { tunnel.report(tunnel.serve(incoming, permit).await) });
            } else {
                incoming.refuse();
            }
        }
    }

    async fn serve(self: &Arc<Self>, incoming: Incoming, permit: HandshakePermit) -> Result<()> {
        let peer = incoming.remote_address();
        let refused = format!("refused {peer}");
        let connection = tokio::time::timeout(OPEN_TIME_MAX, incoming).await;
        let connection = connection.or_retry(&refused)?.or_retry(&refused)?;
        drop(permit);
        tracing::info!("{peer} has connected");
        loop {
            let stream = connection.accept_bi().await.or_retry(format!("lost {peer}"))?;
            let tunnel = Arc::clone(self);
            tokio::spawn(async move {
                tunnel.report(async { relay(connect_tcp(&tunnel.to).await?, stream).await }.await);
            });
        }
    }

    async fn accept_tcp(self: Arc<Self>, listener: TcpListener) {
        let permits = Arc::new(Semaphore::new(quic::STREAMS_MAX.into()));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            match listener.accept().await.or_retry("cannot accept") {
                Ok((tcp, _)) => {
                    let tunnel = Arc::clone(&self);
                    tokio::spawn(async move {
                        tunnel.report(tunnel.forward(tcp).await);
                        drop(permit);
                    });
                }
                Err(error) => {
                    self.report(Err(error));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn forward(&self, tcp: TcpStream) -> Result<()> {
        tcp.set_nodelay(true).or_retry("cannot accept")?;
        let stream = tokio::time::timeout(OPEN_TIME_MAX, self.open_stream()).await;
        let (connection, stream) = stream.or_retry("cannot open a stream")??;
        // Only the connection's error shows that the other end has refused the certificate.
        let explain = |error| connection.close_reason().map_or(error, Error::transient);
        relay(tcp, stream).await.map_err(explain)
    }

    async fn open_stream(&self) -> Result<(Connection, (SendStream, RecvStream))> {
        let mut shared = self.connection.lock().await;
        let connection = match shared.take().filter(|open| open.close_reason().is_none()) {
            Some(open) => open,
            None => quic::connect(&self.to, &self.tls).await?,
        };
        let stream = shared.insert(connection.clone()).open_bi().await;
        Ok((connection, stream.or_retry("cannot open a stream")?))
    }

    /// Logs at most one error per second, because unauthenticated peers can cause them.
    fn report(&self, result: Result<()>) {
        if let Err(error) = result
            && let Some(unlogged) = self.warnings.admit(Seconds(unix_time().as_secs() as u32))
        {
            tracing::warn!(unlogged, "tunnel to {}: {}", self.to, explained(&error));
        }
    }
}

/// Copies in both directions until both have ended, or one fails.
async fn relay(mut tcp: TcpStream, (send, receive): (SendStream, RecvStream)) -> Result<()> {
    let mut stream = tokio::io::join(receive, send);
    let copied =
        tokio::io::copy_bidirectional_with_sizes(&mut tcp, &mut stream, COPY_BYTES, COPY_BYTES);
    copied.await.map(drop).or_retry("a link has ended")
}
