//! The choice between io_uring and epoll, and nodes that have chosen differently.
//!
//! With `RINGCACHE_TEST_IO=epoll`, all other tests of this program use epoll. These state `--io`.

use std::net::UdpSocket;
use std::process::Command;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::records::{await_complete_copy, await_equal, write_some};
use ringcache_test_support::text;

use crate::certificates::Authority;
use crate::server::{
    Directory, REPLY_TIMEOUT, Server, forced_io, is_root, peer_program, ringcached_path,
    ringctl_path, run, run_ringcached,
};
use crate::startup::machine::refusing;
use crate::wait::await_that;

const INTERFACES: [&str; 2] = ["uring", "epoll"];

/// Starts a node under `wrapper`, which makes io_uring unusable for a reason that contains `cause`.
fn assert_falls_back(wrapper: Command, cause: &str) {
    // An ordinary run checks the default.
    let auto = if forced_io().is_some() { &["--io", "auto"][..] } else { &[] };
    let node = Server::wrapped(&wrapper, &[auto, &["-t", "2"]].concat());
    let mut connection = node.connect();
    assert_eq!(connection.ask("set key 0 0 1\r\nx"), "STORED");
    assert_eq!(node.connect().ask("mg key s"), "HD s1");
    assert_eq!(connection.stat("stats", "ringcache_io").as_deref(), Some("epoll"));
    let log = node.stderr();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("epoll")).collect();
    assert!(matches!(lines[..], [line] if line.contains(cause)), "{cause}: {log}");
}

#[test]
fn a_node_serves_with_epoll_if_io_uring_is_refused() {
    for (call, error, cause) in [
        ("io_uring_setup", "EPERM", "io_uring is forbidden here"),
        ("io_uring_setup", "ENOSYS", "io_uring does not exist here"),
        ("io_uring_setup", "ENOMEM", "not enough locked memory for io_uring"),
        ("io_uring_enter", "EPERM", "io_uring_enter is refused"),
        ("io_uring_register", "EPERM", "io_uring_register is refused"),
    ] {
        let Some(strace) = refusing(call, error) else { return };
        assert_falls_back(strace, cause);
    }
}

#[test]
fn a_node_serves_with_epoll_if_it_may_lock_too_little_memory() {
    const CAUSE: &str = "only 65536 bytes of memory may be locked";
    let limited = || {
        let mut prlimit = Command::new("prlimit");
        prlimit.arg("--memlock=65536:65536");
        if is_root() {
            prlimit.args(["setpriv", "--bounding-set=-sys_resource", "--inh-caps=-sys_resource"]);
        }
        prlimit
    };
    assert_falls_back(limited(), CAUSE);
    let flags = ["--io", "uring", "-l", "127.0.0.1", "-p", "-1"];
    let output = run(limited().arg(ringcached_path()).args(flags));
    assert!(output.status.code() == Some(71) && text(&output.stderr).contains(CAUSE), "{output:?}");
}

/// Goal: also shows that `RINGCACHE_TEST_IO` reaches the servers.
#[test]
fn io_uring_is_the_default_and_the_flag_overrides_it() {
    let default = forced_io().unwrap_or_else(|| "uring".to_owned());
    for (flags, expected) in [
        (&[][..], default.as_str()),
        (&["--io", "auto"], "uring"),
        (&["--io", "uring"], "uring"),
        (&["--io", "epoll"], "epoll"),
    ] {
        let server = Server::ringcached(flags);
        assert_eq!(server.stat("ringcache_io"), expected, "{flags:?}");
        assert!(!server.stderr().contains("epoll"), "{flags:?}: {}", server.stderr());
    }
}

#[test]
fn an_unknown_interface_is_refused() {
    for name in ["kqueue", "EPOLL", ""] {
        let output = run_ringcached(&["--io", name, "-l", "127.0.0.1", "-p", "-1"]);
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        assert!(text(&output.stderr).contains("--io takes auto, uring or epoll"), "{output:?}");
    }
}

/// Goal: `--io epoll` works under a seccomp filter that kills the process for these calls.
#[test]
fn epoll_makes_no_system_call_of_io_uring() {
    let Some(strace) = peer_program("strace") else { return };
    let mut strace = Command::new(strace);
    strace.args(["-Df", "--trace=/^io_uring,epoll_create1"]);
    let node = Server::wrapped(&strace, &["--io", "epoll", "-t", "2", "-U", "-1"]);
    let (mut connection, value) = (node.connect(), "x".repeat(500_000));
    for key in 0..16 {
        assert_eq!(connection.ask(&format!("set key{key} 0 0 500000\r\n{value}")), "STORED");
    }
    for command in ["backup", "restore"] {
        let mut ringctl = Command::new(ringctl_path());
        ringctl
            .arg("--socket")
            .arg(node.admin.socket())
            .arg(command)
            .arg(node.launch.file("backup"));
        let output = run(&mut ringctl);
        assert!(output.status.success(), "{output:?}");
    }
    let bytes = node.launch.file("backup").metadata().expect("it was written").len();
    assert!(bytes > 8_000_000, "the backup has {bytes} bytes");
    let log = node.stderr();
    assert!(log.contains("epoll_create1(") && !log.contains("io_uring"), "{log}");
}

/// Goal: daily backups do not use up the descriptors. Direct I/O needs some, but only once.
#[test]
fn large_backups_keep_no_further_descriptor() {
    let directory = Directory::create();
    let (socket, file) = (directory.path().join("admin"), directory.path().join("backup"));
    let server = Server::ringcached(&["--admin-socket", socket.to_str().expect("it is text")]);
    let (mut connection, value) = (server.connect(), "x".repeat(500_000));
    for key in 0..6 {
        assert_eq!(connection.ask(&format!("set key{key} 0 0 500000\r\n{value}")), "STORED");
    }
    let back_up = || {
        let output =
            run(Command::new(ringctl_path()).arg("--socket").arg(&socket).arg("backup").arg(&file));
        assert!(output.status.success(), "{output:?}");
    };
    let count =
        || std::fs::read_dir(format!("/proc/{}/fd", server.pid())).expect("it runs").count();
    back_up();
    let first = count();
    (0..8).for_each(|_| back_up());
    await_that("the descriptors are closed", || count() <= first);
}

#[test]
fn both_drivers_serve_tls() {
    let (authority, value) = (Authority::create(), "x".repeat(300_000));
    for interface in INTERFACES {
        let server = authority.server("", &["--io", interface, "-t", "2"]);
        let mut connection = authority.client().connect(server.port());
        assert_eq!(connection.stat("stats", "ringcache_io").as_deref(), Some(interface));
        assert_eq!(connection.ask(&format!("set key 0 0 300000\r\n{value}")), "STORED");
        assert_eq!(connection.ask("mg key v"), "VA 300000");
        assert!(connection.receive(value.len()) == value.as_bytes(), "{interface}");
    }
}

#[test]
fn both_drivers_serve_udp() {
    const HEADER: &[u8] = &[0, 7, 0, 0, 0, 1, 0, 0];
    for interface in INTERFACES {
        let server = Server::ringcached(&["--io", interface, "-t", "2", "-U", "-1"]);
        let socket = UdpSocket::bind("127.0.0.1:0").expect("loopback has free ports");
        socket.connect(("127.0.0.1", server.udp_port())).expect("it needs no answer");
        socket.set_read_timeout(Some(REPLY_TIMEOUT)).expect("a positive time");
        for (request, reply) in [("set k 0 0 1\r\n1\r\n", "STORED\r\n"), ("incr k 1\r\n", "2\r\n")]
        {
            socket.send(&[HEADER, request.as_bytes()].concat()).expect("it fits");
            let mut buffer = [0; 64];
            let bytes = socket.recv(&mut buffer).expect("a reply arrives");
            assert_eq!(buffer[..bytes], [HEADER, reply.as_bytes()].concat(), "{interface}");
        }
    }
}

#[test]
fn a_replica_follows_a_primary_with_the_other_driver() {
    for [first, second] in [INTERFACES, ["epoll", "uring"]] {
        let primary = Server::primary(&["--io", first, "-t", "2"]);
        write_some(&mut primary.connect(), 0, 2_000);
        let replica = Server::replica_of(primary.replication_port(), &["--io", second, "-t", "2"]);
        await_complete_copy(&primary, &replica);
        write_some(&mut primary.connect(), 2_000, 2_000);
        await_equal(&primary, &replica);
    }
}

#[test]
fn nodes_with_different_drivers_form_a_cluster() {
    let mut nodes = Cluster::new(2, &[]);
    for (at, interface) in INTERFACES.into_iter().enumerate() {
        nodes.flags = ["--io", interface, "-t", "2"].map(str::to_owned).into();
        nodes.start(at);
        assert_eq!(nodes.node(at).stat("ringcache_io"), interface);
    }
    nodes.await_that("the cluster is formed", |status| status["slots_without_group"] == 0);
    let mut clients = [0, 1].map(|at| nodes.node(at).connect());
    for key in 0..60 {
        let value = "x".repeat(key * 3_000);
        let set = format!("set key{key} 0 0 {}\r\n{value}", value.len());
        assert_eq!(clients[key % 2].ask(&set), "STORED");
        for client in &mut clients {
            assert_eq!(client.ask(&format!("mg key{key} v")), format!("VA {}", value.len()));
            assert!(client.receive_line() == value, "key{key}");
        }
    }
    assert!(nodes.running().all(|node| node.stat_number("curr_items") > 0));
}
