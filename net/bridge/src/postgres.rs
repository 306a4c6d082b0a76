//! PostgreSQL: a client for queries and logical replication, and the source that follows changes.
//!
//! - `wire`, `login` and `connection`: the client.
//! - `pgoutput` and `stream`: the changed rows of a replication slot.
//! - `rules`: which keys a row concerns.
//! - `catalog`: checks and prepares the database.
//! - `follow`: invalidates or refreshes these keys.

mod catalog;
mod connection;
mod follow;
mod login;
mod pgoutput;
mod rules;
mod stream;
mod wire;

pub(crate) use self::connection::PostgresConnection;
pub(crate) use self::follow::PostgresSourceConfig;
