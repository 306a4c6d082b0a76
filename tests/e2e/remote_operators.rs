//! `ringctl` from another machine, over the replication port: only operators with valid credentials
//! are admitted.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Command, Output, Stdio};

use ringcache_node::peer::PeerStream;
use ringcache_node::peer::credentials::Credentials;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_test_support::records::{await_equal, write_some};
use ringcache_test_support::text;
use serde_json::Value;

use crate::admin::admitted_operators;
use crate::certificates::Authority;
use crate::ports::free_port;
use crate::server::{Directory, REPLY_TIMEOUT, Server, ringctl_path};
use crate::wait::await_that;

/// Runs `ringctl` for the node with that replication port.
fn ringctl(port: u16, arguments: &[&str]) -> Output {
    let host = format!("127.0.0.1:{port}");
    let mut command = Command::new(ringctl_path());
    command.args(["--host", &host]).args(arguments).output().expect("ringctl was built")
}

/// Runs a command that must succeed. Returns its output.
fn ask(port: u16, arguments: &[&str]) -> Value {
    let output = ringctl(port, &[&["--json"], arguments].concat());
    assert_eq!(output.status.code(), Some(0), "{arguments:?}: {}", text(&output.stdout));
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Runs a command that must fail. Returns its exit code and its error, which is one line.
fn fail(port: u16, arguments: &[&str]) -> (Option<i32>, String) {
    let output = ringctl(port, arguments);
    (output.status.code(), text(&output.stderr))
}

/// Writes a secret to a file, and returns the file's path.
fn secret(directory: &Directory, name: &str, secret: &str) -> String {
    let path = directory.path().join(name);
    std::fs::write(&path, secret).expect("the directory is writable");
    path.to_str().expect("UTF-8").to_owned()
}

#[test]
fn remote_operators_can_use_all_commands_without_files() {
    let directory = Directory::create();
    let key = secret(&directory, "secret", "open sesame");
    let flags = ["--replication-secret", key.as_str(), "-t", "2"];
    let old = Server::primary(&flags);
    write_some(&mut old.connect(), 0, 500);
    let new = Server::replica_of(old.replication_port(), &flags);
    await_equal(&old, &new);
    let [old_port, new_port] = [&old, &new].map(Server::replication_port);
    let command = |port: u16, words: &[&str]| ask(port, &[words, &["--secret", &key]].concat());

    assert_eq!(command(old_port, &["status"])["replication"]["role"], "primary");
    assert_eq!(command(new_port, &["verify"])["equal"], true);
    command(new_port, &["promote"]);
    command(old_port, &["demote", "--of", &format!("127.0.0.1:{new_port}")]);
    assert_eq!(command(old_port, &["status"])["replication"]["role"], "replica");
    write_some(&mut new.connect(), 500, 100);
    await_equal(&new, &old);
    command(old_port, &["replicate", &format!("127.0.0.1:{new_port}")]);
    await_equal(&new, &old);

    let mut watch = Command::new(ringctl_path())
        .args(["--host", &format!("127.0.0.1:{old_port}"), "--secret", &key])
        .args(["--json", "watch", "--every", "0.1"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("ringctl was built");
    let lines = BufReader::new(watch.stdout.take().expect("piped")).lines();
    for line in lines.take(3) {
        let line = line.expect("a line");
        assert!(line.contains("\"role\":\"replica\""), "{line}");
    }
    watch.kill().expect("the process is running");
    watch.wait().expect("the process exits");

    let file = directory.path().join("backup");
    for words in [["backup", file.to_str().expect("UTF-8")], ["restore", "/etc/hostname"]] {
        let (code, error) = fail(old_port, &[&words[..], &["--secret", &key]].concat());
        assert!(
            code == Some(1) && error.contains("files on the node's machine"),
            "{words:?}: {error}"
        );
    }
    assert!(!file.exists());
}

#[test]
fn remote_operators_need_a_secret_or_certificate() {
    let directory = Directory::create();
    let (right, wrong) =
        (secret(&directory, "right", "open sesame"), secret(&directory, "wrong", "barley"));
    let guarded = Server::primary(&["--replication-secret", &right]);
    let port = guarded.replication_port();
    let (code, error) = fail(port, &["promote", "--secret", &wrong]);
    assert!(code == Some(1) && error.contains("does not have the same secret"), "{error}");
    let (code, error) = fail(port, &["promote"]);
    assert!(
        code == Some(1)
            && error.contains("the node requires a secret: pass its file with --secret"),
        "{error}"
    );

    let open = Server::primary(&[]);
    for arguments in [&["status"][..], &["demote", "--of", "127.0.0.1:1"]] {
        let (code, error) = fail(open.replication_port(), arguments);
        assert!(
            code == Some(1) && error.contains("--replication-secret or --replication-tls-cert"),
            "{error}"
        );
    }
    await_that("the log has the reason too", || {
        open.stderr().contains("link refused: commands from")
    });
    let (code, error) = fail(open.replication_port(), &["status", "--secret", &right]);
    assert!(code == Some(1) && error.contains("does not have the same secret"), "{error}");

    for arguments in [
        &["status", "--tls-cert", "a"][..],
        &["status", "--socket", "/nowhere", "--secret", &right],
        &["status", "--secret", "/nowhere/secret"],
    ] {
        assert_eq!(fail(port, arguments).0, Some(2), "{arguments:?}");
    }
    let without_host = Command::new(ringctl_path())
        .args(["status", "--secret", &right])
        .output()
        .expect("ringctl was built");
    assert_eq!(without_host.status.code(), Some(2), "a secret without a host");
    assert_eq!(guarded.ask("set k 0 0 1\r\nx"), "STORED");
}

#[test]
fn a_certificate_admits_a_remote_operator() {
    let (authority, untrusted) = (Authority::create(), Authority::create());
    let tls = authority.link_flags();
    let node = Server::primary(&tls.each_ref().map(String::as_str));
    let port = node.replication_port();
    let with = |flags: [String; 6], word: &str| {
        let flags = flags.each_ref().map(String::as_str);
        ringctl(port, &[&[word], &flags[..]].concat())
    };
    let good = with(authority.peer_flags("--tls", &authority), "status");
    assert_eq!(good.status.code(), Some(0), "{}", text(&good.stderr));
    let foreign = with(untrusted.peer_flags("--tls", &authority), "status");
    assert_eq!(foreign.status.code(), Some(1));
    assert!(text(&foreign.stderr).contains("received fatal alert"), "{}", text(&foreign.stderr));
    let wrong_authority = with(authority.peer_flags("--tls", &untrusted), "status");
    assert!(
        text(&wrong_authority.stderr).contains("invalid peer certificate"),
        "{}",
        text(&wrong_authority.stderr)
    );
    let (code, error) = fail(port, &["status"]);
    assert!(code == Some(1) && error.contains("closed the connection"), "{error}");
}

/// Without an admin socket, a node accepts no commands from other machines either.
#[test]
fn a_node_without_a_socket_for_operators_takes_no_commands() {
    let directory = Directory::create();
    let key = secret(&directory, "secret", "open sesame");
    // The port must be chosen in advance, because `ringctl status` can't report it.
    let port = free_port();
    let flags = [
        "--admin-socket",
        "off",
        "--replication-port",
        &port.to_string(),
        "--replication-secret",
        &key,
    ];
    let server = Server::ringcached(&flags);
    let (code, error) = fail(port, &["status", "--secret", &key]);
    assert!(code == Some(1) && error.contains("--admin-socket is off"), "{error}");
    assert_eq!(server.connect().ask("mn"), "MN");
}

/// Operators with the right secret may still send garbage, never stop sending, or open too many
/// connections. Each gets an error, and others are still served.
#[test]
fn invalid_remote_requests_get_an_error() {
    let directory = Directory::create();
    let key = secret(&directory, "secret", "open sesame");
    let node = Server::primary(&["--replication-secret", &key]);
    let credentials = Credentials::read(Some(key.as_ref()), None).expect("the file is valid");
    let address = format!("127.0.0.1:{}", node.replication_port());
    let dial = |number: u8| {
        let hello = Hello {
            node: u128::from(number) + 1,
            incarnation: 0,
            number: 0,
            purpose: Purpose::Administration,
            shards: 0,
            shard: 0,
            nonce: [number; 32],
        };
        let (stream, _) =
            PeerStream::dial(&address, hello, &credentials).expect("the secret is right");
        stream.set_timeout(Some(REPLY_TIMEOUT)).expect("a positive time");
        stream
    };
    let send = |request: &[u8]| {
        let mut stream = dial(0);
        // The node may close a refused connection before the request is complete.
        let _ = stream.write_all(request);
        let mut line = String::new();
        let _ = BufReader::new(stream).read_line(&mut line);
        line
    };
    for garbage in
        [&b"status\n"[..], b"\n", b"{}\n", b"\xff\xfe\n", b"{\"command\":\"status\",\"x\":1}\n"]
    {
        assert!(
            send(garbage).starts_with(r#"{"event":"failed","reason":"not a request"#),
            "{}",
            send(garbage)
        );
    }
    assert!(send(&vec![b'x'; 300_000]).contains("at most 65536 bytes"));
    let is_served = || send(b"{\"command\":\"status\"}\n").starts_with(r#"{"event":"done""#);
    await_that("their connections are released", is_served);
    let silent = admitted_operators(dial);
    await_that("one more is refused", || {
        let mut refused = String::new();
        BufReader::new(dial(17)).read_line(&mut refused).is_ok()
            && refused.contains("16 operators are already connected")
    });
    assert_eq!(
        node.ringctl(&["status"]).status.code(),
        Some(0),
        "operators on this machine have a separate limit"
    );
    drop(silent);
    await_that("their connections are released", is_served);

    let closed = Server::primary(&["--replication-secret", &key]);
    let mut rest = Vec::new();
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", closed.replication_port()))
        .expect("it is listening");
    stream.write_all(b"{\"command\":\"promote\"}\n").expect("the socket accepts a few bytes");
    stream.read_to_end(&mut rest).expect("the node closes the connection");
    assert!(rest.is_empty(), "a command without a handshake gets no reply");
}
