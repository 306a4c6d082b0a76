//! Each script in `hashing/` takes a value of `--client-hashing` and a list of servers, and stores
//! 1,000 keys.

use std::path::Path;
use std::process::Command;

use ringcache_test_support::cluster::Cluster;

use crate::connecting::application::WebProcess;
use crate::script;
use crate::scripts::{dskit, go, python_with, succeeds};
use crate::server::{Listen, run, skip};
use crate::wait::await_that;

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

/// A process of dskit that lists the first `servers` nodes, in another order than their flags.
fn dskit_for(nodes: &Cluster, servers: usize) -> Option<WebProcess> {
    let list = Vec::from_iter(nodes.client_list(servers).rsplit(',')).join(",");
    let mut command = dskit()?;
    command.args(["-addresses", &list, "-timeout=20s", "-connect-timeout=20s"]);
    Some(WebProcess::start(command))
}

fn keys() -> impl Iterator<Item = String> {
    (0..1000).map(|number| format!("user:{number}"))
}

#[test]
fn dskit_takes_no_hop() {
    for servers in 3..=8 {
        let mut nodes = Cluster::hashing(servers, ("jump", servers), &["-t", "1"]);
        let Some(mut client) = dskit_for(&nodes, servers) else { return };
        nodes.form();
        keys().for_each(|key| _ = client.request("set", &key, "v"));
        let records: u64 = nodes.running().map(|node| node.stat_number("curr_items")).sum();
        assert_eq!((records, nodes.forwarded()), (1000, 0), "{servers} servers");
    }
}

#[test]
fn dskit_gets_no_miss_and_no_stale_value_while_servers_are_added() {
    let mut nodes = Cluster::hashing(8, ("jump", 3), &["-t", "1"]);
    // The clients sort their list, and only a server at its end moves few keys.
    nodes.nodes.sort_by_key(|node| match node.launch.listen {
        Listen::Port(port) => port,
        _ => unreachable!("listed nodes have fixed ports"),
    });
    nodes.place_for("jump", 3);
    let Some(mut old) = dskit_for(&nodes, 3) else { return };
    nodes.form_first(3);
    keys().for_each(|key| _ = old.request("set", &key, "0"));
    let mut version = 0;
    for servers in 4..=8 {
        nodes.place_for("jump", servers);
        nodes.start_with(servers - 1, &nodes.list(3));
        nodes.await_that("it has joined", |status| status["nodes"][servers - 1].is_object());
        nodes.set("client-servers", &nodes.client_list(servers));
        let mut new = dskit_for(&nodes, servers).expect("it was there before");
        await_that("at most 3 % take a hop", || {
            for key in keys() {
                assert_eq!(new.request("get", &key, "-"), Some(version.to_string()), "{key}");
                old.request("set", &key, &(version + 1).to_string());
            }
            version += 1;
            let before = nodes.forwarded();
            keys().for_each(|key| _ = new.request("get", &key, "-"));
            nodes.forwarded() - before <= 30
        });
        old = new;
    }
}
