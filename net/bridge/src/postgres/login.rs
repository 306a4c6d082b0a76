//! Starts a PostgreSQL session, and authenticates.

use bytes::Bytes;
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::frontend;

use super::PostgresConnection;
use super::settings::PostgresSettings;
use super::wire::{Fields, malformed};
use crate::error::{Error, ErrorContext, Result};

// The kinds of `Authentication` messages.
const ACCEPTED: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;

impl PostgresSettings {
    /// Starts a session with additional `settings`.
    pub(super) async fn log_in(
        &self,
        connection: &mut PostgresConnection,
        settings: &[(&str, &str)],
    ) -> Result<()> {
        let mut all = vec![("user", &*self.user), ("database", &*self.database)];
        // With the application's name, the bridge could match `synchronous_standby_names`.
        let replicates = settings.iter().any(|(name, _)| *name == "replication");
        let name = self.application_name.as_deref().filter(|_| !replicates);
        all.push(("application_name", name.unwrap_or("ringcache-bridge")));
        all.push(("client_encoding", "UTF8"));
        all.extend(self.session.iter().map(|(name, value)| (*name, value.as_str())));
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
