//! The admin socket and `ringctl`: commands work, errors are reported, and no worker is delayed.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use ringcache_test_support::process::{Process, Signal};
use ringcache_test_support::text;

use crate::server::{Directory, REPLY_TIMEOUT, Server, ringcached_command, ringctl_path, run};
use crate::wait::{await_that, poll};

fn ringctl(socket: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(ringctl_path());
    command.arg("--socket").arg(socket).args(arguments).output().expect("ringctl was built")
}

/// Opens 16 connections that the node has admitted. Closed ones may still count against its limit,
/// so refused connections are replaced.
pub fn admitted_operators<S: Read + Write>(connect: impl Fn(u8) -> S) -> Vec<S> {
    let mut admitted: Vec<S> = Vec::new();
    await_that("16 operators are admitted", || {
        let (mut stream, mut line) = (connect(admitted.len() as u8), String::new());
        if stream.write_all(b"{\"command\":\"status\"}\n").is_ok()
            && BufReader::new(&mut stream).read_line(&mut line).is_ok()
            && line.starts_with(r#"{"event":"done""#)
        {
            admitted.push(stream);
        }
        admitted.len() == 16
    });
    admitted
}

#[test]
fn status_shows_records_workers_and_role() {
    let node = Server::ringcached(&["-t", "2"]);
    let mut connection = node.connect();
    for key in 0..50 {
        assert_eq!(connection.ask(&format!("set key{key} 0 0 1\r\nx")), "STORED");
    }
    let output = node.ringctl(&["status", "--json"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!((status["records"].as_u64(), status["workers"].as_u64()), (Some(50), Some(2)));
    assert_eq!(
        (status["role"].as_str(), status["logs_changes"].as_bool()),
        (Some("standalone"), Some(false))
    );
    let lines = text(&node.ringctl(&["status"]).stdout);
    assert!(lines.lines().any(|line| line.split_whitespace().eq(["records", "50"])), "{lines}");
}

#[test]
fn a_node_without_replication_refuses_its_commands() {
    let node = Server::ringcached(&[]);
    for arguments in [&["promote"][..], &["demote"], &["replicate", "127.0.0.1:1"]] {
        let output = node.ringctl(arguments);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}");
        assert!(
            text(&output.stderr).contains("not a replicating node"),
            "{}",
            text(&output.stderr)
        );
    }
    let output = node.ringctl(&["promote", "--json"]);
    let error: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert!(error["error"].as_str().expect("a reason").contains("not a replicating node"));
}

#[test]
fn exit_codes_distinguish_usage_errors_from_failures() {
    let directory = Directory::create();
    let nobody = directory.path().join("nobody");
    assert_eq!(ringctl(&nobody, &["status"]).status.code(), Some(1));
    assert_eq!(ringctl(&nobody, &["format"]).status.code(), Some(2));
    assert_eq!(ringctl(&nobody, &["watch", "--every", "0"]).status.code(), Some(2));
    assert_eq!(ringctl(&nobody, &["--help"]).status.code(), Some(0));
    let error = text(&ringctl(&nobody, &["status"]).stderr);
    assert!(error.contains(nobody.to_str().expect("UTF-8")), "{error}");
}

/// Garbage, silence, lines without an end and too many operators each get one line with an error,
/// and other operators are still served.
#[test]
fn invalid_requests_get_an_error() {
    let node = Server::ringcached(&[]);
    let ask = |request: &[u8]| {
        let mut stream = UnixStream::connect(node.admin.socket()).expect("it is listening");
        stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a positive time");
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
            ask(garbage).starts_with(r#"{"event":"failed","reason":"not a request"#),
            "{}",
            ask(garbage)
        );
    }
    assert!(ask(&vec![b'x'; 65_537]).contains("at most 65536 bytes"));
    let silent =
        admitted_operators(|_| UnixStream::connect(node.admin.socket()).expect("it is listening"));
    let mut refused = String::new();
    let one_more = UnixStream::connect(node.admin.socket()).expect("it is listening");
    BufReader::new(one_more).read_line(&mut refused).expect("an answer");
    assert!(refused.contains("16 operators are already connected"), "{refused}");
    drop(silent);
    let is_served = || ask(b"{\"command\":\"status\"}\n").starts_with(r#"{"event":"done""#);
    await_that("their connections are released", is_served);
    assert_eq!(node.connect().ask("mn"), "MN");
}

#[test]
fn the_socket_is_private_and_removed_at_exit() {
    let mut node = Server::ringcached(&[]);
    let mode = fs::metadata(node.admin.socket()).expect("the file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    node.signal("TERM");
    assert!(node.wait().success());
    assert!(!node.admin.socket().exists());
    // The socket file of a killed server is replaced.
    let mut killed = Server::ringcached(&[]);
    killed.signal("KILL");
    killed.wait();
    let flags = ["--admin-socket", killed.admin.socket().to_str().expect("UTF-8")];
    let next = Server::ringcached(&flags);
    assert!(ringctl(killed.admin.socket(), &["status"]).status.success());
    drop(next);
    let off = Server::ringcached(&["--admin-socket", "off"]);
    assert!(!off.admin.socket().exists());
}

#[test]
fn the_default_socket_is_named_after_the_port() {
    let directory = Directory::create();
    let ports = directory.path().join("ports");
    let mut command = ringcached_command();
    command.args(["-l", "127.0.0.1", "-p", "-1"]).env("MEMCACHED_PORT_FILENAME", &ports);
    command.env_remove("RUNTIME_DIRECTORY");
    let mut server = Process::spawn(directory.path(), command);
    let listed =
        || Some(fs::read_to_string(&ports).ok()?.trim().strip_prefix("TCP INET: ")?.to_owned());
    let port = poll(REPLY_TIMEOUT, listed, Option::is_some).ok().flatten().expect("it starts");
    let output = run(Command::new(ringctl_path()).args(["-p", &port, "status"]));
    server.signal(Signal::TERM);
    assert!(server.wait().success());
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn watch_repeats_the_status() {
    let node = Server::ringcached(&[]);
    let mut child = Command::new(ringctl_path())
        .arg("--socket")
        .arg(node.admin.socket())
        .args(["--json", "watch", "--every", "0.1"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("ringctl was built");
    let mut lines = BufReader::new(child.stdout.take().expect("piped"));
    for _ in 0..3 {
        let mut line = String::new();
        lines.read_line(&mut line).expect("a line");
        assert!(line.contains("\"records\":0"), "{line}");
    }
    child.kill().expect("the process is running");
    child.wait().expect("the process exits");
    lines.read_to_end(&mut Vec::new()).expect("closed");
}
