//! `--proxy`: what it forwards, and what it says when it cannot.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::process::Signal;
use ringcache_test_support::text;
use ringcache_test_support::writers::{WriterPlan, Writers};

use super::with_lag;
use crate::server::{Server, ringcached_path, run};
use crate::wait::{await_that, await_value};

#[test]
fn a_proxy_is_no_member_and_has_no_records() {
    let nodes = with_lag(Cluster::new(2, &["--lock-prefix", "lock:"]), "1s");
    let (proxy, keys) = (nodes.start_proxy(&[]), [0, 1].map(|at| nodes.key_of(at)));
    let mut client = proxy.connect();
    for (at, key) in keys.iter().enumerate() {
        client.set(key, "x");
        assert_eq!(nodes.node(at).stat_number("curr_items"), 1);
    }
    assert_eq!(or_panic(nodes.topology())["nodes"].as_array().map(Vec::len), Some(2));
    assert_eq!(client.stat("stats settings", "lock_prefix").as_deref(), Some("lock:"));
    client.send("config get cluster\r\n");
    let list = text(&client.receive_until(b"END\r\n"));
    assert!(list.contains(&format!("\n1\n127.0.0.1|127.0.0.1|{}\n\r\n", proxy.port())), "{list}");
    assert_eq!(
        (proxy.status()["role"].as_str(), proxy.stat_number("curr_items")),
        (Some("proxy"), 0)
    );
    assert!(client.ask("lru_crawler metadump all").starts_with("ERROR"));
    let file = nodes.directory().path().join("backup").display().to_string();
    for command in [&["backup", &file][..], &["keys"], &["memory"], &["cluster", "status"]] {
        let output = proxy.ringctl(command);
        assert!(
            !output.status.success() && text(&output.stderr).contains("a proxy "),
            "{output:?}"
        );
    }
}

#[test]
fn planned_restarts_cause_no_error_at_a_proxy() {
    let mut nodes = with_lag(Cluster::new(3, &["--replicas", "2"]), "100ms");
    let proxy = nodes.start_proxy(&[]);
    let writers = Writers::start(WriterPlan::default(), vec![proxy.address().clone()]);
    for _ in 0..2 {
        writers.await_changes(200);
        let primary = nodes.primary();
        or_panic(nodes.nodes[primary].stop_with(Signal::TERM));
        nodes.start(primary);
        or_panic(nodes.await_healthy());
    }
    assert_eq!(writers.assert_intact(&proxy).1.failed(), 0);
}

/// Starts a proxy, and waits until its status and its log name the reason why it has no cluster.
fn refused(list: &str, flags: &[&str], reason: &str) -> Server {
    let proxy = Server::ringcached(&[&["--proxy", "--cluster", list], flags].concat());
    let trouble = || proxy.status()["proxy"]["trouble"].as_str().map(str::to_owned);
    await_value(trouble, |trouble| trouble.as_ref().is_some_and(|it| it.contains(reason)));
    await_value(|| proxy.stderr(), |log| log.contains("no contact with its cluster"));
    proxy
}

#[test]
fn a_proxy_says_why_it_has_no_cluster_and_finds_it_later() {
    let mut nodes = Cluster::new(1, &["--cluster-format", "3"]);
    let list = nodes.list(1);
    let proxy = refused(&list, &[], "refused");
    assert!(proxy.ask("get a").starts_with("SERVER_ERROR no node"));
    let single = Server::primary(&[]);
    refused(&format!("127.0.0.1:{}", single.replication_port()), &[], "has no --cluster");
    nodes.form();
    refused(&list, &[], "a proxy needs format 4");
    let error = nodes.command("set read-lag 1s").expect_err("older nodes would ignore it");
    assert!(error.contains("format 4"), "{error}");
    let secret = nodes.directory().write("other", "the secret of another cluster");
    refused(&list, &["--replication-secret", &secret.display().to_string()], "secret");
    nodes.flags.clear();
    nodes.start(0);
    await_that("the format rises", || nodes.command("upgrade").is_ok());
    await_that("it forwards", || proxy.ask("set a 0 0 1\r\nx") == "STORED");
    // Another cluster at the same address.
    nodes.kill(0);
    std::fs::remove_dir_all(nodes.voter_directory(0)).expect("it exists");
    nodes.start(0);
    await_that("it follows", || proxy.ask("get a") == "END");
}

#[test]
fn a_proxy_reports_failing_commands_and_a_second_cluster() {
    let mut nodes = with_lag(Cluster::new(3, &["--without-majority", "stop"]), "0");
    let other = Cluster::formed(1, &[]);
    let list = format!("{},{}", nodes.address(0), other.address(0));
    let torn = Server::ringcached(&["--proxy", "--cluster", &list]);
    await_value(|| torn.stderr(), |log| log.contains("--cluster leads to two clusters"));
    let proxy = nodes.start_proxy(&[]);
    (1..3).for_each(|at| nodes.kill(at));
    let trouble = || (proxy.ask("get a"), proxy.status()["proxy"]["trouble"].to_string()).1;
    await_value(trouble, |trouble| trouble.contains("commands fail at this proxy"));
}

/// Goal: the command returns only when the new lag holds, also for a proxy that has missed it.
#[test]
fn a_lower_lag_holds_at_a_proxy_that_was_paused() {
    let nodes = with_lag(Cluster::new(1, &[]), "2s");
    let proxy = nodes.start_proxy(&["-t", "1"]);
    let (mut client, mut writer) = (proxy.connect(), nodes.node(0).connect());
    writer.set("a", "old");
    super::read_until(&proxy, &mut client, "a", super::COPY_READS);
    proxy.signal("STOP");
    std::thread::scope(|scope| {
        // Only the second command is awaited, as if the first one had been interrupted.
        let epoch = or_panic(nodes.topology())["epoch"].clone();
        scope.spawn(|| nodes.set("read-lag", "0"));
        await_that("it is committed", || or_panic(nodes.topology())["epoch"] != epoch);
        nodes.set("read-lag", "0");
        writer.set("a", "new");
        client.send("mg a v\r\n");
        proxy.signal("CONT");
    });
    assert_eq!([client.receive_line(), client.receive_line()], ["VA 3", "new"]);
}

#[test]
fn flags_that_contradict_a_proxy_are_refused() {
    for (flags, reason) in [
        ("--proxy", "--proxy needs --cluster"),
        ("--copy-memory 1", "--copy-memory needs --cluster"),
        ("--proxy --cluster etcd://localhost:1/a", "does not use etcd"),
        ("--proxy --cluster other:1", "add --replication-secret"),
        ("--proxy --cluster localhost:1 -l 0.0.0.0", "needs --replication-secret"),
        ("--proxy --cluster localhost:1 --witness", "--witness cannot"),
        ("--proxy --cluster localhost:1 --replication-port 1", "--replication-port cannot"),
        ("--proxy --cluster localhost:1 --node-file a", "--node-file cannot"),
        ("--proxy --cluster localhost:1 -e a", "-e cannot"),
        ("--proxy --cluster localhost:1 -U 1", "-U cannot"),
        ("--proxy --cluster localhost:1 --copy-memory 65", "0 to 64 megabytes"),
    ] {
        let output = run(std::process::Command::new(ringcached_path()).args(flags.split(' ')));
        assert!(!output.status.success() && text(&output.stderr).contains(reason), "{output:?}");
    }
}

/// Goal: all of these fail although the node answers again before they would time out on a member.
#[test]
fn read_wait_is_the_deadline_of_every_command_and_never_shows_a_lock_as_free() {
    let nodes = with_lag(Cluster::new(1, &["--lock-prefix", "lock:"]), "0");
    nodes.set("read-wait", "50ms");
    let proxy = nodes.start_proxy(&["-t", "1"]);
    let mut client = proxy.connect();
    await_that("it is granted", || {
        client.ask("mg lock:a") == "HD" || client.ask("add lock:a 0 20 1\r\nx") == "STORED"
    });
    nodes.node(0).signal("STOP");
    let replies = ["incr a 1", "incr a 1", "get a", "mg lock:a v q"].map(|it| client.ask(it));
    nodes.node(0).signal("CONT");
    for (reply, reason) in
        replies.iter().zip(["write in doubt", "no node", "does not reply", "does not reply"])
    {
        assert!(reply.starts_with("SERVER_ERROR") && reply.contains(reason), "{replies:?}");
    }
    await_that("the node is used again", || client.ask("get a") == "END");

    nodes.node(0).signal("STOP");
    let replies =
        ["gat 9 a b", "get lock:a b", "get a lock:a b", "get a b", "mn"].map(|it| client.ask(it));
    nodes.node(0).signal("CONT");
    for (reply, part) in
        replies.iter().zip(["write in doubt", "SERVER_ERROR", "SERVER_ERROR", "END", "MN"])
    {
        assert!(reply.contains(part), "{replies:?}");
    }
}

#[test]
fn a_proxy_shortens_uniques_but_no_tokens_and_runs_commands_under_a_lock() {
    let nodes = with_lag(Cluster::new(1, &["--lock-prefix", "lock:"]), "1s");
    let proxy = nodes.start_proxy(&["-t", "1", "--small-cas"]);
    let mut client = proxy.connect();
    let unique = |reply: String| reply[4..].parse::<u64>().expect(&reply);
    let first = unique(client.ask("ms a 1 c\r\nx"));
    assert!(first < 1 << 31 && unique(client.ask("mg a c")) == first);
    let swap = format!("ms a 1 C{first}\r\ny");
    assert_eq!([client.ask(&swap), client.ask(&swap)], ["HD", "EX"]);
    await_that("it is granted", || client.ask("add lock:a 0 20 1\r\nx") == "STORED");
    assert_eq!(client.ask("mg lock:a c"), nodes.node(0).ask("mg lock:a c"));
    client.send("get b lock:a a\r\ngat 9 a b\r\nmn\r\n");
    let found =
        "VALUE lock:a 0 1\r\nx\r\nVALUE a 0 1\r\ny\r\nEND\r\nVALUE a 0 1\r\ny\r\nEND\r\nMN\r\n";
    assert_eq!(text(&client.receive(found.len())), found);
    let output = proxy.ringctl(&["lock", "lock:b", "--", "echo", "done"]);
    assert_eq!(text(&output.stdout), "done\n", "{output:?}");
}

#[test]
fn an_idle_proxy_says_that_it_reaches_no_majority() {
    let mut nodes = with_lag(Cluster::new(3, &[]), "0");
    let proxy = nodes.start_proxy(&[]);
    (1..3).for_each(|at| nodes.kill(at));
    await_value(|| proxy.status()["proxy"]["trouble"].to_string(), |it| it.contains("no majority"));
}
