//! The server of a Ringcache node: it starts the workers of `net/worker`, and runs all other
//! threads. `docs/internals/architecture.md` says where to start reading.
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! limits retry machine log threads      limits, and modules that use no others
//! budget omissions                      the memory that a node needs, and what it lacks
//! slot_rule                             slots from the clients' hash
//! files socket_file                     files that other processes may use too
//! auth certificates peer                who may connect
//! upstream                              connects to a server of `--warm-from`
//! backup                                backup files of a running node
//! cluster proxy                         the threads of a member of a cluster, and of a proxy
//! config                                the command line, as the options of the other modules
//! decisions                             the options that the start has really granted
//! stats health readings                 reports about a running node
//! admin                                 the commands of operators
//! http                                  metrics, probes and the live page
//! node node_control                     the whole node, and the commands of clients to it
//! server                                starts and stops everything
//! main ringctl                          the programs
//! ```

#![forbid(unsafe_code)]

pub mod admin;
pub mod auth;
pub mod backup;
pub mod budget;
pub mod certificates;
pub mod cluster;
pub mod config;
pub mod decisions;
pub mod files;
pub mod health;
pub mod http;
pub mod limits;
pub mod log;
pub mod machine;
pub mod node;
mod node_control;
pub mod omissions;
pub mod peer;
pub mod proxy;
mod readings;
pub mod retry;
pub mod server;
mod slot_rule;
pub mod socket_file;
pub mod stats;
pub mod threads;
mod upstream;
