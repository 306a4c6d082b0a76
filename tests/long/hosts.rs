//! The defaults of hosts and clients: Nagle's algorithm, huge pages, and the limits of a process
//! and of a container.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use ringcache_test_support::network::VirtualNetwork;

use crate::server::{Server, in_namespace, peer_program, ringcached_path, run, run_ringcached};
use crate::wait::await_that;

fn of_process(node: &Server, file: &str) -> String {
    fs::read_to_string(format!("/proc/{}/{file}", node.pid())).expect("it runs")
}

/// The acknowledgements that a timer has sent in the node's network namespace.
fn delayed_acks(node: &Server) -> u64 {
    let text = of_process(node, "net/netstat");
    let mut lines = text.lines().map(str::split_whitespace);
    let mut counters = lines.next().expect("names").zip(lines.next().expect("values"));
    counters
        .find(|it| it.0 == "DelayedACKs")
        .and_then(|it| it.1.parse().ok())
        .expect("it is listed")
}

#[test]
fn stores_with_nagles_algorithm_wait_for_no_delayed_ack() {
    /// The buffer of libmemcached, which PHP uses.
    const WRITE_BYTES: usize = 8196;
    const STORES: u64 = 300;
    if let Err(error) = VirtualNetwork::check() {
        return crate::server::skip(&error.to_string());
    }
    for mtu in ["1500", "9001"] {
        let network = VirtualNetwork::new(1).expect("a network");
        let inside = || {
            let words = network.wrapper(0);
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]);
            command
        };
        assert!(run(inside().args(["ip", "link", "set", "lo", "mtu", mtu])).status.success());
        let node = Server::wrapped(&inside(), &["-t", "1"]);
        let address = ("127.0.0.1", node.port());
        let mut client = network.inside(0, || TcpStream::connect(address)).expect("it listens");
        for number in 0..STORES as usize {
            let bytes = (1000 << (number % 10)) + number * 37;
            let value = "x".repeat(bytes) + "\r\n";
            client.write_all(format!("set k 0 0 {bytes}\r\n").as_bytes()).unwrap();
            value.as_bytes().chunks(WRITE_BYTES).for_each(|it| client.write_all(it).unwrap());
            let mut reply = [0; 8];
            client.read_exact(&mut reply).unwrap();
            assert_eq!(&reply, b"STORED\r\n");
        }
        // The timer also fires if a busy machine does not run the node.
        let late = delayed_acks(&node);
        assert!(late < STORES / 20, "{late} with MTU {mtu}");
    }
}

/// After many requests in parts, a node lets the kernel collect the rest of each value.
#[test]
fn a_client_that_stores_in_parts_can_stop_anywhere() {
    let node = Server::ringcached(&["-t", "1"]);
    let mut client = TcpStream::connect(("127.0.0.1", node.port())).unwrap();
    client.set_nodelay(true).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut neighbour = node.connect();
    for number in 0..1200 {
        let value = format!("{number:010}").repeat(if number % 7 == 0 { 30_000 } else { 4000 });
        let request = format!("set k 0 0 {}\r\n{value}\r\n", value.len());
        let (head, rest) = request.as_bytes().split_at(100);
        let (middle, end) = rest.split_at(rest.len() - 1 - number % 20);
        client.write_all(head).unwrap();
        // The worker has ended a turn when it answers.
        assert_eq!(neighbour.ask("mn"), "MN");
        let before = (number % 150 == 149).then(|| node.stat_number("bytes_read"));
        client.write_all(middle).unwrap();
        if let Some(before) = before {
            let has_read = || node.stat_number("bytes_read") >= before + middle.len() as u64;
            await_that("the node reads an incomplete value", has_read);
        }
        for (request, expected) in [(end, "STORED\r\n"), (b"mn\r\n", "MN\r\n")] {
            client.write_all(request).unwrap();
            let mut reply = vec![0; expected.len()];
            client.read_exact(&mut reply).unwrap();
            assert_eq!(reply, expected.as_bytes());
        }
        assert!(neighbour.get("k") == Some(value), "{number}");
    }
}

#[test]
fn the_kernel_commits_only_used_memory_and_may_refill_none() {
    for flags in [&["-t", "2"][..], &["-t", "2", "-L"]] {
        let node = Server::ringcached(flags);
        let mut client = node.connect();
        (0..400).for_each(|key| client.set(&key.to_string(), "x".repeat(key * 200)));
        let (mut kibibytes, mut writable) = (0, 0);
        let has_huge_pages = fs::exists("/sys/kernel/mm/transparent_hugepage").unwrap();
        for line in of_process(&node, "smaps").lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            if words[0] == "Size:" {
                kibibytes = words[1].parse::<u64>().unwrap();
            } else if words[0] == "VmFlags:" && words.contains(&"wr") {
                writable += kibibytes;
                assert!(kibibytes < 16 << 10 || words.contains(&"nh") || !has_huge_pages, "{line}");
            }
        }
        assert!(writable < 160 << 10, "{writable} KiB are writable");
    }
}

#[test]
fn a_node_fills_its_memory_under_limits_of_the_address_space() {
    for (kind, mebibytes) in
        [("as", 500), ("as", 700), ("as", 1400), ("as", 2900), ("data", 200), ("data", 660)]
    {
        let mut prlimit = Command::new("prlimit");
        prlimit.arg(format!("--{kind}={}", mebibytes * (1_u64 << 20)));
        let node = Server::wrapped(&prlimit, &["-m", "64", "-t", "4"]);
        let mut client = node.connect();
        (0..1000).for_each(|key| client.set(&key.to_string(), "x".repeat(key * 200)));
        assert!(node.stat_number("bytes") > 48 << 20, "{kind} {mebibytes}");
    }
}

/// A command that runs its arguments with the files of a cgroup that has this limit.
pub fn in_container(mebibytes: u64) -> Option<Command> {
    let setup = format!(
        "mount -t tmpfs none /sys/fs/cgroup; cd /sys/fs/cgroup; mkdir memory; \
         echo {} | tee memory.max > memory/memory.max; echo sock 0 > memory.stat; \
         ln memory.stat memory",
        mebibytes << 20
    );
    in_namespace("--mount", &setup)
}

fn needed_mebibytes(flags: &[&str]) -> u64 {
    let output = run_ringcached(&[flags, &["--memory-needed"]].concat());
    String::from_utf8_lossy(&output.stdout).trim().parse().unwrap_or_else(|_| panic!("{output:?}"))
}

#[test]
fn auto_starts_with_a_warning_if_only_the_compression_of_long_values_lacks_room() {
    let Some(container) = in_container(72) else { return };
    let node = Server::wrapped(&container, &["-m", "auto", "-t", "4", "-I", "4m", "--compress"]);
    assert!(node.status()["memory_needed_bytes"].as_u64() > Some(72 << 20));
    assert!(node.stderr().contains("lower -m"), "{}", node.stderr());
}

#[test]
fn auto_leaves_room_for_stalled_clients_or_says_why_nothing_fits() {
    for (limit, expected) in [(64, 32..33), (1024, 820..821), (4096, 3500..3700)] {
        let Some(container) = in_container(limit) else { return };
        let node = Server::wrapped(&container, &["-m", "auto", "-t", "2"]);
        let taken = node.stat_number("limit_maxbytes") >> 20;
        let needed = |it: u64| needed_mebibytes(&["-m", &it.to_string(), "-t", "2"]);
        assert!(needed(taken) <= limit && expected.contains(&taken), "{taken} of {limit}");
        assert_eq!(node.status()["memory_needed_bytes"], needed(taken) << 20);
        assert!(!node.stderr().contains("lower -m"), "{}", node.stderr());
    }
    assert!(
        needed_mebibytes(&[
            "-m",
            "820",
            "-t",
            "4",
            "--cluster",
            "127.0.0.1:12211",
            "-l",
            "127.0.0.1"
        ]) <= 1024
    );
    for (limit, expected) in
        [(16, "at least 31 MiB, but the memory limit is 16 MiB"), (1 << 30, "needs a container")]
    {
        let Some(mut container) = in_container(limit) else { return };
        let output = run(container.arg(ringcached_path()).args([
            "-m",
            "auto",
            "-t",
            "2",
            "-l",
            "127.0.0.1",
        ]));
        assert_eq!(output.status.code(), Some(64));
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
}

#[test]
fn waiting_uploads_are_closed_before_their_sockets_reach_the_limit() {
    let Some(container) = in_container(64) else { return };
    let node = Server::wrapped(&container, &["-m", "16", "-t", "1"]);
    let statistics = format!("/proc/{}/root/sys/fs/cgroup/memory.stat", node.pid());
    fs::write(statistics, "anon 30000000\nsock 30000000\n").unwrap();
    let mut stalled: Vec<_> = (0..200).map(|_| node.connect()).collect();
    for client in &mut stalled {
        client.send("set k 0 0 1000000\r\nx");
        let waiting = node.stat_number("ringcache_starving_connections");
        assert!(waiting < 50, "{waiting} clients wait");
    }
}

#[test]
fn sockets_above_their_share_get_no_replies_that_they_cannot_transmit() {
    let Some(container) = in_container(64) else { return };
    let node = Server::wrapped(&container, &["-m", "auto", "-t", "1"]);
    let (mut client, value) = (node.connect(), "x".repeat(10_000));
    client.set("k", &value);
    let statistics = format!("/proc/{}/root/sys/fs/cgroup/memory.stat", node.pid());
    fs::write(statistics, "anon 1\nsock 60000000\n").unwrap();
    (0..200).for_each(|_| assert_eq!(client.get("k").as_ref(), Some(&value)));
    let before = node.stat_number("cmd_get");
    let mut stalled: Vec<_> = (0..40).map(|_| node.connect()).collect();
    stalled.iter_mut().for_each(|client| client.send("get k\r\n".repeat(1000)));
    await_that("the node's own buffers fill", || node.stderr().contains("closed a silent client"));
    let answered = node.stat_number("cmd_get") - before;
    assert!(answered < 40 * 100, "{answered} replies of 10 KB");
}

#[test]
fn the_chart_gives_each_pod_what_its_flags_need() {
    let Some(helm) = peer_program("helm") else { return };
    for (template, values) in [
        ("statefulset", "threads=2"),
        ("statefulset", "warmRestart.enabled=true,persistence.size=1Ti"),
        ("statefulset", "allocatedMemory=64,threads=3,maxItemMemory=5,tls.secretName=a"),
        ("statefulset", "allocatedMemory=30000,threads=8,flash.enabled=true,persistence.size=1Ti"),
        ("statefulset", "architecture=standalone,replicaCount=1,allocatedMemory=200"),
        ("statefulset", "architecture=standalone,replicaCount=1,compression.enabled=true"),
        ("statefulset", "grafana.yaml"),
        ("proxy", "proxy.enabled=true"),
    ] {
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/chart");
        let mut command = Command::new(&helm);
        let flag = if values.ends_with(".yaml") { "--values" } else { "--set" };
        command.current_dir(chart);
        command.args(["template", "a", ".", "--set=image.repository=a", flag, values]);
        let output = run(command.arg(format!("--show-only=templates/{template}.yaml")));
        let text = String::from_utf8_lossy(&output.stdout)
            .replace("$(CLUSTER_SIZE)", "4")
            .replace("$(CLIENT_SERVERS)", "a-0:11211")
            .replace("$(POD_NAME)", "a-0")
            .replace("$(NODE_NAME)", "a")
            .replace("$(", "")
            .replace(')', "");
        let items = text.lines().filter_map(|line| line.trim().strip_prefix("- "));
        let flags: Vec<&str> = items.filter(|it| it.starts_with("--")).collect();
        let needed = format!("memory: {}Mi", needed_mebibytes(&flags));
        assert!(text.contains(&needed), "{values}: no {needed} in {output:?}");
    }
}
