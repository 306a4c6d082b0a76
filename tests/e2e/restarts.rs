//! Stops, crashes and starts in any order: clients reach the running node.

use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use crate::ports::free_port;
use crate::server::{
    Directory, Server, peer_program, ringcached_command, run, run_ringcached, skip,
};

#[test]
fn a_killed_node_starts_again_at_once() {
    let directory = Directory::create();
    let memory = directory.path().join("memory");
    let memory = memory.to_str().expect("UTF-8");
    let (port, udp_port) = (free_port().to_string(), free_port().to_string());
    let mut server = Server::ringcached(&["-p", &port, "-U", &udp_port, "-e", memory]);
    for round in 0..10 {
        // Requests in flight keep more of the process's sockets open.
        let clients: Vec<_> = (0..10).map(|_| server.connect()).collect();
        drop(server);
        // If the server does not start, this panics with its log.
        server = Server::ringcached(&["-p", &port, "-U", &udp_port, "-e", memory]);
        assert_eq!(server.connect().ask("mn"), "MN", "round {round}");
        drop(clients);
    }
}

#[test]
fn a_node_does_not_replace_the_socket_of_a_running_one() {
    let directory = Directory::create();
    let path = directory.path().join("socket");
    let server = Server::ringcached_at(&path);
    let second = run(ringcached_command().args(["--admin-socket", "off", "-s"]).arg(&path));
    let text = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(
        second.status.code() == Some(71) && text.contains("another process listens there"),
        "{text}"
    );
    assert_eq!(server.connect().ask("mn"), "MN");
}

#[test]
fn a_stopping_node_keeps_the_socket_of_its_successor() {
    let directory = Directory::create();
    let path = directory.path().join("socket");
    let mut first = Server::ringcached_at(&path);
    std::fs::remove_file(&path).expect("the first node listens there");
    let second = Server::ringcached_at(&path);
    first.signal("TERM");
    assert!(first.wait().success());
    UnixStream::connect(&path).expect("the file of the second node stays");
    assert_eq!(second.connect().ask("mn"), "MN");
}

#[test]
fn a_port_in_use_is_an_error_that_names_it() {
    let server = Server::ringcached(&[]);
    let output = run_ringcached(&["-l", "127.0.0.1", "-p", &server.port().to_string()]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.code() == Some(71) && text.contains(&server.port().to_string()),
        "{text}"
    );
}

/// Goal: a worker still serves if it is descheduled after any of its system calls.
#[test]
fn a_worker_survives_a_delay_after_each_system_call() {
    let Some(strace) = peer_program("strace") else { return };
    let server = Server::ringcached(&["-t", "1"]);
    let mut connection = server.connect();
    let mut tracer = Command::new(strace)
        .args([
            "-f",
            "-o",
            "/dev/null",
            "-e",
            "inject=io_uring_enter,epoll_pwait:delay_exit=150000",
        ])
        .args(["-p", &server.pid().to_string()])
        .stderr(Stdio::piped())
        .spawn()
        .expect("strace starts");
    let mut messages = BufReader::new(tracer.stderr.take().expect("a pipe")).lines();
    if messages.next().is_some_and(|line| line.is_ok_and(|line| line.contains("attached"))) {
        (0..10).for_each(|_| assert_eq!(connection.ask("mn"), "MN"));
    } else {
        skip("no permission to trace a process");
    }
    let _ = tracer.kill();
    tracer.wait().expect("it is a child process");
}
