//! Nodes of a cluster that restart with their records (`-e`), alone or after `ringctl cluster
//! stop`.

mod bad_files;
mod campaign;
mod spares;

use std::path::PathBuf;
use std::process::Output;

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::error::or_panic;
use ringcache_test_support::etcd::EtcdCluster;
use ringcache_test_support::terminal::Terminal;
use ringcache_test_support::text;
use ringcache_test_support::writers::{WriterPlan, Writers};
use serde_json::Value;

use crate::ports::free_port;
use crate::server::{Launch, Listen, run, run_ringcached};
use crate::wait::await_value;

/// The nodes of a cluster, each with a memory file.
struct WarmNodes {
    nodes: Cluster,
    flags: Vec<String>,
}

impl WarmNodes {
    fn formed(count: usize, flags: &[&str]) -> Self {
        // A writer may try the port of a stopped node, so no other test may get it.
        let launch = Launch { listen: Listen::Port(0), ..Launch::ringcached(flags) };
        Self::form(Cluster::of(count, launch))
    }

    fn form(nodes: Cluster) -> Self {
        let own = ["-t", "2", "-m", "64", "--balance", "memory"].map(str::to_owned);
        let flags = [&own[..], &nodes.flags].concat();
        let mut warm = Self { nodes, flags };
        (0..warm.count()).for_each(|at| warm.start(at));
        warm.nodes.await_that("the cluster has format 4", |status| status["format"] == 4);
        warm.await_settled();
        warm
    }

    fn count(&self) -> usize {
        self.nodes.ports.len()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.nodes.directory().path().join(name)
    }

    fn file(&self, at: usize) -> PathBuf {
        self.path(&format!("memory{at}"))
    }

    fn metadata(&self, at: usize) -> PathBuf {
        self.file(at).with_extension("meta")
    }

    fn start(&mut self, at: usize) {
        self.start_with(at, &[]);
    }

    /// Starts a node with flags that override the usual ones.
    fn start_with(&mut self, at: usize, flags: &[&str]) {
        self.nodes.flags = self.flags.clone();
        self.nodes.flags.extend(["-e".to_owned(), self.file(at).display().to_string()]);
        self.nodes.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
        self.nodes.start(at);
    }

    /// Runs a node whose start must fail, and returns its error.
    fn refused_start(&self, at: usize, flags: &[&str]) -> String {
        let file = self.file(at).display().to_string();
        refusal_in(&run(&mut self.nodes.command_of(at, &[&["-e", &file], flags].concat())))
    }

    /// Waits for the end of a node, and returns its exit code and its log.
    fn await_exit(&mut self, at: usize) -> (Option<i32>, String) {
        let code = self.nodes.nodes[at].wait().code();
        self.nodes.kill(at);
        (code, self.nodes.node(at).stderr())
    }

    fn suspend(&mut self, at: usize) {
        self.nodes.node(at).signal("USR1");
        let (code, log) = self.await_exit(at);
        assert!(code == Some(0) && log.contains("saved the records"), "{code:?}: {log}");
    }

    /// Runs `cluster stop` on a node, and waits for the end of all of them.
    fn stop_all(&mut self, at: usize) -> Value {
        let output = self.nodes.node(at).ringctl(&["cluster", "stop", "--json"]);
        assert!(output.status.success(), "{}", printed(&output));
        for node in self.nodes.running() {
            assert!(!has_open_files(node.pid()), "a node still holds its ports and locks");
        }
        for at in 0..self.count() {
            let (code, log) = self.await_exit(at);
            assert_eq!(code, Some(0), "{log}");
        }
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    /// Like `cluster wait`, without its pause.
    fn await_settled(&self) {
        self.nodes.await_that("the next node may restart", |status| {
            status["verdict"]["restart_waits_for"].is_null()
        });
    }

    /// Waits until the cluster has given up the group of a node's former process.
    fn await_replacement(&self, at: usize) {
        let is_running = self.nodes.node(at).is_started();
        self.nodes.await_that("the slots of the former process are served", |status| {
            let all = status["nodes"].as_array().expect("a list").iter();
            let own: Vec<_> = all.filter(|it| it["address"] == self.nodes.address(at)).collect();
            let is_replaced = match is_running {
                true => own.len() == 1,
                false => own.iter().all(|node| node["role"] != "primary"),
            };
            is_replaced && status["verdict"]["failing_slots"] == 0
        });
    }

    fn await_log(&self, at: usize, line: &str) {
        await_value(|| self.nodes.node(at).stderr(), |log| log.contains(line));
    }

    fn stored_records(&self) -> u64 {
        self.nodes.running().map(|node| node.stat_number("curr_items")).sum()
    }

    /// Writers that have stored records, and wait for [`WarmNodes::change`].
    fn fill(&self) -> Writers {
        let plan = WriterPlan { count: 1, keys: 2_000, batch_max: 40, ..WriterPlan::default() };
        let writers = Writers::start(plan, Vec::new());
        self.change(0, &writers);
        writers
    }

    /// Overwrites or deletes most keys.
    fn change(&self, at: usize, writers: &Writers) {
        writers.redirect(vec![self.nodes.node(at).address().clone()]);
        writers.await_changes(1_500);
        writers.redirect(Vec::new());
    }

    /// The number of records that were lost since the last call. Panics if any has an outdated
    /// value.
    fn count_lost(&self, at: usize, writers: &Writers) -> usize {
        writers.assert_nothing_wrong(self.nodes.node(at)).0.gone.len()
    }
}

/// Runs `ringcached`, which must refuse its memory file, and returns the error.
fn refusal(flags: &[&str]) -> String {
    let sockets = ["-l", "127.0.0.1", "-p", "-1", "--admin-socket", "off"];
    refusal_in(&run_ringcached(&[&sockets[..], flags].concat()))
}

fn refusal_in(output: &Output) -> String {
    let error = printed(output);
    assert!(output.status.code() == Some(71) && error.contains("was not changed"), "{error}");
    error
}

/// Whether any thread of a process has a file descriptor.
fn has_open_files(pid: impl std::fmt::Display) -> bool {
    let entries = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut threads = entries(format!("/proc/{pid}/task").into());
    threads.any(|thread| entries(thread.path().join("fd")).next().is_some())
}

fn printed(output: &Output) -> String {
    text(&output.stdout) + &text(&output.stderr)
}

/// Goal: without replicas, records survive the restart of one node and of all, whatever else
/// changes with it.
#[test]
fn records_survive_restarts_with_other_flags_and_addresses() {
    let mut warm = WarmNodes::formed(3, &[]);
    let writers = warm.fill();
    warm.suspend(1);
    let early = warm.nodes.node(0).ringctl(&["cluster", "wait", "--timeout", "1"]);
    assert!(!early.status.success() && printed(&early).contains("is suspended"), "{early:?}");
    warm.nodes.ports[1] = free_port();
    warm.start_with(1, &["-t", "1"]);
    warm.nodes.node(0).control(&["cluster", "wait"]);
    assert_eq!(warm.count_lost(0, &writers), 0);

    warm.change(1, &writers);
    let records = warm.stored_records();
    let summary = warm.stop_all(2);
    let saved = summary["nodes"].as_array().expect("a list").iter();
    assert_eq!(saved.filter_map(|node| node["records"].as_u64()).sum::<u64>(), records);
    // Without a majority its claim stays open, and must survive another restart.
    warm.start(0);
    warm.suspend(0);
    (0..3).for_each(|at| warm.start_with(at, &["-m", "128"]));
    warm.await_settled();
    assert_eq!(warm.count_lost(2, &writers), 0);
}

/// Goal: neither a restart of a replica nor one of the whole cluster needs a full copy, and the
/// replica that took no copy has everything.
#[test]
fn replicas_resume_from_their_saved_positions() {
    let mut warm = WarmNodes::formed(2, &["--replicas", "1"]);
    let writers = warm.fill();
    let copies = |warm: &WarmNodes, at: usize| {
        let mut connection = warm.nodes.node(at).connect();
        ["new", "foreign", "ahead", "forgotten"].map(|cause| {
            connection.stat("stats replication", &format!("full_copies_{cause}")).expect("a count")
        })
    };
    warm.stop_all(0);
    (0..2).for_each(|at| warm.start(at));
    warm.await_settled();
    let (former, next) = (warm.nodes.primary(), 1 - warm.nodes.primary());
    assert_eq!(copies(&warm, former), ["0"; 4]);

    warm.suspend(former);
    warm.change(next, &writers);
    warm.start(former);
    warm.await_settled();
    assert_eq!(copies(&warm, next), ["0"; 4]);
    warm.suspend(next);
    assert_eq!(warm.count_lost(former, &writers), 0);
}

/// Goal: exit code 0 means that every node has stopped with its records.
#[test]
fn a_stop_that_would_lose_records_is_refused_or_reported() {
    let mut warm = WarmNodes::formed(3, &[]);
    let fails_with = |warm: &WarmNodes, flags: &[&str], reason: &str| {
        let output = warm.nodes.node(0).ringctl(&[&["cluster", "stop"], flags].concat());
        let (code, printed) = (output.status.code(), printed(&output));
        assert!(code == Some(1) && printed.contains(reason), "{code:?}: {printed}");
        printed
    };
    warm.suspend(2);
    warm.nodes.await_that("it is down", |status| status["verdict"]["health"] == "failing");
    assert!(fails_with(&warm, &[], "nothing was stopped").contains(&warm.nodes.address(2)));
    warm.nodes.flags = warm.flags.clone();
    warm.nodes.start(2);
    warm.nodes.node(0).control(&["cluster", "set", "balance", "off"]);
    warm.await_replacement(2);
    warm.nodes.node(0).control(&["cluster", "move", "0-9", &warm.nodes.address(2)]);
    fails_with(&warm, &[], &format!("the records of {} would be lost", warm.nodes.address(2)));
    assert_eq!(status(warm.nodes.node(1))["is_stopped"], false);

    std::fs::create_dir(warm.metadata(1)).expect("it prevents the save");
    let printed = fails_with(&warm, &["--force", "--json"], "without -e");
    assert!(printed.contains(r#""outcome":"failed""#) && printed.contains(r#""saved""#));
    let ends = [0, 1, 2].map(|at| warm.await_exit(at));
    assert_eq!(ends.each_ref().map(|end| end.0), [Some(0), Some(71), Some(0)], "{ends:?}");
    assert!(ends[1].1.contains("the records were not saved"), "{}", ends[1].1);
}

/// Goal: nodes without voter files keep their records too, and a terminal shows how many.
#[test]
fn a_cluster_in_etcd_is_stopped_from_a_terminal() {
    let (Some(mut etcd), Some(terminal)) = (EtcdCluster::installed(), Terminal::open()) else {
        return;
    };
    or_panic(etcd.start());
    let mut nodes = Cluster::new(2, &[]);
    nodes.etcd = Some(etcd.cluster_url("test"));
    let mut warm = WarmNodes::form(nodes);
    warm.nodes.await_that("both have joined", |status| status["nodes"][1].is_object());
    warm.await_settled();
    let writers = warm.fill();
    let answer = format!("Stopped the cluster, and saved {} records.", warm.stored_records());
    terminal.expect(warm.nodes.node(1), &["cluster", "stop"], &answer);
    assert_eq!([0, 1].map(|at| warm.await_exit(at).0), [Some(0); 2]);
    (0..2).for_each(|at| warm.start(at));
    warm.await_settled();
    assert_eq!(warm.count_lost(0, &writers), 0);
}

/// Goal: two stops at once do not wait for each other, and a drain that they interrupt says so.
#[test]
fn stops_on_two_nodes_interrupt_a_drain() {
    let mut warm = WarmNodes::formed(2, &["--move-rate", "1"]);
    let mut client = warm.nodes.node(0).connect();
    for key in 0..100 {
        let set = format!("set key{key} 0 0 400000\r\n{}", "v".repeat(400_000));
        await_value(|| client.ask(&set), |reply| reply == "STORED");
    }
    let nodes = &warm.nodes;
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| nodes.node(0).ringctl(&["cluster", "drain"]));
        nodes.await_that("slots move", |status| status["handovers"][0].is_object());
        let stop = |at| scope.spawn(move || nodes.node(at).ringctl(&["cluster", "stop"]));
        let stops = [0, 1].map(stop).map(|it| it.join().expect("no panic"));
        // The later command may find the cluster stopping.
        assert!(stops.iter().any(|it| it.status.success()), "{stops:?}");
        assert!(stops.iter().all(|it| !printed(it).contains("still runs")), "{stops:?}");
        let reason = printed(&drain.join().expect("no panic"));
        assert!(reason.contains("the cluster was stopped before the node was empty"), "{reason}");
    });
    assert_eq!([0, 1].map(|at| warm.await_exit(at).0), [Some(0); 2]);
}
