//! Each script in `hashing/` takes a value of `--client-hashing` and a list of servers, and stores
//! 1,000 keys.

use std::path::Path;
use std::process::Command;

use ringcache_test_support::cluster::Cluster;

use crate::script;
use crate::scripts::{go, python_with, succeeds};
use crate::server::{run, skip};

fn assert_no_hops(clients: &[(&str, usize)], command: impl Fn() -> Command) {
    for &(name, servers) in clients {
        let mut nodes = Cluster::hashing(servers, (name, servers), &["-t", "1"]);
        nodes.form();
        let output = run(command().arg(name).args(nodes.client_list(servers).split(',')));
        let records: u64 = nodes.running().map(|node| node.stat_number("curr_items")).sum();
        assert_eq!((records, nodes.forwarded()), (1000, 0), "{name}: {output:?}");
    }
}

fn with_script(mut command: Command, arguments: &[&str], extension: &str) -> Command {
    command.args(arguments).arg(script(&format!("hashing/store.{extension}")));
    command
}

#[test]
fn python() {
    let Some(python) = python_with("pymemcache, pylibmc") else { return };
    let clients = [
        ("pymemcache", 8),
        ("pymemcache-bytes", 3),
        ("libmemcached", 3),
        ("libmemcached-consistent", 4),
        ("libmemcached-ketama", 3),
    ];
    assert_no_hops(&clients, || with_script(Command::new(&python), &[], "py"));
}

#[test]
fn php() {
    if !succeeds(Command::new("php").args(["--ri", "memcached"])) {
        return skip("no PHP with memcached");
    }
    let clients = [("libmemcached", 5), ("libmemcached-consistent", 3), ("libmemcached-ketama", 7)];
    assert_no_hops(&clients, || with_script(Command::new("php"), &[], "php"));
}

#[test]
fn dalli() {
    if !succeeds(Command::new("ruby").args(["-e", "require 'dalli'"])) {
        return skip("no Ruby with Dalli");
    }
    assert_no_hops(&[("dalli", 6)], || with_script(Command::new("ruby"), &[], "rb"));
}

#[test]
fn gomemcache() {
    if !succeeds(&mut with_script(go(), &["build", "-o", "/dev/null"], "go")) {
        return skip("no Go with gomemcache");
    }
    assert_no_hops(&[("gomemcache", 7)], || with_script(go(), &["run"], "go"));
}

#[test]
fn spymemcached() {
    let library = "/usr/share/java/spymemcached.jar";
    if !Path::new(library).is_file() || !succeeds(Command::new("javac").arg("-version")) {
        return skip("no Java with spymemcached");
    }
    let clients = [("spymemcached", 3), ("spymemcached-ketama", 5)];
    assert_no_hops(&clients, || with_script(Command::new("java"), &["-cp", library], "java"));
}
