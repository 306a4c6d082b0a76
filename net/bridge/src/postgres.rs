//! PostgreSQL: a client for queries and logical replication, and the source that follows changes.
//!
//! - `settings`, `transport`, `wire`, `charset`, `login` and `connection`: the client.
//! - `framing`, `pgoutput`, `encoding` and `stream`: the changed rows of a replication slot.
//! - `pending`, `rules` and `queries`: map a changed row to the affected keys and their values.
//! - `shape`, `catalog`, `requirements` and `subscription`: check the database.
//! - `waits`: waits for other transactions.
//! - `follow`, `position` and `source`: the source, which invalidates or refreshes those keys.

mod catalog;
mod charset;
mod connection;
mod encoding;
mod follow;
mod framing;
mod login;
mod pending;
mod pgoutput;
mod position;
mod probes;
mod queries;
mod requirements;
mod rules;
mod settings;
mod shape;
mod source;
mod stream;
mod subscription;
mod transport;
mod waits;
mod wire;

pub(crate) use self::connection::PostgresConnection;
pub(crate) use self::follow::PostgresSourceConfig;
pub(crate) use self::position::FollowerPosition;
