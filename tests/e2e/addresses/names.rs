//! Names and IP addresses that change, are shared, or come late. Each test runs itself again in
//! namespaces, with a hosts file of its own and no network.

use std::fs;
use std::process::Command;
use std::time::Duration;

use ringcache_test_support::process::Process;
use ringcache_test_support::text;
use serde_json::Value;

use super::{assert_filled, discover, fill};
use crate::certificates::Authority;
use crate::server::{
    Connection, Directory, ServerAddress, in_namespace, ringcached_command, ringctl_path, run,
    run_within,
};
use crate::wait::await_that;

/// Returns true inside the namespaces. Outside, runs the current test in them.
fn is_isolated() -> bool {
    const IS_ISOLATED: &str = "RINGCACHE_TEST_IS_ISOLATED";
    if std::env::var_os(IS_ISOLATED).is_some() {
        return true;
    }
    let directory = Directory::create();
    let setup = format!(
        "ip link set lo up; ip address add 10.0.0.1/32 dev lo; cd {}; : >hosts; \
         echo 'hosts: files' >nsswitch; mount --bind hosts /etc/hosts; \
         mount --bind nsswitch /etc/nsswitch.conf; cd - >/dev/null",
        directory.path().display()
    );
    let Some(mut test) = in_namespace("-nm", &setup) else { return false };
    test.arg(std::env::current_exe().expect("Linux has /proc/self/exe"));
    test.args(["--exact", std::thread::current().name().expect("tests have names")]);
    test.env(IS_ISOLATED, "1").env("RESOLV_MULTI", "on");
    let output = text(&run_within(Duration::from_secs(120), &mut test).stdout);
    assert!(output.contains("ok. 1 passed"), "{output}");
    false
}

fn set_hosts(lines: &str) {
    fs::write("/etc/hosts", lines).expect("it is the test's own file");
}

fn shell(script: &str) {
    assert!(run(Command::new("sh").args(["-ec", script])).status.success(), "{script}");
}

/// A node that listens where its flags say.
struct NamedNode {
    process: Process,
    directory: Directory,
}

impl NamedNode {
    fn start(flags: &str) -> Self {
        let directory = Directory::create();
        let path = |name| directory.path().join(name);
        fs::write(path("secret"), "the secret of a test").expect("the folder is new");
        let mut command = ringcached_command();
        command.args(["-t", "1", "-v"]).args(flags.split(' '));
        command.arg("--replication-secret").arg(path("secret"));
        command.arg("--admin-socket").arg(path("admin")).arg("--cluster-dir").arg(path("state"));
        Self { process: Process::spawn(directory.path(), command), directory }
    }

    /// Null until the node has started.
    fn status(&self) -> Value {
        let mut command = Command::new(ringctl_path());
        command.arg("--socket").arg(self.directory.path().join("admin"));
        let output = run(command.args(["cluster", "status", "--json"]));
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    fn await_members(&self, expected: &[&str]) {
        await_that(&format!("the members are {expected:?}"), || {
            let status = self.status();
            let nodes = status["nodes"].as_array().into_iter().flatten();
            let up = nodes.filter(|node| node["is_up"] == true);
            let mut addresses: Vec<_> = up.filter_map(|node| node["address"].as_str()).collect();
            addresses.sort_unstable();
            addresses == expected
        });
    }

    fn await_reason(&self, reason: &str) {
        await_that(reason, || self.status()["waits_for"].to_string().contains(reason));
    }
}

fn connect() -> Connection {
    Connection::open(&ServerAddress::Tcp(([127, 0, 0, 1], 11211).into())).expect("the node listens")
}

#[test]
fn one_name_and_its_certificate_serve_all_nodes() {
    if !is_isolated() {
        return;
    }
    let authority = Authority::create();
    authority.install(&authority.sign_for("cache"));
    let flags = "--cluster cache:12211 --cluster-size 2 ".to_owned();
    let flags = flags + &authority.link_flags().join(" ");
    let nodes = [1, 2].map(|host| NamedNode::start(&format!("-l 127.0.0.{host} {flags}")));
    nodes[0].await_reason("no address yet");
    set_hosts("127.0.0.1 cache\n");
    nodes[0].await_reason("1 of the 2 addresses");
    nodes[1].await_reason("not to this node");
    set_hosts("127.0.0.2 cache\n127.0.0.1 cache\n");
    nodes.iter().for_each(|node| node.await_members(&["127.0.0.1:12211", "127.0.0.2:12211"]));
    fill(&mut connect());
}

#[test]
fn a_name_of_several_machines_is_refused_in_a_list() {
    if !is_isolated() {
        return;
    }
    set_hosts("10.0.0.1 cache\n10.0.0.2 cache\n");
    let mut node = NamedNode::start("--cluster cache:12211,10.0.0.3:12211");
    node.process.wait();
    let log = node.process.log();
    assert!(log.contains("cache:12211 has the addresses of several machines"), "{log}");
}

/// Goal: a name that Debian maps to 127.0.1.1 is announced to nodes, but its address to nobody.
#[test]
fn a_node_takes_its_name_when_that_resolves() {
    if !is_isolated() {
        return;
    }
    let list = "--cluster late:12211,10.0.0.1:12212";
    let nodes = [11211, 11212].map(|port| NamedNode::start(&format!("-p {port} {list}")));
    nodes[1].await_reason("no response from late:12211");
    set_hosts("127.0.1.1 late\n");
    nodes.iter().for_each(|node| node.await_members(&["10.0.0.1:12212", "late:12211"]));
    let mut client = connect();
    fill(&mut client);
    await_that("clients get its address", || discover(&mut client).contains("late|10.0.0.1|11211"));
}

#[test]
fn a_node_follows_the_address_of_its_machine_even_if_any_can_be_bound() {
    if !is_isolated() {
        return;
    }
    shell("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind");
    let stranger = NamedNode::start("-p 11213 --cluster 10.0.0.9:12213");
    stranger.await_reason("no response from 10.0.0.9:12213");
    let node = NamedNode::start("--cluster 10.0.0.1:12211");
    node.await_members(&["10.0.0.1:12211"]);
    let mut client = connect();
    fill(&mut client);
    shell("ip address add 10.0.0.5/32 dev lo; ip address del 10.0.0.1/32 dev lo");
    node.await_members(&["10.0.0.5:12211"]);
    await_that("clients get the new address", || discover(&mut client).starts_with("10.0.0.5|"));
    assert_filled(&mut client);
}
