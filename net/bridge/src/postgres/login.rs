//! Parses a PostgreSQL URL, connects to the server, and authenticates.

use bytes::{Bytes, BytesMut};
use percent_encoding::percent_decode_str;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use url::Url;

use super::PostgresConnection;
use super::wire::{Fields, malformed};
use crate::database::DatabaseConfig;
use crate::error::{Error, ErrorContext, Result};
use crate::socket::BufferedSocket;
use crate::tls::{TlsConfig, connect_tcp};

const DEFAULT_PORT: u16 = 5432;

// The kinds of `Authentication` messages.
const ACCEPTED: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;

pub(super) struct Login {
    /// A name, an address, or the folder of a Unix socket.
    host: String,
    port: u16,
    user: String,
    password: String,
    database: String,
    /// Settings for the session, such as `-c search_path=shop`.
    options: Option<String>,
    tls: Option<TlsConfig>,
}

impl Login {
    pub(super) fn parse(config: &DatabaseConfig) -> Result<Self> {
        let url =
            Url::parse(&config.url).or_stop("`url` is not postgres://USER@HOST:PORT/DATABASE")?;
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let mut login = Self {
            host: decode(url.host_str().unwrap_or("localhost")),
            port: url.port().unwrap_or(DEFAULT_PORT),
            user: decode(url.username()),
            password: config.password.clone().or(url.password().map(decode)).unwrap_or_default(),
            database: decode(url.path().trim_start_matches('/')),
            options: None,
            tls: config.tls.clone(),
        };
        url.query_pairs().try_for_each(|(name, value)| login.set(&name, &value))?;
        Ok(login)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        match (name, value) {
            ("host", _) => self.host = value.into(),
            ("port", _) => self.port = value.parse().or_stop("invalid port in `url`")?,
            ("user", _) => self.user = value.into(),
            ("options", _) => self.options = Some(value.into()),
            ("sslrootcert", _) => self.tls.get_or_insert_default().ca = Some(value.into()),
            ("sslmode", "require" | "verify-ca" | "verify-full") => {
                self.tls.get_or_insert_default();
            }
            ("sslmode", "disable") => {}
            ("sslmode", _) => return Err(Error::fatal("set sslmode=verify-full or disable")),
            _ => return Err(Error::fatal(format!("`{name}` in `url` is not supported"))),
        }
        Ok(())
    }

    pub(super) async fn connect(&self) -> Result<BufferedSocket> {
        let Self { host, port, .. } = self;
        if host.starts_with('/') {
            let path = format!("{host}/.s.PGSQL.{port}");
            let stream =
                UnixStream::connect(&path).await.or_retry(format!("cannot connect to {path}"))?;
            return Ok(BufferedSocket::new(&path, Box::new(stream)));
        }
        let address = format!("{host}:{port}");
        let mut tcp = connect_tcp(&address).await?;
        let Some(tls) = &self.tls else { return Ok(BufferedSocket::new(&address, Box::new(tcp))) };
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        tcp.write_all(&request).await.or_retry(&address)?;
        // Read exactly one byte, so that injected plaintext cannot be taken for a TLS reply.
        if tcp.read_u8().await.or_retry(&address)? != b'S' {
            return Err(Error::fatal("the server has no TLS: set ssl = on there").context(address));
        }
        Ok(BufferedSocket::new(&address, tls.secure(&address, tcp).await?))
    }

    /// Starts a session with additional `settings`.
    pub(super) async fn log_in(
        &self,
        connection: &mut PostgresConnection,
        settings: &[(&str, &str)],
    ) -> Result<()> {
        let mut all = vec![("user", &*self.user), ("database", &*self.database)];
        all.extend([("client_encoding", "UTF8"), ("application_name", "ringcache-bridge")]);
        all.extend(self.options.as_deref().map(|options| ("options", options)));
        all.extend(settings);
        connection.send(|out| frontend::startup_message(all, out)).await?;
        let password = match challenge(connection).await? {
            (ACCEPTED, _) => return Ok(()),
            (SASL, _) => return self.scram(connection).await,
            (CLEARTEXT, _) => self.password.clone(),
            (MD5, salt) => {
                let salt = Fields(&salt).u32()?.to_be_bytes();
                md5_hash(self.user.as_bytes(), self.password.as_bytes(), salt)
            }
            _ => return Err(Error::fatal("unsupported login: use scram-sha-256 in pg_hba.conf")),
        };
        connection.send(|out| frontend::password_message(password.as_bytes(), out)).await
    }

    async fn scram(&self, connection: &mut PostgresConnection) -> Result<()> {
        let mut scram = ScramSha256::new(self.password.as_bytes(), ChannelBinding::unsupported());
        let first = scram.message();
        connection.send(|out| frontend::sasl_initial_response(SCRAM_SHA_256, first, out)).await?;
        scram.update(&challenge(connection).await?.1).or_stop("login failed")?;
        connection.send(|out| frontend::sasl_response(scram.message(), out)).await?;
        scram.finish(&challenge(connection).await?.1).or_stop("login failed")
    }
}

/// Returns the kind and the data of the next `Authentication` message.
async fn challenge(connection: &mut PostgresConnection) -> Result<(u32, Bytes)> {
    match connection.message().await? {
        (b'R', mut fields) => Ok((fields.u32()?, Bytes::copy_from_slice(fields.0))),
        _ => Err(malformed()),
    }
}
