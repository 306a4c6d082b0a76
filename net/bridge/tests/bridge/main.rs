//! `ringcache-bridge` between real nodes, databases, brokers and files.
//!
//! The tests need `ringcached` and `ringctl` next to the bridge:
//! `cargo test --no-run && cargo test -p ringcache-bridge`.

mod backup;
mod cache_gaps;
mod cache_losses;
mod cache_markers;
mod cache_servers;
mod cache_source;
mod cache_target;
mod file_memory;
mod file_variants;
mod files;
mod harness;
mod kafka;
mod locks;
mod migrate;
mod postgres;
mod postgres_gaps;
mod postgres_input;
mod postgres_remedies;
mod rabbitmq;
mod released;
mod sites;
mod sql;
mod sql_connections;
mod sql_kills;
mod sql_speed;
mod tunnel;
