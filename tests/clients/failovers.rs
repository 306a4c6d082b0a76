//! Clients of Java and Go against memcached as the control, a node, a proxy, and a cluster in which
//! a primary is killed.
//!
//! The arguments of such a program are a port, and the number of nodes that it must discover there,
//! or 0. It writes records and prints `ready`. After the end of its input, it reads and writes them
//! again until that succeeds, and prints `ok`. No read may return another value.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use ringcache_test_support::cluster::Cluster;

use crate::cluster::through_proxy;
use crate::server::{Server, skip};
use crate::{peers, script};

#[test]
fn xmemcached_folsom_and_elasticache() {
    let jars = peers().join("java-clients");
    if !jars.is_dir() {
        return skip("no clients from Maven Central");
    }
    in_all_setups(|| {
        let mut command = Command::new("java");
        command.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(jars.join("*"));
        command.arg(script("java/failover_clients.java"));
        command
    });
}

#[test]
fn dskit() {
    let Some(command) = crate::scripts::dskit() else { return };
    in_all_setups(|| Command::new(command.get_program()));
}

fn in_all_setups(program: impl Fn() -> Command) {
    match Server::memcached(&[]) {
        Some(control) => run(program(), (control.port(), 0), || {}),
        None => skip("no memcached"),
    }
    let node = Server::ringcached(&["-t", "2"]);
    run(program(), (node.port(), 0), || {});
    through_proxy(Server::ringcached, |proxy| run(program(), (proxy.port(), 1), || {}));

    let flags = ["-t", "1", "--replicas", "1", "--replication-mode", "semi-sync"];
    let mut cluster = Cluster::formed(4, &flags);
    cluster.await_healthy().expect("all nodes run");
    let groups = cluster.groups().expect("it is formed");
    let port = cluster.node(groups[0][0]).port();
    run(program(), (port, groups.len()), || cluster.kill(groups[1][0]));
}

fn run(mut program: Command, (port, discovered): (u16, usize), disturb: impl FnOnce()) {
    program.args([port.to_string(), discovered.to_string()]);
    let mut child =
        program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let mut next = || lines.next().and_then(Result::ok).unwrap_or_default();
    let first = next();
    if first == "ready" {
        disturb();
    }
    drop(child.stdin.take());
    let (last, status) = (next(), child.wait().expect("it was started"));
    assert_eq!((&*first, &*last, status.code()), ("ready", "ok", Some(0)), "{program:?}");
}
