//! Starts on machines that lack something: descriptors, memory, CPU time, IPv6, system calls or a
//! recent kernel. Other programs imitate these machines.

use std::fs;
use std::process::Command;

use crate::server::{
    Connection, Server, in_namespace, io_flags, is_root, peer_program, ringcached_path, run,
};
use crate::wait::await_some;

#[test]
fn a_low_limit_of_open_files_lowers_the_connection_limit() {
    for (limit, flags) in [
        (128, &["-c", "128"][..]),
        (128, &["-c", "100000", "-U", "-1"]),
        (128, &["--http", "-1", "--replication-port", "-1"]),
        (32, &["-c", "32"]),
    ] {
        let mut prlimit = Command::new("prlimit");
        prlimit.arg(format!("--nofile=16:{limit}"));
        if is_root() {
            prlimit.args(["setpriv", "--bounding-set=-sys_resource", "--inh-caps=-sys_resource"]);
        }
        let node = Server::wrapped(&prlimit, &[&["-t", "2"], flags].concat());
        let mut first = node.connect();
        let accepted = first.stat("stats", "max_connections").expect("it is listed");
        let warning = format!("open files is {limit}, so the node accepts {accepted} connections");
        assert!(node.stderr().contains(&warning), "{}", node.stderr());
        let count: usize = accepted.parse().expect("a number");
        let mut others: Vec<Connection> = (1..count).map(|_| node.connect()).collect();
        others.iter_mut().for_each(|connection| assert_eq!(connection.ask("mn"), "MN"));
        assert_eq!(node.connect().receive_line(), "ERROR Too many open connections", "{flags:?}");
    }
}

#[test]
fn the_addresses_of_the_package_work_without_ipv6() {
    let setup = "ip link set lo up; echo 1 > /proc/sys/net/ipv6/conf/lo/disable_ipv6";
    let configuration = include_str!("../../../net/node/packaging/systemd/ringcached.conf");
    let (_, addresses) =
        configuration.trim_end_matches(['"', '\n']).rsplit_once("-l ").expect("-l");
    let Some(wrapper) = in_namespace("--net", setup) else { return };
    let flags = ["-l", addresses, "-U", "-1", "--replication-port", "-1", "--http", "-1"];
    let node = Server::wrapped(&wrapper, &flags);
    assert!(node.stderr().contains("not listening on ::1"), "{}", node.stderr());
    for addresses in ["::1", "127.0.0.1,2001:db8::1"] {
        let Some(mut wrapper) = in_namespace("--net", setup) else { return };
        wrapper.arg(ringcached_path()).args(io_flags());
        let output = run(wrapper.args(["-p", "-1", "-l", addresses]));
        assert_eq!(output.status.code(), Some(71), "{addresses}: {output:?}");
    }
}

/// A command that runs its further arguments so that the system call `call` fails with `error`, as
/// under a seccomp filter.
pub fn refusing(call: &str, error: &str) -> Option<Command> {
    let mut strace = Command::new(peer_program("strace")?);
    strace.args(["-Df", "-o/dev/null", &format!("--inject={call}:error={error}")]);
    Some(strace)
}

/// Runs a node that requires io_uring under [`refusing`]. Returns its message.
fn refusal(wrapper: &[&str], call: &str, error: &str) -> Option<String> {
    let mut strace = refusing(call, error)?;
    strace.args(wrapper).arg(ringcached_path());
    let output = run(strace.args(["--io", "uring", "-p", "-1", "-l", "127.0.0.1"]));
    assert_eq!(output.status.code(), Some(71), "{call}, {error}: {output:?}");
    Some(String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_refused_system_call_of_io_uring_is_named() {
    for call in ["io_uring_enter", "io_uring_register"] {
        for error in ["EPERM", "ENOSYS"] {
            let Some(text) = refusal(&[], call, error) else { return };
            assert!(text.starts_with(&format!("{call} is refused")), "{text}");
            assert!(text.contains("seccomp"), "{text}");
        }
    }
}

#[test]
fn an_old_kernel_version_only_explains_a_failure() {
    const OLD_VERSION: [&str; 2] = ["setarch", "--uname-2.6"];
    let mut setarch = Command::new(OLD_VERSION[0]);
    setarch.arg(OLD_VERSION[1]);
    assert_eq!(Server::wrapped(&setarch, &["--io", "uring"]).connect().ask("mn"), "MN");
    let Some(text) = refusal(&OLD_VERSION, "io_uring_setup", "EINVAL") else { return };
    assert!(text.contains("the kernel is 2.6.") && text.contains("6.1 or later"), "{text}");
    let Some(text) = refusal(&OLD_VERSION, "io_uring_setup", "EPERM") else { return };
    assert!(text.contains("kernel.io_uring_disabled"), "{text}");
}

#[test]
fn a_sleeping_worker_does_not_count_as_waiting_for_io() {
    const NO_IOWAIT: u64 = 1 << 7;
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux has it");
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    if version < vec![6, 15] {
        return crate::server::skip("the flag needs Linux 6.15");
    }
    let Some(strace) = peer_program("strace") else { return };
    let mut strace = Command::new(strace);
    strace.args(["-Df", "--trace=io_uring_enter", "--raw=io_uring_enter"]);
    let node = Server::wrapped(&strace, &["--io", "uring", "-t", "1"]);
    assert_eq!(node.connect().ask("mn"), "MN");
    let sleep_flags = |line: &str| {
        let arguments = line.split_once("io_uring_enter(")?.1.split(", ");
        let mut numbers =
            arguments.map(|text| u64::from_str_radix(text.trim_start_matches("0x"), 16));
        let (awaited, flags) = (numbers.nth(2)?.ok()?, numbers.next()?.ok()?);
        (awaited > 0).then_some(flags)
    };
    let sleeps = await_some("the worker sleeps", || {
        let sleeps: Vec<u64> = node.stderr().lines().filter_map(sleep_flags).collect();
        (sleeps.len() > 1).then_some(sleeps)
    });
    assert!(sleeps.iter().all(|flags| flags & NO_IOWAIT != 0), "{sleeps:x?}");
}

#[test]
fn flags_above_the_limits_of_a_container_cause_warnings() {
    // The files of both versions, because the kernel decides which one the node looks for.
    let setup = "mount -t tmpfs none /sys/fs/cgroup; cd /sys/fs/cgroup; \
                 mkdir memory cpu cpu,cpuacct; \
                 for group in . *; do \
                     echo 134217728 | tee $group/memory.max > $group/memory.limit_in_bytes; \
                     echo 100000 100000 > $group/cpu.max; \
                 done";
    for (flags, warns) in [(["-m", "1024", "-t", "4"], true), (["-m", "64", "-t", "1"], false)] {
        let Some(wrapper) = in_namespace("--mount", setup) else { return };
        let log = Server::wrapped(&wrapper, &flags).stderr();
        assert_eq!(log.contains("limit of this container or cgroup, 128 MiB"), warns, "{log}");
        assert_eq!(log.contains("quota of this container or cgroup, 1.00 cores"), warns, "{log}");
    }
}
