//! Warm restarts with `-e`. After a graceful stop, a node starts with all its records. After any
//! other exit it starts empty, and it never returns a wrong value.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::server::{
    Connection, Directory, REPLY_TIMEOUT, Server, io_flags, is_root, ringcached_command,
    ringcached_path, run, run_ringcached, send_signal,
};
use crate::wait::holds_within;

/// A directory with a memory file in it.
struct MemoryDirectory {
    directory: Directory,
    file: String,
}

impl MemoryDirectory {
    fn new() -> Self {
        let directory = Directory::create();
        let file = directory.path().join("memory").to_str().expect("UTF-8").to_owned();
        Self { directory, file }
    }

    fn start(&self, flags: &[&str]) -> Server {
        Server::ringcached(&[&["-e", &self.file, "-v"], flags].concat())
    }

    fn metadata(&self) -> PathBuf {
        self.directory.path().join("memory.meta")
    }

    fn memory(&self) -> &Path {
        Path::new(&self.file)
    }
}

fn stop(mut server: Server, signal: &str) {
    server.signal(signal);
    assert_eq!(server.wait().code(), Some(0), "{}", server.stderr());
}

/// Stores `keys` records whose values depend on their keys and on `round`.
fn fill(connection: &mut Connection, keys: usize, round: usize) {
    let mut send = String::new();
    for key in 0..keys {
        let value = format!("{key}-{round}-").repeat(1 + key % 20);
        send += &format!("set key{key} {} 0 {} noreply\r\n{value}\r\n", key % 3, value.len());
    }
    connection.send(send + "mn\r\n");
    assert_eq!(connection.receive_line(), "MN");
}

/// The output of `mg` for every key: value, flags, CAS unique, remaining time, and whether it was
/// fetched.
fn read_all(connection: &mut Connection, keys: usize) -> Vec<String> {
    let requests: String = (0..keys).map(|key| format!("mg key{key} v f c t h u\r\n")).collect();
    connection.send(requests + "mn\r\n");
    let text = String::from_utf8(connection.receive_until(b"MN\r\n")).expect("values are text");
    let mut lines = text.lines();
    let mut reply = Vec::new();
    while let Some(line) = lines.next().filter(|line| *line != "MN") {
        let value =
            if line.starts_with("VA") { lines.next().expect("a value follows") } else { "" };
        reply.push(format!("{line} {value}"));
    }
    assert_eq!(reply.len(), keys);
    reply
}

#[test]
fn a_graceful_stop_keeps_every_record() {
    for workers in ["1", "3"] {
        let files = MemoryDirectory::new();
        let flags = ["-t", workers, "-A", "-m", "32"];
        let mut server = files.start(&flags);
        let mut connection = server.connect();
        fill(&mut connection, 5_000, 0);
        assert_eq!(connection.ask("touch key7 5000"), "TOUCHED");
        assert_eq!(connection.ask("delete key8"), "DELETED");
        let large = "x".repeat(500_000);
        connection.send(format!("set large 0 0 {}\r\n{large}\r\n", large.len()));
        assert_eq!(connection.receive_line(), "STORED");
        for round in 0..4 {
            let before = read_all(&mut server.connect(), 5_000);
            if round % 2 == 0 {
                stop(server, "USR1");
            } else {
                server.connect().send("shutdown graceful\r\n");
                assert_eq!(server.wait().code(), Some(0));
            }
            assert!(files.metadata().exists());
            server = files.start(&flags);
            assert!(!files.metadata().exists(), "the metadata is removed before the first request");
            let mut connection = server.connect();
            let after = read_all(&mut connection, 5_000);
            for (before, after) in before.iter().zip(&after) {
                // The remaining time has changed.
                assert_eq!(
                    without_time(before),
                    without_time(after),
                    "{workers} workers, round {round}"
                );
            }
            assert!(
                after[8].starts_with("EN")
                    && (after[7].contains(" t49") || after[7].contains(" t5000")),
                "{}",
                after[7]
            );
            connection.send("get large\r\n");
            let reply = format!("VALUE large 0 {}\r\n{large}\r\nEND\r\n", large.len());
            assert!(
                connection.receive(reply.len()) == reply.as_bytes(),
                "the large value is unchanged"
            );
            assert_eq!(connection.ask("set key9 0 0 5\r\nagain"), "STORED");
        }
    }
}

fn without_time(reply: &str) -> String {
    reply.split(' ').filter(|word| !word.starts_with('t')).collect::<Vec<_>>().join(" ")
}

#[test]
fn other_exits_do_not_keep_the_memory() {
    for signal in ["TERM", "INT", "KILL"] {
        let files = MemoryDirectory::new();
        let mut server = files.start(&["-t", "2"]);
        fill(&mut server.connect(), 100, 0);
        server.signal(signal);
        server.wait();
        assert!(!files.metadata().exists(), "{signal}");
        let server = files.start(&["-t", "2"]);
        assert_eq!(server.stat_number("curr_items"), 0, "{signal}");
        assert!(server.stderr().contains("the cache starts empty"), "{}", server.stderr());
    }
}

#[test]
fn a_crash_after_a_restart_leaves_an_empty_cache() {
    let files = MemoryDirectory::new();
    let server = files.start(&[]);
    fill(&mut server.connect(), 1_000, 0);
    stop(server, "USR1");
    let saved = fs::read(files.metadata()).expect("the metadata file exists");
    let mut server = files.start(&[]);
    assert_eq!(server.stat_number("curr_items"), 1_000);
    fill(&mut server.connect(), 500, 1);
    server.signal("KILL");
    server.wait();
    // Even if somebody has restored the old metadata.
    fs::write(files.metadata(), saved).expect("writable");
    let server = files.start(&[]);
    assert_eq!(server.stat_number("curr_items"), 0);
    assert!(server.stderr().contains("another memory file"), "{}", server.stderr());
}

/// Goal: a process that is killed at any moment of a stop or a start leaves either all records or
/// none. Method: 40 rounds, or as many as RINGCACHE_KILL_ROUNDS says, with delays that cover both.
#[test]
fn a_killed_server_never_leaves_wrong_records() {
    const KEYS: usize = 20_000;
    let files = MemoryDirectory::new();
    let flags = ["-t", "2", "-m", "64"];
    let (mut loaded, mut round) = (0, 0);
    let mut server = files.start(&flags);
    fill(&mut server.connect(), KEYS, round);
    let rounds = std::env::var("RINGCACHE_KILL_ROUNDS").ok().and_then(|rounds| rounds.parse().ok());
    let rounds = rounds.unwrap_or(40);
    for kill in 0..rounds {
        server.signal("USR1");
        if kill % 2 == 0 {
            std::thread::sleep(Duration::from_micros(1_000 * (kill % 60)));
            server.signal("KILL");
        }
        server.wait();
        if kill % 4 == 3 {
            kill_while_it_starts(&files, &flags, Duration::from_micros(500 * (kill % 60)));
        }
        server = files.start(&flags);
        let mut connection = server.connect();
        let items = server.stat_number("curr_items") as usize;
        assert!(items == 0 || items == KEYS, "{items} records after kill {kill}");
        if items == KEYS {
            loaded += 1;
            check(&mut connection, KEYS, round);
        }
        round += 1;
        fill(&mut connection, KEYS, round);
    }
    assert!(loaded >= rounds / 4, "{loaded} of {rounds}");
}

fn kill_while_it_starts(files: &MemoryDirectory, flags: &[&str], delay: Duration) {
    let mut child = ringcached_command()
        .args(["-l", "127.0.0.1", "-p", "-1", "-e", &files.file])
        .args(flags)
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("the binary was just built");
    std::thread::sleep(delay);
    child.kill().expect("it is a child process");
    child.wait().expect("it is a child process");
}

fn check(connection: &mut Connection, keys: usize, round: usize) {
    for (key, reply) in read_all(connection, keys).into_iter().enumerate() {
        let value = format!("{key}-{round}-").repeat(1 + key % 20);
        assert!(reply.ends_with(&format!(" {value}")), "key{key} of round {round} shows {reply}");
    }
}

/// The expected part of the log, and a function that causes the damage.
type Damage = (&'static str, fn(&MemoryDirectory));

#[test]
fn truncated_files_or_metadata_are_refused_with_a_reason() {
    let damage: [Damage; 4] = [
        ("truncated", |files| {
            let metadata = fs::read(files.metadata()).expect("the file exists");
            fs::write(files.metadata(), &metadata[..metadata.len() / 2]).expect("writable");
        }),
        ("unknown format", |files| fs::write(files.metadata(), "").expect("writable")),
        ("another memory file", |files| fs::write(files.memory(), "").expect("writable")),
        ("cannot read the metadata", |files| {
            fs::remove_file(files.metadata()).expect("the file exists");
            std::os::unix::fs::symlink(files.memory(), files.metadata()).expect("a link");
        }),
    ];
    for (reason, damage) in damage {
        let files = MemoryDirectory::new();
        let server = files.start(&["-t", "2"]);
        fill(&mut server.connect(), 1_000, 0);
        stop(server, "USR1");
        damage(&files);
        let server = files.start(&["-t", "2"]);
        assert!(server.stderr().contains(reason), "{reason}: {}", server.stderr());
        assert_eq!(server.stat_number("curr_items"), 0, "{reason}");
        assert!(!files.metadata().exists(), "{reason}");
        fill(&mut server.connect(), 1_000, 1);
        check(&mut server.connect(), 1_000, 1);
    }
}

/// Goal: a start that fails because the machine lacks resources does not lose the records. Method:
/// run the server as a user who may not start more threads, but may remove the metadata.
#[test]
fn a_start_that_fails_for_lack_of_threads_keeps_every_record() {
    const NOBODY: u32 = 65_534;
    let files = MemoryDirectory::new();
    let server = files.start(&["-t", "2"]);
    fill(&mut server.connect(), 1_000, 0);
    stop(server, "USR1");
    let mut limited = std::process::Command::new("prlimit");
    limited.arg("--nproc=1").arg(ringcached_path()).args(io_flags()).args([
        "-t",
        "2",
        "-p",
        "-1",
        "-e",
        &files.file,
    ]);
    if is_root() {
        // This limit does not apply to root.
        limited.args(["-u", "nobody"]);
        for path in [files.memory(), &files.metadata(), files.directory.path()] {
            chown(path, Some(NOBODY), None).expect("root may change the owner");
        }
    }
    let failed = run(limited.args(["-l", "127.0.0.1"]));
    let reason = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert_eq!(failed.status.code(), Some(71), "{reason}");
    assert!(reason.contains("cannot start a worker"), "{reason}");
    if is_root() {
        for path in [files.memory(), &files.metadata()] {
            chown(path, Some(0), None).expect("root may change the owner");
        }
    }
    let server = files.start(&["-t", "2"]);
    check(&mut server.connect(), 1_000, 0);
}

#[test]
fn two_servers_do_not_share_a_file() {
    let files = MemoryDirectory::new();
    let server = files.start(&[]);
    fill(&mut server.connect(), 10, 0);
    let second = run_ringcached(&["-e", &files.file, "-p", "-1", "-l", "127.0.0.1"]);
    assert_eq!(second.status.code(), Some(71));
    assert!(String::from_utf8_lossy(&second.stderr).contains("another process uses it"));
    check(&mut server.connect(), 10, 0);
}

#[test]
fn invalid_memory_files_are_refused() {
    let files = MemoryDirectory::new();
    let missing = files.directory.path().join("missing/memory");
    let status =
        std::process::Command::new("mkfifo").arg(files.directory.path().join("pipe")).status();
    assert!(status.expect("coreutils are installed").success());
    let pipe = files.directory.path().join("pipe");
    let [victim, link, foreign] =
        ["victim", "link", "foreign"].map(|name| files.directory.path().join(name));
    std::fs::write(&victim, "data").expect("the directory is writable");
    std::fs::write(&foreign, "").expect("the directory is writable");
    std::os::unix::fs::symlink(&victim, &link).expect("the directory is writable");
    let mut cases = vec![
        (missing.to_str().expect("UTF-8"), "No such file"),
        (files.directory.path().to_str().expect("UTF-8"), "directory"),
        (pipe.to_str().expect("UTF-8"), "not a regular file"),
        ("/dev/null", "not a regular file"),
        (link.to_str().expect("UTF-8"), "symbolic link"),
    ];
    if is_root() {
        chown(&foreign, Some(65_534), None).expect("root may change the owner");
        cases.push((foreign.to_str().expect("UTF-8"), "it belongs to user 65534"));
    }
    for (path, reason) in cases {
        let output = run_ringcached(&["-e", path, "-p", "-1", "-l", "127.0.0.1"]);
        assert_eq!(output.status.code(), Some(71), "{path}");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(stderr.contains(reason), "{path}: {stderr}");
    }
    assert_eq!(std::fs::read(&victim).expect("the file still exists"), b"data");
}

/// All of `-m` must fit into the file system. Otherwise, the cache could run out of memory at any
/// time later.
#[test]
fn a_file_system_without_space_is_refused() {
    let files = MemoryDirectory::new();
    let output =
        run_ringcached(&["-e", &files.file, "-m", "60000000", "-p", "-1", "-l", "127.0.0.1"]);
    assert_eq!(output.status.code(), Some(71));
    assert!(String::from_utf8_lossy(&output.stderr).contains("bytes are free there, but -m needs"));
}

#[test]
fn a_daemon_keeps_its_records_too() {
    let files = MemoryDirectory::new();
    let pid_file = files.directory.path().join("pid");
    let port_file = files.directory.path().join("ports");
    let start = || {
        let status = ringcached_command()
            .args(["-d", "-l", "127.0.0.1", "-p", "-1", "-e", "memory", "-P"])
            .arg(&pid_file)
            .env("MEMCACHED_PORT_FILENAME", &port_file)
            .current_dir(files.directory.path())
            .status();
        assert!(status.expect("the binary was just built").success());
        assert!(
            holds_within(REPLY_TIMEOUT, || pid_file.exists() && port_file.exists()),
            "the daemon starts"
        );
        let ports = fs::read_to_string(&port_file).expect("written");
        let port: u16 =
            ports.trim().rsplit(' ').next().expect("a number").parse().expect("a number");
        Connection::open(&crate::server::ServerAddress::Tcp(([127, 0, 0, 1], port).into()))
            .expect("the server runs")
    };
    let mut connection = start();
    fill(&mut connection, 100, 0);
    for _ in 0..2 {
        let pid = fs::read_to_string(&pid_file).expect("written").trim().to_owned();
        fs::remove_file(&port_file).expect("written");
        send_signal("USR1", pid);
        assert!(holds_within(REPLY_TIMEOUT, || !pid_file.exists()), "the daemon ends");
        connection = start();
        check(&mut connection, 100, 0);
    }
    let pid = fs::read_to_string(&pid_file).expect("written").trim().to_owned();
    send_signal("TERM", pid);
    assert!(holds_within(REPLY_TIMEOUT, || !pid_file.exists()), "the daemon ends");
}

/// Goal: nodes whose memory files share `/run` leave the 16 MiB that systemd needs there.
#[test]
fn records_leave_a_reserve_in_a_tmpfs_that_others_use() {
    let folder = Directory::create();
    let path = folder.path().join("run").display().to_string();
    let setup = format!("mkdir -p {path}; mount -t tmpfs -o size=150m,mode=700 none {path}");
    let Some(wrapper) = crate::server::in_namespace("--mount", &setup) else { return };
    let launch = crate::server::Launch::ringcached(&["-m", "100", "-e", &format!("{path}/memory")]);
    let words = [wrapper.get_program()].into_iter().chain(wrapper.get_args());
    let wrapper = words.map(Into::into).collect();
    let server = Server::start(crate::server::Launch { wrapper, ..launch });
    let other = format!("/proc/{}/root{path}/other", server.pid());
    fs::write(&other, vec![1; 100 << 20]).unwrap();
    let mut connection = server.connect();
    let value = "v".repeat(10_000);
    for key in 0..8_000 {
        connection.send(format!("set key{key} 0 0 10000 noreply\r\n{value}\r\n"));
    }
    assert_eq!(connection.ask("mn"), "MN");
    assert!(server.stat_number("curr_items") > 1_000);
    assert!(server.stat_number("ringcache_unusable_bytes") > 50 << 20);
    fs::write(other + "2", vec![1; 16 << 20]).expect("the reserve is free");
}

/// Skipped unless the tests may mount a small file system, which needs root and is forbidden in
/// most containers.
#[test]
fn a_file_system_that_fills_up_makes_the_cache_smaller() {
    let directory = Directory::create();
    let mount = |arguments: &[&str]| {
        let status =
            std::process::Command::new("mount").args(arguments).arg(directory.path()).status();
        status.is_ok_and(|status| status.success())
    };
    if !is_root() || !mount(&["-t", "tmpfs", "-o", "size=40m", "none"]) {
        return crate::server::skip("no file system can be mounted");
    }
    let file = directory.path().join("memory");
    let flags = ["-m", "32", "-t", "2", "-e", file.to_str().expect("UTF-8")];
    let mut server = Server::ringcached(&flags);
    fs::write(directory.path().join("other"), vec![1; 24 << 20]).expect("the file fits");
    let mut connection = server.connect();
    let value = "v".repeat(1_000);
    for key in 0..60_000 {
        connection.send(format!("set key{key} 0 0 1000 noreply\r\n{value}\r\n"));
    }
    assert_eq!(connection.ask("mn"), "MN");
    let (bytes, items) =
        (server.stat_number("ringcache_committed_bytes"), server.stat_number("curr_items"));
    assert!(bytes < 20 << 20 && items > 5_000, "{bytes} bytes, {items} records");
    let refused = (0..2_000)
        .filter(|key| connection.ask(&format!("set again{key} 0 0 1000\r\n{value}")) != "STORED");
    assert!(refused.count() < 20, "it continues with less memory");

    let (items, rest) = (server.stat_number("curr_items"), directory.path().join("rest"));
    fs::write(&rest, vec![1; 24 << 20]).expect_err("it takes the last free block");
    server.signal("USR1");
    assert!(server.wait().success());
    for other in [rest, directory.path().join("other")] {
        fs::remove_file(other).expect("it was written above");
    }
    let server = Server::ringcached(&flags);
    assert_eq!(server.stat_number("curr_items"), items, "a full file system loses no record");
    drop(server);
    let unmounted = std::process::Command::new("umount").arg(directory.path()).status();
    assert!(unmounted.expect("umount is installed").success());
}
