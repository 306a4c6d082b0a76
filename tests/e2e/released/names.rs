//! No released JSON field, statistic, metric, label or HTTP route of a running node disappears.
//!
//! These tests only collect names. A command that fails shows up as the names that it lacks.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::http::exchange;
use ringcache_test_support::records::{await_complete_copy, write_some};
use ringcache_test_support::text;
use serde_json::{Map, Value};

use super::list::NameList;
use crate::certificates::Authority;
use crate::ports::free_port;
use crate::server::{Connection, Directory, Server, ServerAddress, ringctl_path};
use crate::wait::await_that;

const ROUTES: [&str; 5] = ["/", "/api/overview", "/healthz", "/metrics", "/readyz"];

/// Collects the names that one node shows. `role` starts the context of each name.
struct Observer<'a> {
    list: &'a mut NameList,
    node: &'a Server,
    role: &'a str,
}

impl Observer<'_> {
    /// Runs `ringctl --json COMMAND ARGUMENTS` once.
    fn run(&mut self, command: &str, arguments: &[&str]) {
        let context = format!("{} ringctl {command}", self.role);
        self.list.add_json(&context, &json(self.node, command, arguments));
    }

    /// Like [`Observer::run`], for a command that prints the status of the cluster. Its nested
    /// fields depend on the moment, and are those of `cluster status`.
    fn change_cluster(&mut self, command: &str, arguments: &[&str]) {
        let result: Map<String, Value> =
            serde_json::from_str(&json(self.node, command, arguments)).unwrap_or_default();
        let context = format!("{} ringctl {command}", self.role);
        result.keys().for_each(|field| self.list.add(&context, &format!(".{field}")));
    }

    /// Repeats a command without effects until it has shown all its fields.
    fn poll(&mut self, command: &str) {
        self.list.await_all(&format!("{} ringctl {command}", self.role), |list| {
            send_requests(self.node);
            Observer { list, ..*self }.run(command, &[]);
        });
    }

    fn watch(&mut self) {
        let mut command = Command::new(ringctl_path());
        command.arg("--socket").arg(self.node.admin.socket()).args(["--json", "watch"]);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("ringctl was built");
        let first = BufReader::new(child.stdout.take().expect("a pipe")).lines().next();
        child.kill().expect("a child process");
        child.wait().expect("a child process");
        let first = first.and_then(Result::ok).unwrap_or_default();
        self.list.add_json(&format!("{} ringctl watch", self.role), &first);
    }

    fn stats(&mut self, command: &str) {
        add_stats(self.list, self.role, self.node.connect(), command);
    }

    /// Looks at everything that all kinds of nodes have.
    fn look(&mut self) {
        self.poll("status");
        self.poll("top");
        self.stats("stats");
        self.stats("stats replication");
        let (server, role) = (&self.node, self.role);
        let Some(&port) = server.launch.listed_ports("HTTP INET: ").first() else { return };
        let get = |path: &str| exchange(port, &format!("GET {path} HTTP/1.0\r\n\r\n"));
        let routes = format!("{role} HTTP");
        self.list.await_all(&routes, |list| {
            let paths = list.missing(&routes).into_iter().chain(ROUTES.map(str::to_owned));
            paths.filter(|path| get(path).0 == 200).for_each(|path| list.add(&routes, &path));
        });
        let overview = format!("{role} /api/overview");
        self.list.await_all(&overview, |list| {
            send_requests(server);
            list.add_json(&overview, &get("/api/overview").1);
        });
        let metrics = format!("{role} /metrics");
        self.list.await_all(&metrics, |list| list.add_metrics(&metrics, &get("/metrics").1));
    }
}

fn add_stats(list: &mut NameList, role: &str, mut connection: Connection, command: &str) {
    connection.send(format!("{command}\r\nmn\r\n"));
    let reply = text(&connection.receive_until(b"MN\r\n"));
    for name in reply.lines().filter_map(|line| line.strip_prefix("STAT ")?.split(' ').next()) {
        // Numbers of size classes and of descriptors.
        let parts = name.split(':').map(|part| part.parse::<u32>().map_or(part, |_| "N"));
        list.add(&format!("{role} {command}"), &parts.collect::<Vec<_>>().join(":"));
    }
}

fn json(node: &Server, command: &str, arguments: &[&str]) -> String {
    let words = ["--json"].into_iter().chain(command.split(' ')).chain(arguments.iter().copied());
    text(&node.ringctl(&words.collect::<Vec<_>>()).stdout)
}

/// Sends enough requests for a key to be sampled.
fn send_requests(server: &Server) {
    let mut connection = server.connect();
    connection.send("mg hot:key q\r\n".repeat(500) + "mn\r\n");
    connection.receive_until(b"MN\r\n");
}

/// Corrupts a record with client flags in a memory file, so that a comparison shows a difference.
fn change_version(memory: &Path, key: &[u8]) {
    const KEY_AT: usize = 32;
    let file = File::options().read(true).write(true).open(memory).expect("a memory file");
    let mut bytes = vec![0; 8 << 20];
    file.read_exact_at(&mut bytes, 0).expect("a readable file");
    // The file can also have dead copies of the record.
    for at in memchr::memmem::find_iter(&bytes, key).map(|at| at - KEY_AT) {
        let version = u64::from_le_bytes(*bytes[at..].first_chunk().expect("eight bytes"));
        file.write_all_at(&(version - 64).to_le_bytes(), at as u64).expect("a writable file");
    }
}

#[test]
fn no_name_of_a_single_node_disappears() {
    let mut list = NameList::read("single-node.txt");
    let upstream = Server::ringcached(&["-t", "1"]);
    let from = format!("127.0.0.1:{}", upstream.port());
    let flags = ["--http", "-1", "--log-changes", "-o", "track_sizes", "--warm-from", &from];
    let node = Server::ringcached(&[&flags[..], &["-t", "2", "-U", "-1"]].concat());
    let mut client = node.connect();
    write_some(&mut client, 0, 100);
    assert_eq!(client.ask("delete key99"), "DELETED");
    let mut observer = Observer { list: &mut list, node: &node, role: "node" };

    let directory = Directory::create();
    let [full, changes] = ["full", "changes"].map(|name| directory.path().join(name));
    let [full, changes] = [&full, &changes].map(|path| path.to_str().expect("UTF-8"));
    observer.run("backup", &[full]);
    observer.run("backup", &[changes, "--since", full]);
    observer.run("restore", &[full, changes]);
    let bytes = std::fs::read(full).expect("the backup was written");
    std::fs::write(full, &bytes[..bytes.len() - 100]).expect("a writable file");
    observer.run("restore --salvage", &[full]);
    observer.run("promote", &[]);
    observer.run("keys", &["--limit", "5"]);
    for key in ["key98", "key99", "unknown"] {
        observer.run("explain-miss", &[key]);
    }
    observer.poll("hot");
    observer.watch();
    observer.look();
    for group in ["settings", "items", "slabs", "sizes", "conns"] {
        observer.stats(&format!("stats {group}"));
    }
    list.finish();
}

#[test]
fn no_name_of_a_node_with_tls_disappears() {
    let mut list = NameList::read("tls.txt");
    let (authority, port) = (Authority::create(), free_port());
    authority.install(&authority.sign());
    let _server =
        authority.server("ssl_session_cache", &["-l", &format!("notls:127.0.0.1:{port}")]);
    let plain = ServerAddress::Tcp(([127, 0, 0, 1], port).into());
    for command in ["stats", "stats settings"] {
        add_stats(&mut list, "node", Connection::open(&plain).expect("an open port"), command);
    }
    list.finish();
}

#[test]
fn no_name_of_a_primary_or_replica_disappears() {
    let mut list = NameList::read("replication.txt");
    let primary = Server::primary(&["--http", "-1", "-t", "2"]);
    write_some(&mut primary.connect(), 0, 100);
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let flags = ["--http", "-1", "-t", "2", "-e", memory.to_str().expect("UTF-8")];
    let replica = Server::replica_of(primary.replication_port(), &flags);
    await_complete_copy(&primary, &replica);
    Observer { list: &mut list, node: &primary, role: "primary" }.look();
    let mut observer = Observer { list: &mut list, node: &replica, role: "replica" };
    observer.look();

    // The replica repairs the record as soon as it notices the change.
    observer.list.await_all("replica ringctl verify", |list| {
        change_version(&memory, b"key98");
        Observer { list, node: &replica, role: "replica" }.run("verify", &[]);
    });
    observer.run("promote", &[]);
    let of = format!("127.0.0.1:{}", replica.replication_port());
    let mut observer = Observer { list: &mut list, node: &primary, role: "primary" };
    observer.run("demote", &["--of", &of]);
    observer.run("replicate", &[&of]);
    list.finish();
}

#[test]
fn no_name_of_a_cluster_disappears() {
    let mut list = NameList::read("cluster.txt");
    let nodes = Cluster::formed(4, &["--http", "-1", "--replicas", "1", "-t", "1"]);
    nodes.running().for_each(ringcache_test_support::http::await_ready);
    let groups = status(nodes.node(0))["groups"].take();
    let [from, to] = [0, 1].map(|at| groups[at]["primary"].as_str().expect("an address"));
    let at = (0..4).find(|at| nodes.address(*at) == to).expect("a node of the cluster");
    let node = nodes.node(at);
    let mut client = node.connect();
    for key in 0..160 {
        let set = format!("set key{key} 0 0 200000\r\n{}", "v".repeat(200_000));
        await_that("the key is stored", || client.ask(&set) == "STORED");
    }
    let mut observer = Observer { list: &mut list, node, role: "cluster" };
    observer.run("cluster explain", &["key1"]);
    observer.run("cluster set", &["balance", "off"]);
    observer.run("keys", &["--limit", "5"]);
    observer.run("explain-miss", &["key1"]);
    observer.poll("cluster hot");
    observer.run("cluster drain --dry-run", &[from]);
    let slots = groups[0]["ranges"][0].as_str().expect("a range of slots");
    observer.run("cluster move --dry-run", &[slots, to]);
    let one_slot = slots.split('-').next().unwrap_or_default();
    let settings = status(node)["settings"].take();

    // At this rate, the move lasts while the names that describe it are collected.
    std::thread::scope(|scope| {
        scope.spawn(|| json(node, "cluster move", &[slots, to, "--move-rate", "1"]));
        await_that("the move has begun", || status(node)["settings"] != settings);
        observer.poll("cluster status");
        observer.look();
        observer.change_cluster("cluster cancel", &[]);
    });
    observer.change_cluster("cluster move", &[one_slot, to, "--move-rate", "0"]);
    observer.change_cluster("cluster unpin", &[slots]);
    observer.change_cluster("cluster drain", &[from]);
    observer.change_cluster("cluster drain --cancel", &[from]);
    observer.run("cluster stop", &["--force"]);
    list.finish();
}

#[test]
fn no_name_of_a_cluster_without_a_majority_disappears() {
    let mut list = NameList::read("broken-cluster.txt");
    let mut nodes = Cluster::new(3, &["-t", "1"]);
    nodes.start(0);
    Observer { list: &mut list, node: nodes.node(0), role: "forming" }.run("cluster status", &[]);
    (1..3).for_each(|at| nodes.start(at));
    nodes.await_that("the cluster is formed", |status| status["slots_without_group"] == 0);
    (1..3).for_each(|at| nodes.kill(at));
    nodes.await_that("the majority is lost", |status| status["has_majority"] == false);
    // Without requests, which would wait for the missing nodes.
    let (node, top) = (nodes.node(0), "alone ringctl top");
    list.await_all(top, |list| list.add_json(top, &json(node, "top", &[])));
    let mut observer = Observer { list: &mut list, node, role: "alone" };
    observer.change_cluster("cluster recover", &[]);
    list.finish();
}
