//! Third-party memcached clients, used as in their documentation, against a node and a cluster.
//!
//! They need the node's programs: `cargo test --no-run && cargo test -p ringcache-client-tests`.
//!
//! Rust clients are dev-dependencies. `.ci/run peers` installs the others; those for Python and
//! Node go to the folder in `RINGCACHE_PEERS`, by default `target/peers`. A missing client is
//! reported, and is an error in CI. `docs/reference/clients.md` lists the tested versions.

/// Runs a test against a cluster of three nodes.
mod cluster;
/// The settings that the manual recommends, while a machine fails.
mod connecting;
/// Rust crates.
mod crates;
/// Clients of Java and Go, also during a failover.
mod failovers;
/// `--client-hashing` with each client that it names.
mod hashing;
/// The recipes for locks, and the lock classes of frameworks.
mod locks;
/// Clients in other languages, each with a script that uses it.
mod scripts;
/// The clients' own test suites, unchanged.
mod suites;

use ringcache_test_support::{certificates, server, wait};

use std::path::PathBuf;

use server::Directory;

/// Credentials for servers that require a login.
const USER: &str = "ann";
const PASSWORD: &str = "secret";

/// A file with one user.
fn users() -> (Directory, PathBuf) {
    let directory = Directory::create();
    let path = directory.path().join("users");
    std::fs::write(&path, format!("{USER}:{PASSWORD}\n")).expect("the directory was just created");
    (directory, path)
}

/// Folder with the installed clients of Python and Node, and with the unpacked suites.
fn peers() -> PathBuf {
    let built = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../target/peers");
    std::env::var_os("RINGCACHE_PEERS").map_or(built, PathBuf::from)
}

/// The path of a file in this folder.
fn script(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(name)
}
