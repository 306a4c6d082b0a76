//! The command's processes: they get ringctl's signals, and none outlasts the lock.

use std::process::Command;
use std::thread;

use super::{HOLD, Job, client_address, cluster, is_alive, lock_at};
use crate::server::{Server, peer_program, ringctl_path, send_signal};
use crate::wait::{await_that, await_value};

/// Leaves a daemon behind that ignores SIGTERM, and prints its ID.
const DAEMON: &str = r#"(setsid sh -c 'trap "" TERM; echo $$; exec sleep 100' &)"#;

/// Starts a command with a daemon. Returns the job, and the IDs of the daemon, the command and the
/// command's parent.
fn start_stubborn(node: &Server, words: &str) -> (Job, [u64; 3]) {
    let script = format!(
        "trap 'echo terminated' TERM; {DAEMON}; read go; echo $$; echo $PPID; \
         for second in $(seq 100); do sleep 1; done"
    );
    let mut job = Job::start(&mut lock_at(node, words, &script));
    let daemon = job.number();
    job.type_in("\n");
    let processes = [daemon, job.number(), job.number()];
    (job, processes)
}

/// Takes the lock as soon as it is free, when none of `processes` may be left.
#[track_caller]
fn assert_dead_when_free(node: &Server, key: &str, processes: &[u64]) {
    let mut client = node.connect();
    await_value(|| client.ask(&format!("add {key} 0 5 1\r\nx")), |reply| reply == "STORED");
    assert!(!processes.iter().copied().any(is_alive), "{key} has two owners");
}

#[test]
fn no_process_outlasts_the_lock() {
    let nodes = cluster(1, &[]);
    let node = nodes.node(0);
    thread::scope(|cases| {
        cases.spawn(|| {
            let mut job = Job::start(&mut lock_at(node, "exited", &format!("{DAEMON}; cat")));
            let daemon = job.number();
            job.process.stdin = None;
            assert_dead_when_free(node, "lock:exited", &[daemon]);
            job.ends(0, "");
        });
        cases.spawn(|| {
            let (mut job, processes) = start_stubborn(node, "stopped --ttl 3");
            send_signal("STOP", job.process.id());
            assert_dead_when_free(node, "lock:stopped", &processes[..2]);
            send_signal("CONT", job.process.id());
            job.ends(76, "not renewed in time");
        });
        cases.spawn(|| {
            let (job, processes) = start_stubborn(node, "killed --ttl 3");
            // As `killall -9 ringctl` does.
            let name = |id| std::fs::read_to_string(format!("/proc/{id}/comm")).expect("it runs");
            let both = [processes[2], job.process.id().into()].into_iter();
            both.filter(|id| name(*id) == "ringctl\n").for_each(|id| send_signal("KILL", id));
            assert_dead_when_free(node, "lock:killed", &processes[..2]);
        });
        cases.spawn(|| {
            let (mut job, processes) = start_stubborn(node, "unguarded");
            send_signal("KILL", processes[2]);
            assert_dead_when_free(node, "lock:unguarded", &processes[..2]);
            job.ends(76, "guard");
        });
        cases.spawn(|| {
            let mut job = Job::start(&mut lock_at(node, "both", "echo $$; echo $PPID; exec cat"));
            let (command, guard) = (job.number(), job.number());
            send_signal("STOP", job.process.id());
            send_signal("KILL", guard);
            await_that("the kernel kills the command", || !is_alive(command));
        });
        cases.spawn(|| {
            let (mut job, processes) = start_stubborn(node, "deleted --ttl 6");
            assert_eq!(node.connect().ask("delete lock:deleted"), "DELETED");
            assert_eq!(job.line(), "terminated");
            job.ends(76, "was lost while the command ran");
            assert!(!processes[..2].iter().copied().any(is_alive));
        });
        cases.spawn(|| {
            let mut job = Job::start(&mut lock_at(node, "unnoticed --ttl 30", HOLD));
            job.line();
            assert_eq!(node.connect().ask("delete lock:unnoticed"), "DELETED");
            job.process.stdin = None;
            job.ends(76, "was lost while the command ran");
        });
        cases.spawn(|| {
            let mut job = Job::start(&mut lock_at(node, "renewed --ttl 3", "sleep 3.5; echo done"));
            assert_eq!(job.line(), "done");
            job.ends(0, "");
        });
    });
}

#[test]
fn signals_reach_the_command_once() {
    let nodes = cluster(1, &[]);
    let node = nodes.node(0);
    for (name, code) in [("TERM", 143), ("INT", 130), ("HUP", 129)] {
        let ringctl = lock_at(node, "a --wait 0", HOLD);
        // A test that runs in the background inherits ignored signals.
        let mut command = Command::new("env");
        command.arg("--default-signal").arg(ringctl.get_program()).args(ringctl.get_args());
        let mut job = Job::start(&mut command);
        job.line();
        send_signal(name, job.process.id());
        job.ends(code, "");
    }

    let ringctl = lock_at(node, "a --wait 0", "kill -HUP $$; echo survived");
    let mut job = Job::start(Command::new("nohup").arg(ringctl_path()).args(ringctl.get_args()));
    assert_eq!(job.line(), "survived");
    job.ends(0, "");

    let (Some(script), Some(_)) = (peer_program("script"), peer_program("perl")) else { return };
    // A forwarded SIGINT would arrive before SIGUSR1, which takes the same way.
    let program = r#"$| = 1; $SIG{INT} = sub { $n++; print "\n" };
        $SIG{USR1} = sub { exit 40 + $n };
        print "ready\n"; print "read ", scalar <STDIN>; sleep 1 while 1"#;
    let line = format!(
        "echo $$; exec env --default-signal '{}' lock a --server {} -- perl -e '{program}'",
        ringctl_path().display(),
        client_address(node)
    );
    let mut command = Command::new(script);
    command.args(["--quiet", "--return", "--echo", "never", "--command", &line, "/dev/null"]);
    let mut job = Job::start(command.env("SHELL", "/bin/sh"));
    let ringctl = job.number();
    assert_eq!(job.line(), "ready");
    job.type_in("typed\n");
    assert_eq!(job.line(), "read typed");
    job.type_in("\x03");
    job.line();
    send_signal("USR1", ringctl);
    job.ends(41, "");
}
