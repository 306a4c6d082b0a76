//! `ringbench`: a load generator for memcached's protocols, with benchmarks and fault injection for
//! real server processes. `docs/benchmarks.md` describes the method and lists the results.
//!
//! Most commands report *rows*. A row is one named benchmark with its goals, selected with
//! `--rows`. The *floor* is a server without storage, which shows the cost of the sockets alone.
//!
//! Servers, clusters, checked writers and proxies come from the test kit in `tests/support`.
//!
//! The modules are layers. Each one may use only those before it:
//!
//! ```text
//! error random protocol schedule progress    errors, and modules that use no others
//! report plot process                        output, CPU time and memory
//! keys twitter values mix workload trace     which requests are sent
//! frames encoder reply                       requests as bytes, and bytes as replies
//! tls client                                 connections to servers
//! child servers                              server processes
//! figures reply_checker handshake_flood      the parts of a load, and its results
//! driver load                                the load generator
//! floor idle remote fill hits                commands with one measurement each
//! warm backup                                commands that restart a server
//! compare                                    rows, their reports, and comparisons of servers
//! attacks replicate regress faults           commands with rows, gates or faults
//! cluster                                    rows that disturb a cluster
//! cli main                                   the command line
//! ```

#![forbid(unsafe_code)]

mod attacks;
mod backup;
mod child;
pub mod cli;
mod client;
mod cluster;
mod compare;
mod driver;
mod encoder;
mod error;
mod faults;
mod figures;
mod fill;
mod floor;
mod frames;
mod handshake_flood;
mod hits;
mod idle;
mod keys;
mod load;
mod mix;
mod plot;
mod process;
mod progress;
mod protocol;
mod random;
mod regress;
mod remote;
mod replicate;
mod reply;
mod reply_checker;
mod report;
mod schedule;
mod servers;
mod tls;
mod trace;
mod twitter;
mod values;
mod warm;
mod workload;
