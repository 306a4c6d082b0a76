//! The command line: output, exit codes, and created files.

pub mod machine;

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use ringcache_test_support::process::Process;

use crate::frames::{Frame, code};
use crate::server::{
    Connection, Directory, REPLY_TIMEOUT, Server, ServerAddress, Transport, is_root,
    ringcached_command, run, run_ringcached, send_signal,
};
use crate::wait::holds_within;

#[test]
fn the_version_is_one_that_scripts_parse() {
    for flag in ["-V", "--version"] {
        let output = run_ringcached(&[flag]);
        assert_eq!(output.status.code(), Some(0));
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(text.starts_with("memcached 1.6.45"), "{text}");
    }
}

#[test]
fn the_help_opens_with_the_version_and_names_the_flags() {
    let output = run_ringcached(&["-h"]);
    assert_eq!(output.status.code(), Some(0));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.starts_with("memcached 1.6.45"), "{text}");
    for flag in [
        "-p", "-s", "-a", "-l", "-m", "-M", "-c", "-t", "-I", "-R", "-b", "-C", "-F", "-A", "-d",
        "-P", "-u",
    ] {
        assert!(text.contains(flag), "{flag} is not in the help");
    }
}

#[test]
fn impossible_configurations_are_refused_with_a_reason() {
    for flags in [
        &["--no-such-flag"][..],
        &["-o", "no_such_option"],
        &["-p", "70000"],
        &["-t", "0"],
        &["-c", "0"],
        &["-I", "10"],
        &["-I", "2g"],
        &["-B", "telepathy"],
        &["-m", "abc"],
        &["-l", "no.such.host.invalid", "-p", "-1"],
        &["-s", "/no/such/directory/socket"],
    ] {
        let output = run_ringcached(flags);
        assert!(output.status.code().is_some_and(|code| code != 0), "{flags:?} was accepted");
        assert!(!output.stderr.is_empty(), "{flags:?} is refused without a reason");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!text.contains("panicked"), "{flags:?}: {text}");
    }
}

#[test]
fn an_unknown_protocol_has_memcacheds_exit_code() {
    assert_eq!(run_ringcached(&["-B", "telepathy"]).status.code(), Some(64));
}

#[test]
fn too_little_memory_for_the_workers_is_refused_with_the_minimum() {
    let output = run_ringcached(&["-m", "1", "-t", "64", "-p", "-1", "-l", "127.0.0.1"]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_ne!(output.status.code(), Some(0));
    assert!(!text.contains("panicked") && text.contains("64"), "{text}");
}

#[test]
fn a_unix_socket_has_the_requested_mode() {
    for (flags, mode) in
        [(&[][..], 0o700), (&["-a", "0777"][..], 0o777), (&["-a", "660"][..], 0o660)]
    {
        let server = Server::ringcached_on(Transport::Unix, flags);
        let ServerAddress::Unix(path) = server.address() else {
            unreachable!("the server has a Unix socket")
        };
        let actual =
            fs::metadata(path).expect("the server listens there").permissions().mode() & 0o777;
        assert_eq!(actual, mode, "{flags:?}");
    }
}

#[test]
fn a_stale_socket_file_is_replaced() {
    let directory = Directory::create();
    let path = directory.path().join("socket");
    drop(std::os::unix::net::UnixListener::bind(&path).expect("the directory is empty"));
    // The first server is killed, so that its socket file remains for the second one.
    for _ in 0..2 {
        assert!(path.exists());
        assert_eq!(Server::ringcached_at(&path).connect().ask("mn"), "MN");
    }
}

#[test]
fn the_pid_file_contains_the_pid() {
    let directory = Directory::create();
    let file = directory.path().join("pid");
    let server = Server::ringcached(&["-P", file.to_str().expect("UTF-8")]);
    assert_eq!(fs::read_to_string(&file).expect("written").trim(), server.pid().to_string());
}

#[test]
fn a_daemon_detaches_and_removes_its_pid_file() {
    // With -r, it keeps its working directory, because that is where core dumps are written.
    for (flags, stays) in [("-d", false), ("-dr", true)] {
        let directory = Directory::create();
        let (pid_file, ports) = (directory.path().join("pid"), directory.path().join("ports"));
        let mut command = ringcached_command();
        command
            .args([flags, "-l", "127.0.0.1", "-p", "-1", "-P"])
            .arg(&pid_file)
            .current_dir(directory.path())
            .env("MEMCACHED_PORT_FILENAME", &ports);
        assert_eq!(run(&mut command).status.code(), Some(0), "the first process ends");
        assert!(
            holds_within(REPLY_TIMEOUT, || ports.exists() && pid_file.exists()),
            "the daemon starts"
        );
        let pid = fs::read_to_string(&pid_file).expect("written").trim().to_owned();
        let cwd = fs::read_link(format!("/proc/{pid}/cwd")).expect("the process is running");
        assert_eq!(cwd, if stays { directory.path() } else { Path::new("/") }, "{flags}");
        send_signal("TERM", pid);
        assert!(holds_within(REPLY_TIMEOUT, || !pid_file.exists()), "the pid file is removed");
    }
}

#[test]
fn a_daemon_that_cannot_start_reports_the_reason() {
    // The error occurs in the background process, because threads do not survive a fork.
    let flags =
        ["-d", "-l", "127.0.0.1", "-p", "-1", "--admin-socket", "off", "-m", "256", "-t", "256"];
    let output = run_ringcached(&[&flags[..], &["--pin-workers"]].concat());
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(71) && text.contains("--pin-workers"), "{text}");
}

#[test]
fn a_closed_log_pipe_does_not_end_the_server() {
    let directory = Directory::create();
    let socket = directory.path().join("socket");
    let mut command = ringcached_command();
    command.arg("-v").arg("-s").arg(&socket).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program was built");
    let answers = || {
        Connection::open(&ServerAddress::Unix(socket.clone()))
            .is_ok_and(|mut c| c.ask("mn") == "MN")
    };
    let starts = holds_within(REPLY_TIMEOUT, answers);
    drop(child.stderr.take());
    send_signal("HUP", child.id());
    // The server logs another line. If that caused a panic, the process would end slightly later.
    std::thread::sleep(Duration::from_millis(200));
    let still_serves = answers();
    child.kill().expect("it is a child process");
    child.wait().expect("it is a child process");
    assert!(starts && still_serves);
}

#[test]
fn a_unix_socket_belongs_to_the_user_of_the_server() {
    if !is_root() {
        return ringcache_test_support::server::skip(
            "the permission to change the user is missing",
        );
    }
    let directory = Directory::create();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777))
        .expect("the directory belongs to this user");
    let path = directory.path().join("socket");
    let mut command = ringcached_command();
    command.args(["-u", "nobody", "-s"]).arg(&path);
    let _server = Process::spawn(directory.path(), command);
    assert!(
        holds_within(REPLY_TIMEOUT, || path.exists())
            && fs::metadata(&path).is_ok_and(|it| it.uid() != 0)
    );
}

/// With locked memory (`-k`), unused memory is still returned to the kernel.
#[test]
fn locked_memory_is_released() {
    let server = Server::ringcached(&["-k", "-m", "16", "-t", "2"]);
    let mut connection = server.connect();
    let value = "v".repeat(100_000);
    for round in 0..4 {
        let sets = (0..200).map(|key| format!("set key{key} 0 0 100000 noreply\r\n{value}\r\n"));
        connection.send(sets.collect::<String>() + "mn\r\n");
        assert_eq!(connection.receive_line(), "MN", "round {round}");
        assert_eq!(connection.ask("flush_all"), "OK");
    }
    assert!(server.resident_bytes() < 200 << 20, "{}", server.resident_bytes());
}

#[test]
fn several_addresses_are_listened_on() {
    let server = Server::ringcached(&["-l", "127.0.0.2,127.0.0.3"]);
    let ports = server.ports();
    assert_eq!(ports.len(), 3, "{ports:?}");
    for (host, port) in [[127, 0, 0, 1], [127, 0, 0, 2], [127, 0, 0, 3]].into_iter().zip(ports) {
        let mut connection = Connection::open(&ServerAddress::Tcp((host, port).into()))
            .expect("the server listens there");
        assert_eq!(connection.ask("mn"), "MN", "{host:?}");
    }
}

#[test]
fn a_listener_can_have_its_own_protocol() {
    let server = Server::ringcached(&[
        "-l",
        "proto[ascii]:127.0.0.2,tag[x]:127.0.0.3,proto[binary]:127.0.0.4",
    ]);
    let request = Frame::request(code::VERSION);
    let mut answers = Vec::new();
    for (host, port) in [2, 3, 4].into_iter().zip(&server.ports()[1..]) {
        let address = ServerAddress::Tcp(([127, 0, 0, host], *port).into());
        let mut connection = Connection::open(&address).expect("the server listens there");
        connection.send([&request.bytes(), &b"\r\n"[..]].concat());
        answers.push(connection.receive(1));
        let mut connection = Connection::open(&address).expect("the server listens there");
        connection.send("mn\r\n");
        connection.shutdown_write();
        answers.push(connection.receive_to_end());
    }
    let expected: [&[u8]; 6] = [b"E", b"MN\r\n", b"\x81", b"MN\r\n", b"\x81", b""];
    assert_eq!(answers, expected);
}

#[test]
fn memcacheds_options_are_accepted() {
    let options = "maxconns_fast,hashpower=16,slab_reassign,slab_automove=1,lru_crawler,\
                   lru_maintainer,modern,idle_timeout=0,hash_algorithm=murmur3,\
                   slab_chunk_max=512,no_inline_ascii_resp,tail_repair_time=60";
    let server = Server::ringcached(&[
        "-o", options, "-v", "-n", "48", "-f", "1.25", "-b", "1024", "-R", "20",
    ]);
    assert_eq!(server.connect().ask("mn"), "MN");
}

#[test]
fn settings_show_the_flags() {
    let server = Server::ringcached(&[
        "-m", "100", "-c", "512", "-t", "2", "-I", "2m", "-R", "10", "-C", "-M", "-N", "2",
    ]);
    let mut connection = server.connect();
    for (name, value) in [
        ("maxbytes", "104857600"),
        ("maxconns", "512"),
        ("num_threads", "2"),
        ("item_size_max", "2097152"),
        ("reqs_per_event", "10"),
        ("cas_enabled", "no"),
        ("evictions", "off"),
        ("num_napi_ids", "2"),
        ("memory_file", "(null)"),
    ] {
        assert_eq!(connection.stat("stats settings", name).as_deref(), Some(value), "{name}");
    }
}
