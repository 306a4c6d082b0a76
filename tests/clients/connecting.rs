//! The snippets of docs/connecting.md, as written but for their servers.
//!
//! Each program in `connecting/` uses one of them. It stores 400 values of 3,000 equal bytes and
//! prints `ready`. After the end of its input, it reads each once, and prints the number of hits.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;

use crate::script;
use crate::scripts::{go, python_with, succeeds};
use crate::server::{Directory, run, skip};

const PAGE: &str = include_str!("../../docs/connecting.md");
const SERVERS: [&str; 3] = ["a:11211", "b:11211", "c:11211"];
const KEYS: u64 = 400;

/// The text of a section.
fn section(title: &str) -> &'static str {
    PAGE.split("\n## ").find(|it| it.starts_with(title)).expect(title)
}

/// The first block of code in a section, with the addresses of these nodes.
fn snippet(title: &str, nodes: &Cluster) -> String {
    let block = section(title).split("```").nth(1).and_then(|it| it.split_once('\n'));
    let (code, list) = (block.expect("it has code").1, nodes.client_list(SERVERS.len()));
    let servers = SERVERS.into_iter().zip(list.split(','));
    servers.fold(code.to_owned(), |code, (name, address)| code.replace(name, address))
}

/// Three groups, with the `--client-hashing` that a section names.
fn cluster_of(title: &str) -> Cluster {
    let hashing =
        section(title).split("`--client-hashing ").nth(1).and_then(|it| it.split_once('`'));
    let listed = (hashing.expect("it names one").0, SERVERS.len());
    let mut nodes = Cluster::hashing(6, listed, &["-t", "1", "--replicas", "1", "--compress"]);
    nodes.form();
    nodes.node(0).control(&["cluster", "wait"]);
    nodes
}

/// `program` gets a folder and the snippet.
fn check(title: &str, program: impl FnOnce(&Directory, &str) -> Command) {
    let (mut nodes, folder) = (cluster_of(title), Directory::create());
    let mut command = program(&folder, &snippet(title, &nodes));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect(title);
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    assert_eq!(lines.next().expect(title).expect("text"), "ready");
    assert_eq!(nodes.forwarded(), 0, "the hashing differs");
    let sum = |name| nodes.running().map(|node| node.stat_number(name)).sum::<u64>();
    crate::wait::await_value(|| sum("curr_items"), |records| *records == 2 * KEYS);
    assert!(sum("bytes") >= 2 * KEYS * 3000, "the client has compressed");

    nodes.kill(1);
    std::thread::sleep(Duration::from_secs(2));
    nodes.await_groups("a replica takes over", Some(1), false);
    drop(child.stdin.take());
    let hits: u64 = lines.next().expect(title).expect("text").parse().expect("a number");
    assert!(child.wait().expect("it was started").success());
    println!("{title}: {hits} of {KEYS} hits");
    assert!(hits * 100 >= KEYS * 97, "{hits} of {KEYS} hits");
}

fn interpreted(program: impl AsRef<Path>, name: &str, snippet: &Path) -> Command {
    let mut command = Command::new(program.as_ref());
    command.arg(script(&format!("connecting/{name}"))).arg(snippet);
    command
}

fn source(name: &str) -> String {
    std::fs::read_to_string(script(&format!("connecting/{name}"))).expect(name)
}

#[test]
fn php() {
    if !succeeds(Command::new("php").args(["--ri", "memcached"])) {
        return skip("no PHP with memcached");
    }
    check("PHP", |folder, code| {
        interpreted("php", "requests.php", &folder.write("snippet", format!("<?php\n{code}")))
    });
}

#[test]
fn django() {
    let Some(python) = python_with("django, pymemcache") else { return };
    check("Django", |folder, code| interpreted(python, "views.py", &folder.write("snippet", code)));
}

#[test]
fn rails() {
    if !succeeds(Command::new("ruby").args(["-e", "require 'dalli'; require 'active_support'"])) {
        return skip("no Ruby with Dalli and Active Support");
    }
    check("Rails", |folder, code| interpreted("ruby", "store.rb", &folder.write("snippet", code)));
}

#[test]
fn gomemcache() {
    if !succeeds(go().args(["list", "github.com/bradfitz/gomemcache/memcache"])) {
        return skip("no Go with gomemcache");
    }
    check("Go", |folder, code| {
        let mut command = go();
        command.arg("run").arg(folder.write("main.go", source("main.go")));
        command.arg(folder.write("snippet.go", format!("package main\n{code}")));
        command
    });
}

#[test]
fn spymemcached() {
    let library = "/usr/share/java/spymemcached.jar";
    if !Path::new(library).is_file() || !succeeds(Command::new("javac").arg("-version")) {
        return skip("no Java with spymemcached");
    }
    check("Java", |folder, code| {
        let file = folder.write("Main.java", source("Main.java").replace("// The snippet.", code));
        let mut command = Command::new("java");
        command.args(["-cp", library]).arg(file);
        command
    });
}

#[test]
fn a_crowd_computes_a_missing_value_once() {
    let Some(python) = python_with("django, pymemcache") else { return };
    let (nodes, folder) = (cluster_of("Django"), Directory::create());
    let code = snippet("Django", &nodes) + &snippet("Preventing a stampede", &nodes);
    let output = run(interpreted(python, "views.py", &folder.write("snippet", code)).arg("crowd"));
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1 call, 20 values\n", "{output:?}");
}
