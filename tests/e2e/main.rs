//! End-to-end tests: the built binary over real sockets, compared with expected bytes.
//!
//! They are one program, so that it links once and its tests run in parallel; the slowest are in
//! `tests/long`. Expected bytes are those of memcached 1.6.45. If a stock memcached is installed,
//! every transcript is also run against it.

/// Requests and their expected replies, over every transport and in fragments of every size.
mod transcript;

/// Where nodes run: their addresses, names, zones and directories.
mod addresses;
/// The admin socket and `ringctl`.
mod admin;
/// SASL, users of the text protocol, and their files.
mod auth;
/// The binary protocol.
mod binary;
/// `--check`, and a start with the files of a running server.
mod check;
/// System clocks that are wrong, or are set while nodes run.
mod clocks;
/// Nodes that form a cluster.
mod cluster;
/// The memory limit for unfinished requests and unread replies.
mod connection_memory;
/// The choice between io_uring and epoll, and nodes that have chosen differently.
mod drivers;
/// Dumps of all keys, which are complete and do not delay other clients.
mod dumps;
/// Primaries that restart without records, and their replicas.
mod empty_primary;
/// Links between nodes over TLS.
mod encrypted_links;
/// Invalid input and its error replies.
mod errors;
/// The secret seed of key hashes.
mod hash_seed;
/// The port of `--http`: probes, access and attacks.
mod http;
/// Hot keys, lists of keys, and why a key is missing.
mod inspection;
/// The writers of the test kit, which must notice wrong records.
mod kit;
/// Replicas that fall behind a full primary.
mod lagging_replicas;
/// Clusters of more than 64 nodes.
mod large;
/// Writes to the shards of sleeping workers.
mod lent_shards;
/// Many connections, too many, idle ones, and ones that never read.
mod limits;
/// Locks with fencing tokens.
mod locks;
/// Malformed requests, which are derived from valid ones.
mod malformed;
/// What fills the memory, and whether more would help.
mod memory_report;
/// The meta commands and their flags.
mod meta;
/// Certificates and keys as `openssl` writes them.
mod openssl;
/// A connection reads its own writes, whichever worker owns the key.
mod ordering;
/// A panic in one worker ends the process.
mod panic;
/// Several nodes that all accept writes.
mod peers;
/// The files and names of earlier releases.
mod released;
/// `ringctl` from another machine.
mod remote_operators;
/// Primaries and replicas: equal copies, promotions, semi-synchronous writes, and invalid
/// connections.
mod replication;
/// Stops, crashes and starts in any order.
mod restarts;
/// Corrupted memory is detected, and only costs the corrupted record.
mod scrubbing;
/// The directory and the bundles of `ringctl setup`.
mod setup;
/// SIGTERM, SIGINT and `shutdown`: pending replies are sent, and the exit code is 0.
mod shutdown;
/// Flags, exit codes, pid file, port file, socket mode.
mod startup;
/// What `ringctl` shows on a terminal, and the forms of keys and names that it accepts.
mod surroundings;
mod terminal;
/// The classic text commands.
mod text;
/// Encrypted connections.
mod tls;
/// Requests over UDP.
mod udp;
/// Unauthorized connections to the replication port.
mod untrusted_peers;
/// Nodes that replicate each other, and are stopped gracefully and restarted.
mod upgrades;
/// `--warm-from`: missing keys are fetched from another server.
mod upstream;
/// The comparison that precedes the end of each move.
mod verified_moves;
/// Comparing the records of two nodes with `ringctl verify`.
mod verify;
/// `-e`: records that survive a restart.
mod warm_restart;
/// Streams of events, and counts per prefix of keys.
mod warming;
mod watch;

use ringcache_test_support::{certificates, frames, ports, server, wait};
