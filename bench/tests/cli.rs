//! Runs `ringbench` as a process, and checks its exit codes and messages, and that it leaves no
//! servers running.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::{Directory, Launch, Server, ServerAddress};

fn ringbench(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_ringbench"))
        .args(arguments)
        .output()
        .expect("the program was just built")
}

/// Asserts exit code 2, nothing on stdout, and the reason on stderr.
fn assert_no_result(arguments: &[&str], reason: &str) {
    let output = ringbench(arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
    assert!(output.stdout.is_empty(), "half a report: {}", String::from_utf8_lossy(&output.stdout));
    assert!(stderr.contains(reason), "{arguments:?}: {stderr}");
}

fn start_floor() -> Server {
    let (program, port) = (env!("CARGO_BIN_EXE_ringbench").into(), free_port());
    let (arguments, address) =
        (["floor", "--port", &port.to_string()], ServerAddress::loopback(port));
    Server::start(Launch::other(program, Directory::create(), &arguments, address))
}

/// A script that accepts a server's arguments and runs a floor. Removed on drop.
struct ServerScript {
    path: PathBuf,
    directory: Directory,
}

impl ServerScript {
    fn new(name: &str) -> ServerScript {
        ServerScript::with_script(name, "")
    }

    /// A server that kills itself while it is under load: after 0.3 s of CPU time with 50 open
    /// descriptors. The keys are stored before that, on one connection.
    fn dying(name: &str) -> ServerScript {
        let watcher = "(
            while all=$(ls /proc/$$/fd) && set -- $all && [ $# -lt 50 ]; do sleep 0.02; done
            ticks() { set -- $(cut -d' ' -f14-15 /proc/$$/stat); echo $(($1 + $2)); }
            end=$(($(ticks) + 30))
            while [ $(ticks) -lt $end ]; do sleep 0.02; done
            kill -9 $$
        ) &\n";
        ServerScript::with_script(name, watcher)
    }

    fn with_script(name: &str, prelude: &str) -> ServerScript {
        let own = env!("CARGO_BIN_EXE_ringbench");
        // Servers are started with `-l ADDRESS -p PORT`.
        let script = format!("#!/bin/sh\n{prelude}exec {own} floor --port \"$4\"\n");
        let directory = Directory::create();
        let path = directory.write(name, script);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).expect("it was just written");
        ServerScript { path, directory }
    }

    fn path(&self) -> &str {
        self.path.to_str().expect("the path is UTF-8")
    }
}

#[test]
fn without_a_server_there_is_no_result() {
    let unused_address = format!("127.0.0.1:{}", free_port());
    for command in ["load", "idle"] {
        assert_no_result(&[command, "--server", &unused_address], "cannot connect");
    }
    assert_no_result(&["load", "--server", "unix:/nonexistent"], "cannot connect");
}

#[test]
fn a_socket_path_that_is_too_long_gives_no_result() {
    let server = format!("unix:/tmp/{}", "x".repeat(200));
    assert_no_result(&["load", "--server", &server], "cannot connect to unix:/tmp/xxx");
}

#[test]
fn invalid_options_give_no_result() {
    for (options, reason) in [
        (["--connections", "0"], "connections"),
        (["--depth", "0"], "depth"),
        (["--threads", "0"], "threads"),
        (["--keys", "0"], "keys"),
        (["--multiget", "0"], "multiget"),
        (["--seconds", "0"], "above 0"),
        (["--seconds", "nan"], "above 0"),
        (["--rate", "0"], "rate"),
        (["--rate", "-5"], "rate"),
        (["--rate", "1e30"], "rate"),
        (["--mix", "get=0"], "zero"),
        (["--mix", "fetch=1"], "one of get, set"),
        (["--key-distribution", "zipf:-1"], "exponent"),
        (["--value-bytes", "log-normal:0"], "mean"),
        (["--value-bytes", "cluster:5"], "cluster 5"),
        (["--value-bytes", "trace"], "--trace"),
        (["--trace", "/nonexistent/keys.u32.gz"], "/nonexistent/keys.u32.gz"),
        (["--trace", "/etc/passwd"], "/etc/passwd"),
        (["--threads", "51"], "connections"),
        (["--pin", "4096"], "CPU"),
    ] {
        let mut arguments = vec!["load", "--server", "127.0.0.1:9", "--no-preload"];
        arguments.extend(options);
        assert_no_result(&arguments, reason);
    }
    let load = ["load", "--server", "127.0.0.1:9"];
    assert_no_result(&[&load[..], &["--protocol", "resp", "--mix", "mg=1"]].concat(), "meta");
    assert_no_result(&[&load[..], &["--verify", "--value-bytes", "9"]].concat(), "16 bytes");
    assert_no_result(&[&load[..], &["--blind", "--mix", "delete=1"]].concat(), "--blind");
}

#[test]
fn a_rate_that_no_server_reaches_gives_no_result() {
    let floor = start_floor();
    let address = floor.address().to_string();
    let load = ["load", "--server", &address, "--seconds", "0.1", "--keys", "10", "--rate", "9e7"];
    assert_no_result(&load, "was not reached");
}

/// Goal: if a server dies during a run, the run soon ends with an error and without figures.
#[test]
fn a_server_that_exits_during_a_run_gives_no_result() {
    let script = ServerScript::dying("dying");
    let port = free_port();
    let (flags, address) =
        (["-l", "127.0.0.1", "-p", &port.to_string()], ServerAddress::loopback(port));
    let mut server = Server::start(Launch::other(script.path, script.directory, &flags, address));
    let address = server.address().to_string();
    let load = ["load", "--server", &address, "--keys", "10", "--seconds", "60", "--json"];
    assert_no_result(&load, "the server closed a connection during the run");
    server.wait();
}

#[test]
fn a_server_that_cannot_start_gives_no_result() {
    assert_no_result(
        &["compare", "--ringcached", "/nonexistent/ringcached"],
        "there is no program /nonexistent/ringcached",
    );
    let floor = ServerScript::new("present");
    for peer in ["--memcached", "--redis"] {
        assert_no_result(
            &[
                "compare",
                "--ringcached",
                floor.path(),
                "--memcached",
                floor.path(),
                peer,
                "no-such-server",
            ],
            "",
        );
    }
    let compare = ["compare", "--ringcached", "/bin/false", "--memcached", floor.path()];
    assert_no_result(&compare, "ended before it accepted connections");
}

#[test]
fn invalid_comparisons_give_no_result() {
    let floor = ServerScript::new("plain");
    let compare = ["compare", "--ringcached", floor.path(), "--memcached", floor.path()];
    for (options, reason) in [
        (["--rows", "depth1,depth2"], "there is no row depth2; the rows are depth1,"),
        (["--seconds", "0"], "above 0"),
        (["--rounds", "0"], "rounds"),
        (["--client-cpu", "4096"], "CPU"),
        (["--traces", "/nonexistent/traces"], "no folder /nonexistent/traces"),
    ] {
        assert_no_result(&[&compare[..], &options].concat(), reason);
    }
}

/// Goal: if a server dies, the comparison ends with an error and without a partial report, even if
/// other rows were finished before.
#[test]
fn a_server_that_exits_during_a_comparison_gives_no_result() {
    let (dying, floor) = (ServerScript::dying("dying-ringcached"), ServerScript::new("memcached"));
    let compare =
        ["compare", "--ringcached", dying.path(), "--memcached", floor.path(), "--client-cpu", "0"];
    let timing = ["--seconds", "5", "--rounds", "1", "--rows", "depth1"];
    assert_no_result(
        &[&compare[..], &timing].concat(),
        "the server closed a connection during the run",
    );
}

#[test]
fn a_comparison_reports_every_requested_row() {
    let floor = ServerScript::new("as-ringcached");
    let peer = ServerScript::new("as-memcached");
    let compare =
        ["compare", "--ringcached", floor.path(), "--memcached", peer.path(), "--client-cpu", "0"];
    let timing = ["--seconds", "0.1", "--rounds", "1", "--rows", "depth16,set16"];
    let run = |format: &[&str]| {
        let output = ringbench(&[&compare[..], &timing, format].concat());
        assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("a report is text")
    };
    let report: serde_json::Value =
        serde_json::from_str(&run(&["--json"])).expect("one JSON document");
    let rows = report["rows"].as_array().expect("a list of rows");
    assert_eq!(
        rows.iter().map(|row| row["row"].as_str()).collect::<Vec<_>>(),
        [Some("depth16"), Some("set16")]
    );
    assert_eq!(rows[0]["ratios"][0]["at_most"], 0.45, "{report}");
    assert!(
        rows[0]["curves"][0]["points"].as_array().is_some_and(|points| points.len() > 10),
        "{report}"
    );
    assert!(run(&["--markdown"]).contains("| set16 | CPU per key, ringcached/memcached |"));
}

#[test]
fn a_load_reports_its_requests() {
    let floor = start_floor();
    let address = floor.address().to_string();
    let load = ["load", "--server", &address, "--seconds", "0.1", "--keys", "100", "--json"];
    let output = ringbench(&load);
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value =
        serde_json::from_slice(&output.stdout).expect("one JSON document");
    assert!(report["requests"].as_u64() > Some(0), "{report}");
    assert_eq!(report["errors"], 0);
}

/// A killed comparison can't stop its servers, so the kernel must do that.
#[test]
fn servers_end_with_a_killed_comparison() {
    let own = env!("CARGO_BIN_EXE_ringbench");
    let sleeper = format!("{own} launch --cpus 0 --parent $$ -- /bin/sleep 60 >/dev/null 2>&1");
    let script = format!("{sleeper} & sleep 0.3; kill -0 $! && echo $!; kill -9 $$");
    let output = Command::new("/bin/sh").args(["-c", &script]).output().expect("a shell runs");
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_string();
    let pid: u32 = printed.parse().expect("the process was still running");
    let has_ended = || match std::fs::read_to_string(format!("/proc/{pid}/stat")) {
        Ok(stat) => stat.contains(") Z "),
        Err(_) => true,
    };
    for _ in 0..100 {
        if has_ended() {
            return;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    panic!("process {pid} outlived its parent");
}

#[test]
fn a_row_that_was_named_must_not_be_skipped() {
    let without_bridge = Directory::create();
    let built = PathBuf::from(env!("CARGO_BIN_EXE_ringbench"));
    let [node, _] = ["ringcached", "ringctl"].map(|name| {
        let copy = without_bridge.path().join(name);
        fs::write(&copy, format!("#!/bin/sh\nexec {:?} \"$@\"\n", built.with_file_name(name)))
            .and_then(|()| fs::set_permissions(&copy, fs::Permissions::from_mode(0o755)))
            .unwrap();
        copy.display().to_string()
    });
    let output =
        ringbench(&["cluster", "--disturb", "kill", "--rows", "backups", "--ringcached", &node]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains("backups did not run"), "{stderr}");
}
