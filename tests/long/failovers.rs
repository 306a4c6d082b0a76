//! Failovers: commands validate their arguments, the status is accurate, and guarantees continue
//! after the loss of a primary.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::process::Signal;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_complete_copy, await_equal, records, write_some};
use ringcache_test_support::text;

use crate::server::Server;
use crate::wait::await_that;

const TOO_FEW: &str = "SERVER_ERROR not enough replicas are connected: nothing was written";

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// The reason for which the node refuses a command.
fn refusal(node: &Server, arguments: &[&str]) -> String {
    let output = node.ringctl(arguments);
    assert_eq!(output.status.code(), Some(1), "{arguments:?} succeeded: {}", text(&output.stdout));
    text(&output.stderr)
}

/// Goal: an invalid command changes nothing.
#[test]
fn invalid_role_commands_change_nothing() {
    let primary = Server::primary(&["-t", "2"]);
    let replica = Server::replica_of(primary.replication_port(), &[]);
    let empty = Server::primary(&[]);
    assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED");
    await_equal(&primary, &replica);
    let [own, client, taken, nothing] = [
        primary.replication_port(),
        primary.port(),
        replica.replication_port(),
        empty.replication_port(),
    ]
    .map(address);
    for (to, why) in [
        ("nonsense", "is not the HOST:PORT"),
        ("127.0.0.1", "is not the HOST:PORT"),
        ("127.0.0.1:0", "is not the HOST:PORT"),
        ("127.0.0.1:1", "Connection refused"),
        (&own, "this node connected to itself"),
        (&client, "--replication-port"),
        (&taken, "it is a replica itself"),
        (&nothing, "it is empty"),
    ] {
        for arguments in [&["replicate", to][..], &["demote", "--of", to]] {
            let message = refusal(&primary, arguments);
            assert!(message.contains(why), "{arguments:?}: {message}");
            assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED", "{arguments:?}");
        }
    }
    assert!(refusal(&primary, &["promote"]).contains("is already a primary"));
    assert!(refusal(&primary, &["demote"]).contains("--of HOST:PORT"));
    assert!(refusal(&replica, &["demote", "--of", &own]).contains("not a primary but a replica"));
    assert!(refusal(&replica, &["promote", "--mode", "safe"]).contains("semi-sync:K"));
    assert!(refusal(&replica, &["verify", "--with", "nonsense"]).contains("is not the HOST:PORT"));
    await_equal(&primary, &replica);
}

#[test]
fn a_replica_reports_its_primary_and_connection_errors() {
    let primary = Server::primary(&["-t", "2"]);
    write_some(&mut primary.connect(), 0, 100);
    let port = primary.replication_port();
    let replica = Server::replica_of(port, &[]);
    let source = || replica.status()["replication"]["follows"][0].clone();
    let lag = || -> u64 {
        let lag = replica.connect().stat("stats replication", "lag_ms").expect("a line");
        lag.parse().expect("a number")
    };
    await_that("it is connected", || source()["connection"] == "up");
    let connected = source();
    assert_eq!(
        (connected["address"].as_str(), connected["lag_ms"].as_u64()),
        (Some(&*address(port)), Some(0))
    );
    assert!(connected["reason"].is_null(), "{connected}");
    assert_eq!(lag(), 0);
    drop(primary);
    await_that("it is disconnected", || source()["connection"] == "down");
    await_that("the status has the reason", || {
        source()["reason"].as_str().is_some_and(|why| why.contains("refused"))
    });
    await_that("it lags", || source()["lag_ms"].as_u64() > Some(100) && lag() > 100);
}

/// Goal: the guarantees of a primary remain after a failover. Unless a node has its own setting, it
/// uses that of its former primary.
#[test]
fn a_promoted_replica_keeps_the_mode_of_its_primary() {
    let primary = Server::primary(&["--replication-mode", "semi-sync", "-t", "2"]);
    let start = |flags: &[&str]| Server::replica_of(primary.replication_port(), flags);
    let (first, second, asynchronous) =
        (start(&["-t", "2"]), start(&[]), start(&["--replication-mode", "async"]));
    await_that("writes are acknowledged", || primary.ask("set k 0 0 1\r\nx") == "STORED");
    for replica in [&first, &second, &asynchronous] {
        await_equal(&primary, replica);
        await_that("its copy is complete", || {
            !replica.status()["replication"]["position"].is_null()
        });
    }
    drop(primary);
    first.control(&["promote"]);
    assert_eq!(first.status()["replication"]["mode"], "semi-sync:1");
    assert!(first.stderr().contains("role=\"primary\" mode=\"semi-sync:1\""));
    for key in 0..4 {
        assert_eq!(first.ask(&format!("set k{key} 0 0 1\r\ny")), TOO_FEW);
    }
    asynchronous.control(&["promote"]);
    assert_eq!(asynchronous.ask("set k 0 0 1\r\ny"), "STORED", "its own flag has priority");
    second.control(&["replicate", &address(first.replication_port())]);
    await_that("writes are acknowledged", || {
        (0..4).all(|key| first.ask(&format!("set k{key} 0 0 1\r\ny")) == "STORED")
    });
    assert_eq!(records(&first), records(&second), "acknowledged writes are on the replica");
    drop(first);
    second.control(&["promote", "--mode", "async"]);
    assert_eq!(second.ask("set k 0 0 1\r\nz"), "STORED", "the operator chose the mode");
}

#[test]
fn a_replica_that_is_shut_down_delays_no_write() {
    let primary =
        Server::primary(&["--replication-mode", "all", "--sync-timeout-ms", "60000", "-t", "1"]);
    let [mut first, second] =
        [(); 2].map(|()| Server::replica_of(primary.replication_port(), &["-t", "1"]));
    await_that("writes are acknowledged", || {
        primary.ask("set k 0 0 1\r\nx") == "STORED"
            && primary.connect().stat("stats replication", "links_following").as_deref()
                == Some("2")
    });
    first.signal("TERM");
    for number in 0..200 {
        // If a write had to wait for the replica, the test would time out.
        assert_eq!(primary.ask(&format!("set k{number} 0 0 1\r\nx")), "STORED");
    }
    assert!(first.wait().success());
    assert_eq!(primary.ask("set last 0 0 1\r\nx"), "STORED");
    await_equal(&primary, &second);
}

#[test]
fn a_primary_that_stops_sends_a_burst_to_its_replica() {
    let mut primary = Server::primary(&["-t", "1"]);
    let link = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(link.port(), &[]);
    await_complete_copy(&primary, &replica);
    link.limit(1_000_000);
    let (mut client, value) = (primary.connect(), "x".repeat(10_000));
    for key in 0..400 {
        assert_eq!(client.ask(&format!("set {key} 0 0 10000\r\n{value}")), "STORED");
    }
    primary.stop_with(Signal::TERM).unwrap();
    assert_eq!(replica.stat_number("curr_items"), 400);
}

#[test]
fn a_primary_whose_replica_hangs_in_a_burst_exits_with_an_error() {
    let mut nodes = Cluster::new(2, &["-t", "1", "--replicas", "1"]);
    nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
    nodes.form();
    nodes.await_groups("the replica is in sync", None, true);
    let primary = nodes.primary();
    nodes.proxies[primary].limit(200_000);
    let (mut client, value) = (nodes.node(primary).connect(), "x".repeat(10_000));
    for key in 0..1000 {
        assert_eq!(client.ask(&format!("set {key} 0 0 10000\r\n{value}")), "STORED");
    }
    nodes.node(primary).signal("TERM");
    await_that("it advances", || nodes.node(1 - primary).stat_number("curr_items") > 60);
    nodes.node(1 - primary).signal("STOP");
    await_that("it gives up", || nodes.node(primary).log().contains("no replica has taken over"));
    assert_eq!(nodes.nodes[primary].wait().code(), Some(71));
}

/// The name and the nice value of each thread of a node.
fn threads_of(node: &Server) -> Vec<(String, String)> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid()));
    let stats = (threads.expect("the node is running").flatten())
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    // These are the fields 2 and 19: see proc_pid_stat(5).
    let field = |stat: &str, at| stat.split(' ').nth(at).expect("a whole line").to_owned();
    stats.map(|stat| (field(&stat, 1), field(&stat, 18))).collect()
}

/// Goal: on a busy machine, heartbeats and changes of role do not wait for other processes.
#[test]
fn threads_that_detect_failures_keep_their_priority() {
    let nodes = Cluster::formed(2, &[]);
    let nice = |name| threads_of(nodes.node(0)).into_iter().find(|it| it.0 == name).map(|it| it.1);
    let normal = nice("(cluster)").expect("the node has a cluster thread");
    let _silent = std::net::TcpStream::connect(nodes.address(0)).expect("it listens");
    for name in ["(greeting)", "(replication)", "(roles)"] {
        await_that(name, || nice(name).as_ref() == Some(&normal));
    }
}

#[test]
fn only_the_scrubber_of_an_idle_node_has_a_lower_priority() {
    let authority = crate::certificates::Authority::create();
    let http = format!("127.0.0.1:{}", crate::ports::free_port());
    let node = authority.server("", &["--compress", "--http", &http]);
    assert_eq!(authority.client().connect(node.port()).ask("mn"), "MN");
    node.status();
    let lowered = || {
        let threads = threads_of(&node);
        Vec::from_iter(threads.iter().filter(|it| it.1 != threads[0].1).map(|it| it.0.clone()))
    };
    crate::wait::await_value(lowered, |names| names == &["(scrubber)"]);
}

#[test]
fn more_nodes_need_no_more_threads() {
    let count = |nodes: &Cluster| threads_of(nodes.node(0)).len();
    let alone = count(&Cluster::formed(1, &[]));
    let nodes = Cluster::formed(7, &[]);
    // Handshakes have threads for a moment.
    await_that("the threads are as few as those of a single node", || count(&nodes) <= alone);
}
