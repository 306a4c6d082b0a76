//! Opens a [`PostgresConnection`]: chooses the host, and prepares the session.

use super::{PostgresConnection, READY};
use crate::cancel::{self, CancelGuard};
use crate::database::{Database, DatabaseConfig};
use crate::error::{Error, Result};
use crate::postgres::settings::PostgresSettings;
use crate::postgres::transport::{PostgresCanceller, PostgresRoute};
use crate::postgres::wire::Columns;

const BACKEND_KEY: u8 = b'K';
const PARAMETER_STATUS: u8 = b'S';

impl PostgresConnection {
    /// Logs in to the first suitable host of the URL, with additional `settings` for the session.
    pub(crate) async fn open(config: &DatabaseConfig, settings: &[(&str, &str)]) -> Result<Self> {
        let parsed = PostgresSettings::parse(config)?;
        cancel::wait_for_abandoned(&config.url).await;
        let mut result = Err(Error::fatal("`url` has no host"));
        for server in parsed.servers() {
            let opening = Self::open_at(config, &parsed, server, settings);
            result = match parsed.connect_timeout {
                Some(limit) => tokio::time::timeout(limit, opening).await.unwrap_or_else(|_| {
                    Err(Error::transient("no answer within `connect_timeout`").context(server.0))
                }),
                None => opening.await,
            };
            if !result.as_ref().is_err_and(Error::is_transient) {
                break;
            }
        }
        result
    }

    /// Opens a connection for writes. A read-only server is a transient error, because the name in
    /// the URL can lead to the former primary during a switchover.
    pub(crate) async fn open_primary(config: &DatabaseConfig) -> Result<Self> {
        let mut connection = Self::open(config, &[]).await?;
        connection.expect_read_only(false).await?;
        connection.expects_primary = true;
        Ok(connection)
    }

    async fn open_at(
        config: &DatabaseConfig,
        parsed: &PostgresSettings,
        server: (&str, u16),
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        let (route, socket) = PostgresRoute::connect(parsed, server).await?;
        let mut connection = Self {
            socket,
            returned_bytes: 0,
            parameter_types: Vec::new(),
            columns: Columns::default(),
            row_bytes_max: config.row_bytes_max(),
            unanswered: 0,
            guard: None,
            process: 0,
            server_encoding: String::new(),
            expects_primary: false,
        };
        parsed.log_in(&mut connection, settings).await?;
        connection.start_session(&config.url, route).await?;
        if let Some(read_only) = parsed.read_only {
            connection.expect_read_only(read_only).await?;
        }
        Ok(connection)
    }

    /// Reads the server's messages after the login.
    async fn start_session(&mut self, url: &str, route: PostgresRoute) -> Result<()> {
        let (mut key, mut version) = ((0, 0), None);
        loop {
            match self.message().await? {
                (BACKEND_KEY, mut fields) => key = (fields.u32()?, fields.u32()?),
                (PARAMETER_STATUS, mut fields) => match (&*fields.string()?, fields.string()?) {
                    ("server_encoding", name) => self.server_encoding = name,
                    ("server_version", text) => version = text.get(..2).map(str::parse::<u8>),
                    _ => {}
                },
                (READY, _) => break,
                _ => {}
            }
        }
        let (process, secret) = (key.0.cast_signed(), key.1.cast_signed());
        self.process = key.0;
        self.guard = Some(CancelGuard::new(url, PostgresCanceller { route, process, secret }));
        if let Some(Ok(14..)) = version {
            // This ends a statement even if the bridge was killed. A pooler has other process
            // numbers, and would pass the setting on to its other clients.
            let name = "'client_connection_check_interval'";
            self.start(&format!(
                "SELECT set_config({name}, '1s', false) \
                 WHERE current_setting({name}, true) = '0' AND pg_backend_pid() = {process}"
            ))
            .await?;
            // Some operating systems lack the feature.
            let _ = self.read_result(|_| {}).await?;
        }
        Ok(())
    }

    async fn expect_read_only(&mut self, expected: bool) -> Result<()> {
        let rows = self.query("SHOW transaction_read_only").await?;
        let problem = match (rows.first().is_some_and(|row| row.text(0) == "on"), expected) {
            (true, false) => "is read-only: `url` must lead to the primary",
            (false, true) => "is not a standby, as `url` demands",
            _ => return Ok(()),
        };
        Err(Error::transient(format!("PostgreSQL at {} {problem}", self.socket.address)))
    }
}
