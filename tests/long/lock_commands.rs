//! `ringctl lock` and `ringctl locks` with real nodes and real commands.

mod listing;
mod processes;

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Output, Stdio};

use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::text;

use crate::certificates::Authority;
use crate::server::{Directory, Server, ringctl_path, run};
use crate::wait::{await_some, await_that, await_value};

/// Prints a line, and runs until its input ends.
const HOLD: &str = "echo $RINGCACHE_LOCK_TOKEN; exec cat";

/// A cluster in which the lock `lock:ready` was granted once.
fn cluster(count: usize, flags: &[&str]) -> Cluster {
    let nodes =
        Cluster::formed(count, &[&["--lock-prefix", "lock:,job/", "-t", "1"], flags].concat());
    nodes.await_that("the cluster is ready", |it| {
        matches!(it["verdict"]["health"].as_str(), Some("healthy" | "exposed"))
    });
    let granted = nodes.node(0).ringctl(&["lock", "ready", "--", "true"]);
    assert!(granted.status.success(), "{granted:?}");
    nodes
}

fn client_address(node: &Server) -> String {
    format!("127.0.0.1:{}", node.port())
}

/// `ringctl lock WORDS -- sh -c SCRIPT`.
fn lock(words: &str, script: &str) -> Command {
    let mut command = Command::new(ringctl_path());
    command.arg("lock").args(words.split(' ')).args(["--", "sh", "-c", script]);
    command
}

/// Like [`lock`], with the node's socket.
fn lock_at(node: &Server, words: &str, script: &str) -> Command {
    lock(&format!("{words} --socket {}", node.admin.socket().display()), script)
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, error: &str) {
    let is_expected = output.status.code() == Some(code) && text(&output.stderr).contains(error);
    assert!(is_expected, "expected {code} and {error:?}: {output:?}");
}

/// A ringctl in the background. Dropping it kills the process.
struct Job {
    process: Child,
    output: BufReader<ChildStdout>,
    directory: Directory,
}

impl Job {
    fn start(command: &mut Command) -> Self {
        let directory = Directory::create();
        let errors = File::create(directory.path().join("errors")).expect("it is writable");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors);
        let mut process = command.spawn().expect("ringctl was built");
        Self { output: BufReader::new(process.stdout.take().expect("a pipe")), process, directory }
    }

    #[track_caller]
    fn line(&mut self) -> String {
        let mut line = String::new();
        let length = self.output.read_line(&mut line).expect("text");
        assert!(length > 0, "the job has ended: {}", self.errors());
        line.trim_end().to_owned()
    }

    #[track_caller]
    fn number(&mut self) -> u64 {
        self.line().parse().expect("a number")
    }

    fn type_in(&self, input: &str) {
        self.process.stdin.as_ref().expect("a pipe").write_all(input.as_bytes()).expect("it runs");
    }

    fn errors(&self) -> String {
        fs::read_to_string(self.directory.path().join("errors")).expect("it was created")
    }

    /// Waits for the exit, which must have this code and this part of a message.
    #[track_caller]
    fn ends(&mut self, code: i32, error: &str) {
        let status = await_some("the job ends", || self.process.try_wait().expect("a child"));
        assert_ends(&Output { status, stdout: vec![], stderr: self.errors().into() }, code, error);
    }

    /// Ends a job that runs [`HOLD`].
    #[track_caller]
    fn finish(&mut self) {
        self.process.stdin = None;
        self.ends(0, "");
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

#[test]
fn commands_take_turns_and_keep_their_streams_and_codes() {
    let nodes = cluster(1, &[]);
    let node = nodes.node(0);
    let mut client = node.connect();
    let mut first = Job::start(&mut lock_at(node, "a", HOLD));
    let token = first.number();
    assert_eq!(client.ask("mg lock:a c"), format!("HD c{token}"));
    first.type_in("through\n");
    assert_eq!(first.line(), "through");

    let holder = format!(":{}:", first.process.id());
    for wait in ["0", "0.2"] {
        let refused = run(&mut lock_at(node, &format!("lock:a --wait {wait}"), "echo ran"));
        assert_ends(&refused, 75, &holder);
        assert!(refused.stdout.is_empty());
    }
    let mut second = Job::start(&mut lock(&format!("a --server {}", client_address(node)), HOLD));
    await_that("it waits", || node.stat_number("ringcache_lock_waiters") == 1);
    first.finish();
    assert!(second.number() > token);
    second.finish();
    assert_eq!((first.errors().len(), second.errors().lines().count()), (0, 1));
    assert!(second.errors().starts_with("waiting: the lock lock:a is held by "));

    for (script, code) in [("exit 3", 3), ("kill -KILL $$", 137)] {
        assert_ends(&run(&mut lock_at(node, "a --wait 0", script)), code, "");
    }
    for (program, code) in [("/no/such/program", 127), ("/dev/null", 126)] {
        assert_ends(&node.ringctl(&["lock", "a", "--wait", "0", "--", program]), code, program);
    }
    assert_eq!(client.ask("mg lock:a"), "EN");

    let port = node.port();
    let mut spaced = Job::start(&mut lock(&format!(r"job/a\x20b -p {port}"), HOLD));
    let token = spaced.number();
    assert_eq!(client.ask("mg am9iL2EgYg== b c"), format!("HD c{token}"));
    spaced.finish();

    let long = "x".repeat(246);
    for (words, error) in [
        ("a --ttl 31", "lock-ttl-max of 30 s"),
        ("a --ttl 0", "--ttl"),
        ("a --wait=-1", "--wait"),
        ("a --server 127.0.0.1:1", "only one of"),
        (&long, "too long"),
    ] {
        assert_ends(&run(&mut lock_at(node, words, "true")), 2, error);
    }
}

#[test]
fn the_command_outlasts_a_primary_that_hangs() {
    let flags = ["--replicas", "2", "--replication-mode", "semi-sync"];
    let nodes = cluster(3, &flags);
    let primary = status(nodes.node(0))["groups"][0]["primary"].clone();
    let primary = (0..3).find(|at| primary == nodes.address(*at)).expect("a node is the primary");
    let mut job = Job::start(&mut lock_at(nodes.node(primary), "a --ttl 9", HOLD));
    let token = job.number();
    nodes.node(primary).signal("STOP");
    let others = [1, 2].map(|step| nodes.node((primary + step) % 3));
    await_that("another node has renewed the lock", || {
        assert_eq!(job.errors(), "");
        others.iter().any(|server| server.stat_number("ringcache_lock_renewals") > 0)
    });
    assert_eq!(others[0].connect().ask("mg lock:a c"), format!("HD c{token}"));
    job.finish();
    assert_eq!(job.errors(), "");
    assert_eq!(others[0].connect().ask("mg lock:a c"), "EN");
}

#[test]
fn without_a_majority_nothing_starts_or_continues() {
    let mut nodes = cluster(3, &["--replicas", "2"]);
    let primary = status(nodes.node(0))["groups"][0]["primary"].clone();
    let primary = (0..3).find(|at| primary == nodes.address(*at)).expect("a node is the primary");
    let mut job = Job::start(&mut lock_at(nodes.node(primary), "a --ttl 3", HOLD));
    job.line();
    [1, 2].into_iter().for_each(|step| nodes.kill((primary + step) % 3));
    let mut client = nodes.node(primary).connect();
    await_value(|| client.ask("add lock:b 0 1 1\r\nx"), |reply| reply.contains("majority"));
    let refused = run(&mut lock_at(nodes.node(primary), "c --wait 0", "echo ran"));
    assert_ends(&refused, 125, "majority");
    assert!(refused.stdout.is_empty());
    job.ends(76, "not renewed in time");
}

#[test]
fn a_plain_record_never_passes_for_a_lock() {
    let (single, memcached) = (Server::ringcached(&["-t", "1"]), Server::memcached(&[]));
    for server in [&single].into_iter().chain(&memcached) {
        let words = format!("a --server 127.0.0.1:{}", server.port());
        assert_ends(&run(&mut lock(&words, "true")), 125, "this server has no locks");
        assert_eq!(server.stat_number("cmd_set"), 0);
    }
    assert_ends(&run(&mut lock_at(&single, "a", "true")), 125, "--cluster");
    assert_ends(&single.ringctl(&["locks"]), 1, "--cluster");

    // The waiter's only other server has no locks.
    let (mut nodes, other) = (cluster(1, &[]), cluster(1, &[]));
    let waiter = |node: &Server, wait| {
        assert_eq!(node.connect().ask("add lock:a 0 30 1\r\nx"), "STORED");
        let servers = [node, &single].map(client_address).join(",");
        let job = Job::start(&mut lock(&format!("a --wait {wait} --server {servers}"), "true"));
        await_value(|| job.errors(), |errors| errors.contains("is held by x"));
        job
    };
    let (mut reconnecting, mut connected) = (waiter(nodes.node(0), 3), waiter(other.node(0), 60));
    nodes.kill(0);
    let node = other.node(0);
    assert!(node.ringctl(&["cluster", "set", "lock-prefix", "off"]).status.success());
    await_that("locks are off", || {
        node.connect().stat("stats settings", "lock_prefix").as_deref() == Some("off")
    });
    node.connect().ask("delete lock:a");
    connected.ends(125, "the key is not a lock");
    assert_ends(&run(&mut lock_at(node, "a", "true")), 125, "cluster set lock-prefix");
    assert_ends(&node.ringctl(&["locks"]), 1, "cluster set lock-prefix");
    reconnecting.ends(125, "this server has no locks");
    assert_eq!(single.stat_number("cmd_set"), 0);
}

#[test]
fn logins_certificates_and_remote_operators_work() {
    let files = Authority::create();
    let (users, wrong) = (files.write("users", "ann:a b\r\n"), files.write("wrong", "ann:b\n"));
    let secret = files.write("secret", "open sesame");
    let path = |name| files.path(name).display().to_string();
    let options = files.options(&format!("{},ssl_verify_mode=2", files.trust()));
    let flags = ["--lock-prefix", "lock:", "-t", "1", "-Y", &users, "-Z", "-o", &options];
    let encrypted = Cluster::formed(1, &[&flags[..], &["--replication-secret", &secret]].concat());
    let trust = format!("--tls-ca {}", path("ca.pem"));
    let tls = format!("{trust} --tls-cert {} --tls-key {}", path("chain.pem"), path("key.pem"));
    for (flags, code, error) in [
        (format!("{tls} --login {users}"), 0, ""),
        (format!("{tls} --login {wrong}"), 125, "--login is refused"),
        (format!("{tls} --login {secret}"), 2, "user:password"),
        (tls.clone(), 125, "pass --login"),
        (trust, 125, "--tls-cert"),
        (format!("--login {users}"), 125, "--tls-ca"),
    ] {
        let output = run(&mut lock_at(encrypted.node(0), &format!("a {flags}"), "true"));
        assert_ends(&output, code, error);
    }

    let open = cluster(1, &["--replication-secret", &secret]);
    let words = format!("a --host {} --secret {secret} --login {users}", open.address(0));
    assert_ends(&run(&mut lock(&words, "exit 7")), 7, "");
    assert_eq!(open.node(0).connect().ask("mg login"), "EN", "the password is no value");
}

/// Whether a process runs. A zombie does not.
fn is_alive(process: u64) -> bool {
    let stat = fs::read_to_string(Path::new("/proc").join(process.to_string()).join("stat"));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}
