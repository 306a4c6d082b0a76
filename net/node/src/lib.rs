//! The server of a Ringcache node: io_uring, protocols, sessions, workers and replication.
//!
//! Data flows one way: socket -> session -> shard -> session -> socket. `docs/ARCHITECTURE.md` says
//! where to start reading.
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! limits retry identity machine log     limits, and modules that use no others
//! threads channel                       threads, and messages between them
//! files socket_file                     files that other processes may use too
//! clock allowance counters mesh tasks   what workers share with each other and with other threads
//! traffic                               sampled requests: the load of slots, and hot keys
//! options backup_state clients routes routing           state that workers read
//! auth tls certificates peer            who may connect, and encryption
//! cluster forwarding upstream           other nodes, and the server of `--warm-from`
//! config                                the command line, as the options of the modules above
//! shared node                           the state that all workers share
//! stats health readings node_control    what clients can see and change of a node
//! backup                                backup files of a running node
//! worker                                the loop that serves connections
//! admin                                 the commands of operators
//! http                                  metrics, probes and the live page
//! server                                starts and stops everything
//! main ringctl                          the programs
//! ```

#![forbid(unsafe_code)]

pub mod admin;
pub mod allowance;
pub mod auth;
pub mod backup;
pub mod backup_state;
pub mod certificates;
pub mod channel;
pub mod clients;
pub mod clock;
pub mod cluster;
pub mod config;
pub mod counters;
pub mod files;
pub mod forwarding;
pub mod health;
pub mod http;
pub mod identity;
pub mod limits;
pub mod log;
pub mod machine;
pub mod mesh;
pub mod node;
mod node_control;
pub mod options;
pub mod peer;
mod readings;
pub mod retry;
pub mod routes;
pub mod routing;
pub mod server;
pub mod shared;
pub mod socket_file;
pub mod stats;
pub mod tasks;
mod threads;
pub mod tls;
pub mod traffic;
pub mod upstream;
pub mod worker;
