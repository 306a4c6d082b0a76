//! PostgreSQL: a client for queries and logical replication, and the source that follows changes.
//!
//! - `settings`, `transport`, `wire`, `charset`, `login` and `connection`: the client.
//! - `pgoutput` and `stream`: the changed rows of a replication slot.
//! - `rules`: maps a changed row to the affected keys.
//! - `catalog`: checks and prepares the database.
//! - `follow`: the source, which invalidates or refreshes the affected keys.

mod catalog;
mod charset;
mod connection;
mod follow;
mod login;
mod pgoutput;
mod rules;
mod settings;
mod stream;
mod transport;
mod wire;

pub(crate) use self::connection::PostgresConnection;
pub(crate) use self::follow::PostgresSourceConfig;
