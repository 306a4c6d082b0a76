//! The live page in a browser, its data, and `ringctl top`.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use ringcache_monitor::{key_text, units};
use ringcache_node::peer::PeerStream;
use ringcache_node::peer::credentials::Credentials;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::http::get;
use ringcache_test_support::text;
use serde_json::{Value, json};

use crate::server::{
    Directory, Server, peer_program, ringcached_path, ringctl_path, run_within, skip,
};
use crate::wait::await_value;

/// `tests/page/page.js` has the steps.
#[test]
fn a_browser_shows_a_move_and_a_failover() {
    let (Some(node), Some(chromium)) = (peer_program("node"), peer_program("chromium")) else {
        return;
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let peers =
        std::env::var_os("RINGCACHE_PEERS").map_or(root.join("target/peers"), PathBuf::from);
    if !peers.join("node_modules/playwright-core").is_dir() {
        return skip("no playwright-core");
    }
    let mut command = Command::new(node);
    command.arg(root.join("tests/page/page.js")).env("NODE_PATH", peers.join("node_modules"));
    command.arg("--ringcached").arg(ringcached_path()).arg("--chromium").arg(chromium);
    command.arg("--texts").arg(texts_of_ringctl().to_string());
    let output = run_within(Duration::from_secs(600), &mut command);
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

/// Numbers and keys that the page must write like `ringctl`: a function, its argument and its text.
fn texts_of_ringctl() -> Value {
    let mut texts = Vec::new();
    for value in [0.0, 0.4, 0.0625, 2.5, 12.0, 999.4, 999.5, 1250.0, 1280.0, 99_950.0, 6.4e7, 5e15]
    {
        texts.push(json!(["count", value, units::count(value)]));
        texts.push(json!(["bytes", value, units::bytes(value)]));
        texts.push(json!(["micros", value, units::micros(value)]));
        texts.push(json!(["percent", value % 2.0, units::percent(value % 2.0)]));
    }
    for value in [0, 119, 120, 7199, 7200, 172_799, 172_800] {
        texts.push(json!(["seconds", value, units::seconds(value)]));
    }
    let valid = "größe 用户 हिन्दी 🙂 \\x41%41 \u{301}e\u{301}\u{9b}\u{a0}\u{202e}\u{3164}\u{feff}";
    for key in [valid.as_bytes(), b"\xff\xc3\xc3\xa9\xe2\x80a\xc0\x80\xed\xa0\x80\x1b\x7f"] {
        let escaped = key_text::escape(key);
        texts.push(json!(["readable", escaped, key_text::readable(&escaped)]));
    }
    texts.into()
}

#[test]
fn keys_are_hidden_if_clients_may_not_list_them() {
    for (flag, shows_keys) in [("-v", true), ("-X", false), ("-W", false)] {
        let server = Server::ringcached(&["--http", "-1", flag]);
        let mut client = server.connect();
        let overview = || {
            client.ask(&format!("get{}", " session:4711".repeat(2000)));
            get(&server, "/api/overview", &[]).1
        };
        let overview = await_value(overview, |overview| overview.contains(r#""hot_slots":[{"#));
        assert_eq!(overview.contains("session:4711"), shows_keys, "{flag}");
        assert_eq!(overview.contains(r#""session:""#), shows_keys, "{flag}");
    }
}

/// Goal: the connection for reports, which needs no secret on loopback, cannot change a node.
#[test]
fn other_nodes_may_only_read() {
    let nodes = Cluster::formed(1, &[]);
    let hello = Hello {
        node: 1,
        incarnation: 0,
        number: 0,
        purpose: Purpose::Monitoring,
        shards: 0,
        shard: 0,
        nonce: [0; 32],
    };
    let (mut stream, _) =
        PeerStream::dial(&nodes.list(1), hello, &Credentials::default()).expect("no secret");
    stream
        .write_all(b"{\"command\":\"cluster_set\",\"name\":\"replicas\",\"value\":\"1\"}\n")
        .expect("it is open");
    let mut reply = [0; 17];
    stream.read_exact(&mut reply).expect("a reply");
    assert_eq!(text(&reply), r#"{"event":"failed""#);
}

#[test]
fn top_shows_all_nodes_without_http() {
    let mut nodes = Cluster::formed(3, &["-t", "1"]);
    let (key, address) = (nodes.key_of(2), format!("127.0.0.1:{}", nodes.ports[2]));
    let mut client = nodes.node(2).connect();
    let top = |nodes: &Cluster| text(&nodes.node(0).ringctl(&["top"]).stdout);
    let top_under_load = || {
        client.ask(&format!("get{}", format!(" {key}").repeat(20_000)));
        top(&nodes)
    };
    let is_hot = |line: &str| line.starts_with(&key) && line.contains(&address);
    await_value(top_under_load, |top| top.contains("Healthy") && top.lines().any(is_hot));
    nodes.kill(2);
    await_value(|| top(&nodes), |top| top.contains(&format!("{address} went down.")));
}

#[test]
fn top_survives_its_node_and_restores_the_terminal() {
    let Some(script) = peer_program("script") else { return };
    let (node, directory) = (Server::ringcached(&[]), Directory::create());
    let line = format!(
        "'{}' --socket '{}' top && stty -a",
        ringctl_path().display(),
        node.admin.socket().display()
    );
    let log = directory.path().join("screen");
    let mut command = Command::new(script);
    command
        .args(["--flush", "--command", &line])
        .arg(&log)
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut terminal = command.spawn().expect("it is installed");
    let await_text = |part| {
        await_value(
            || text(&std::fs::read(&log).unwrap_or_default()),
            |screen| screen.contains(part),
        )
    };
    await_text("Healthy");
    drop(node);
    await_text("OUT OF DATE");
    terminal.stdin.as_ref().expect("a pipe").write_all(b"q").expect("it runs");
    assert!(await_text(" icanon").contains("\x1b[?1049l"));
    assert!(terminal.wait().expect("it is a child process").success());
}
