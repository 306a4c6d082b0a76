//! The QUIC endpoints of a tunnel: certificates, windows and congestion control.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::BbrConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Connection, Endpoint, EndpointConfig, ServerConfig, TokioRuntime,
    TransportConfig, VarInt,
};
use rustls::server::WebPkiClientVerifier;

use crate::error::{Error, ErrorContext, Result};
use crate::tls::{TlsConfig, crypto_provider, host_of};

/// The maximum number of links in one connection.
pub(super) const STREAMS_MAX: u16 = 1024;
const PROTOCOL: &[u8] = b"ringcache-tunnel/1";
/// The flow control window of one link.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The send and receive window of a whole connection.
const WINDOW_BYTES: u32 = 64 << 20;
/// The kernel grants at most `net.core.rmem_max` and `wmem_max`.
const SOCKET_BUFFER_BYTES: usize = 8 << 20;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Equal to the default of `--replication-timeout-ms`.
const IDLE_MILLIS_MAX: u32 = 5000;

fn transport() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .congestion_controller_factory(Arc::new(BbrConfig::default()))
        .max_concurrent_bidi_streams(STREAMS_MAX.into())
        .max_concurrent_uni_streams(0_u8.into())
        .datagram_receive_buffer_size(None)
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(WINDOW_BYTES.into())
        .send_window(WINDOW_BYTES.into())
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .max_idle_timeout(Some(VarInt::from(IDLE_MILLIS_MAX).into()));
    Arc::new(config)
}

/// Reads the certificate files. The server accepts only clients whose certificate the CA signed.
pub(super) fn server_config(tls: &TlsConfig) -> Result<ServerConfig> {
    let provider = Arc::new(crypto_provider());
    let roots = Arc::new(tls.roots()?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider));
    let verifier = verifier.build().or_stop("--ca")?;
    let (chain, key) = tls.identity()?.ok_or_else(|| Error::fatal("--cert is missing"))?;
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .or_stop("QUIC")?
        .with_client_cert_verifier(verifier);
    let mut crypto = builder.with_single_cert(chain, key).or_stop("--cert and --key")?;
    crypto.alpn_protocols = vec![PROTOCOL.to_vec()];
    // A resumed session would outlive its certificate.
    crypto.send_tls13_tickets = 0;
    let crypto = QuicServerConfig::try_from(crypto).or_stop("QUIC")?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(transport());
    Ok(config)
}

/// Binds a UDP socket. With `server` it accepts connections.
pub(super) fn endpoint(address: &str, server: Option<ServerConfig>) -> Result<Endpoint> {
    let bind = || {
        let socket = UdpSocket::bind(address)?;
        let options = socket2::SockRef::from(&socket);
        options.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
        options.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
        Endpoint::new(EndpointConfig::default(), server, socket, Arc::new(TokioRuntime))
    };
    bind().or_stop(format_args!("cannot bind {address}"))
}

/// Connects to the tunnel at `address`, through the first of its IP addresses that answers.
pub(super) async fn connect(address: &str, tls: &TlsConfig) -> Result<Connection> {
    let mut crypto = tls.client()?;
    crypto.alpn_protocols = vec![PROTOCOL.to_vec()];
    let mut config =
        ClientConfig::new(Arc::new(QuicClientConfig::try_from(crypto).or_stop("QUIC")?));
    config.transport_config(transport());
    let attempt = async |resolved: SocketAddr| {
        let endpoint = endpoint(if resolved.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }, None)?;
        let what = "cannot connect (check that UDP is allowed, and the certificates)";
        let connecting = endpoint.connect_with(config.clone(), resolved, host_of(address));
        connecting.or_retry(what)?.await.or_retry(what)
    };
    let resolved = tokio::net::lookup_host(address).await.or_retry("cannot resolve")?;
    let attempts: Vec<_> = resolved.map(|resolved| Box::pin(attempt(resolved))).collect();
    if attempts.is_empty() {
        return Err(Error::transient("the name has no address"));
    }
    Ok(futures_util::future::select_ok(attempts).await?.0)
}
