//! Caches that lack or refuse a command: `check` finds it, and says what follows.

use std::net::TcpStream;
use std::process::Command;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};
use serde_json::json;

use crate::cache_target::{apply, pipeline, set};
use crate::harness::{Bridge, Node, installed};

fn mirror(source: &Node, to: &str) -> String {
    format!("[pipeline.p]\n{}\n{to}", source.as_source(", follow = false"))
}

#[test]
fn a_refused_dump_is_announced_and_can_be_skipped() {
    let folder = Directory::create();
    let open = Node::start(&folder, &[]);
    let changes = [set("a:1", 1), json!({"event": "clear", "key": "a:"}), set("b", 1)];
    for flag in ["--disable-admin", "-X"] {
        let node = Node::start(&folder, &[flag]);
        let to = node.as_target();
        for command in ["check", "run"] {
            let log = Bridge::start_with(&folder, &mirror(&open, &to), &[command]).succeeds();
            assert!(log.contains("refuses to list") && log.contains("stops the bridge"), "{log}");
        }
        apply(&folder, &changes, &to).fails_with("start it without -X, --disable-admin");
        let log = apply(&folder, &changes, &format!("{to}\non_error = 'skip'")).succeeds();
        assert!(log.contains("skipped the delete of the keys `a:*`"), "{log}");
        assert!(node.connect().get("b").is_some());
    }
    let config = pipeline(&folder, &changes, &open.as_target());
    assert!(!Bridge::start_with(&folder, &config, &["check"]).succeeds().contains("WARN"));
    Bridge::start(&folder, &config).succeeds();
    assert_eq!(open.connect().get("a:1"), None);
}

#[test]
fn check_finds_a_replica_and_a_cache_without_cas() {
    let folder = Directory::create();
    let (primary, no_cas) = (Node::start(&folder, &[]), Node::start(&folder, &["-C"]));
    let replica = Node::start(&folder, &["--replica-of", &primary.link_address()]);
    let check = |to: &str| Bridge::start_with(&folder, &mirror(&primary, to), &["check"]);
    check(&no_cas.as_target()).fails_with("start it without -C");
    let small_cas = Node::start(&folder, &["--small-cas"]);
    check(&small_cas.as_target()).fails_with("start it without --small-cas");
    check(&replica.as_target()).fails_with("this node is a replica");
    check(&replica.as_target().replace(']', &format!(", '{}']", primary.address()))).succeeds();
}

#[test]
fn the_limits_of_memcached_are_named_or_avoided() {
    let Some(program) = installed("memcached") else { return };
    let (folder, port, mut command) = (Directory::create(), free_port(), Command::new(program));
    command.args(["-u", "nobody", "-l", "127.0.0.1", "-p", &port.to_string()]);
    let mut memcached = Process::spawn(folder.path(), command);
    memcached.wait_until_ready(|_| TcpStream::connect(("127.0.0.1", port)).is_ok());
    let to = format!("to = {{ type = 'cache', servers = ['127.0.0.1:{port}'] }}");
    let mut client = Connection::to_port(port);
    let changes = [
        json!({"key": "late", "value": "1", "expires": 4_000_000_000_u32}),
        json!({"key": "a: b\r\nEN", "value": "1"}),
        json!({"event": "clear", "key": "a:"}),
    ];
    assert!(apply(&folder, &changes, &to).succeeds().contains("19 January 2038"));
    assert!(client.get("late").is_some());
    assert_eq!(client.ask("mg YTogYg0KRU4= b"), "EN");
    if client.ask("mg late E1").starts_with("CLIENT_ERROR") {
        apply(&folder, &[set("k", 1)], &to).fails_with("memcached 1.6.27 or later");
        let config = mirror(&Node::start(&folder, &[]), &to);
        Bridge::start_with(&folder, &config, &["check"]).fails_with("memcached 1.6.27 or later");
    }
}
