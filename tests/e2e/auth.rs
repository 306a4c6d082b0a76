//! Clients that must log in: what operators see, reloaded user files, and refused starts.

use std::fs;
use std::path::PathBuf;

use crate::certificates::Authority;
use crate::frames::{Frame, code, status};
use crate::server::{Directory, REPLY_TIMEOUT, Server, ringcached_command, run, run_ringcached};
use crate::wait::{holds_within, poll};

fn file(directory: &Directory, text: &str) -> PathBuf {
    let path = directory.path().join("users");
    fs::write(&path, text).expect("the directory was just created");
    path
}

fn auth(value: &str) -> Frame {
    Frame::request(code::SASL_AUTH).key("PLAIN").value(value)
}

#[test]
fn sasl_logins() {
    let directory = Directory::create();
    let users = file(&directory, "ann:secret\nbob:other:\n");
    let server = Server::ringcached_with_file("MEMCACHED_SASL_PWDB", &users, &["-S", "-t", "2"]);
    let mut connection = server.connect();
    let frames = [auth("\0ann\0wrong"), auth("\0bob\0other"), Frame::request(code::NOOP)];
    connection.send(frames.iter().flat_map(Frame::bytes).collect::<Vec<u8>>());
    let expect = [
        Frame::error(code::SASL_AUTH, status::AUTH),
        Frame::response(code::SASL_AUTH).value("Authenticated"),
        Frame::response(code::NOOP),
    ];
    let expect: Vec<u8> = expect.iter().flat_map(Frame::bytes).collect();
    assert_eq!(connection.receive(expect.len()), expect);

    let mut untrusted = server.connect();
    untrusted.send(Frame::request(code::GET).key("k").bytes());
    assert_eq!(untrusted.receive_to_end(), Frame::error(code::GET, status::AUTH).bytes());
    let mut text = server.connect();
    text.send("version\r\n");
    assert_eq!(text.receive_to_end(), b"", "the text protocol is off");
    let log = server.stderr();
    assert!(log.contains("authentication failed: unknown user or wrong password"), "{log}");
    assert!(!log.contains("secret") && !log.contains("wrong\0"), "{log}");
}

#[test]
fn text_logins_follow_changes_of_the_user_file() {
    let directory = Directory::create();
    let users = file(&directory, "ann:secret");
    let path = users.to_str().expect("UTF-8");
    let server = Server::ringcached(&["-Y", path, "-t", "2", "-v"]);
    let mut connection = server.connect();
    assert_eq!(connection.ask("get k"), "CLIENT_ERROR unauthenticated");
    assert_eq!(connection.ask("set a 0 0 9\r\nann wrong"), "CLIENT_ERROR authentication failure");
    assert_eq!(connection.ask("set a 0 0 10\r\nann secret"), "STORED");
    assert_eq!(connection.stat("stats", "auth_errors").as_deref(), Some("1"));
    assert_eq!(connection.stat("stats settings", "auth_enabled_ascii").as_deref(), Some(path));

    file(&directory, "ann:changed\nbob:too\n");
    server.signal("HUP");
    assert!(
        holds_within(REPLY_TIMEOUT, || {
            server.connect().ask("set a 0 0 7\r\nbob too") == "STORED"
        }),
        "the file is loaded again"
    );
    assert_eq!(
        server.connect().ask("set a 0 0 10\r\nann secret"),
        "CLIENT_ERROR authentication failure"
    );
    assert_eq!(connection.ask("mn"), "MN", "a logged-in connection stays logged in");

    file(&directory, "no colon\n");
    server.signal("HUP");
    poll(REPLY_TIMEOUT, || server.stderr(), |log| log.contains("line 1: expected user:password"))
        .unwrap();
    assert_eq!(
        server.connect().ask("set a 0 0 7\r\nbob too"),
        "STORED",
        "the previous users remain"
    );
}

#[test]
fn users_and_certificates_work_as_windows_saves_them() {
    let files = Authority::create();
    let users = files.write("users", "#old:pw\n\nann:secret \n");
    let options = files.options("");
    let pem_files = options.split(',').filter_map(|option| Some(option.split_once('=')?.1));
    for path in pem_files.chain([users.as_str()]) {
        let text = fs::read_to_string(path).expect("it was written").replace('\n', "\r\n");
        let text = format!("\u{feff}{text}");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(path, utf16).expect("the file is writable");
    }
    let server = files.server("", &["-Y", &users]);
    let mut client = files.client().connect(server.port());
    assert_eq!(client.ask("set a 0 0 7\r\n#old pw"), "CLIENT_ERROR authentication failure");
    assert_eq!(client.ask("set a 0 0 10\r\nann secret"), "STORED");
    assert!(server.stderr().contains("line 1 is a comment"), "{}", server.stderr());
}

#[test]
fn the_binary_protocol_is_off_with_text_logins() {
    let directory = Directory::create();
    let users = file(&directory, "ann:secret\n");
    let server = Server::ringcached(&["-Y", users.to_str().expect("UTF-8")]);
    let mut connection = server.connect();
    let bytes = [Frame::request(code::VERSION).bytes(), b"\r\n".to_vec()].concat();
    connection.send(bytes);
    assert_eq!(connection.receive_line(), "CLIENT_ERROR unauthenticated");
}

#[test]
fn invalid_configurations_are_refused() {
    let directory = Directory::create();
    let users = file(&directory, "ann:secret\n");
    let users = users.to_str().expect("UTF-8");
    for (flags, code, reason) in [
        (&["-S"][..], 64, "MEMCACHED_SASL_PWDB"),
        (&["-Y", users, "-B", "binary"], 64, "BINARY"),
        (&["-Y", users, "-B", "auto"], 64, "BINARY"),
        (&["-Y", "/no/such/file"], 1, "/no/such/file"),
    ] {
        let output = run_ringcached(flags);
        assert_eq!(output.status.code(), Some(code), "{flags:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{flags:?}: {output:?}");
    }
    for (flags, file, code, reason) in [
        (&["-S", "-B", "ascii"][..], users, 64, "ASCII"),
        (&["-S", "-B", "auto"], users, 64, "ASCII"),
        (&["-S"], "/no/such/file", 1, "/no/such/file"),
    ] {
        let output = run(ringcached_command().args(flags).env("MEMCACHED_SASL_PWDB", file));
        assert_eq!(output.status.code(), Some(code), "{flags:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{flags:?}: {output:?}");
    }
    fs::write(directory.path().join("users"), "ann\n").expect("the file is writable");
    let output = run_ringcached(&["-Y", users]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("line 1"), "{output:?}");
}
