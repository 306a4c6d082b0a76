//! Restarts with the volumes and private folders that systemd and Kubernetes provide.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use ringcache_test_support::process::Signal;

use crate::server::{Directory, Launch, Listen, Server, in_namespace};

fn chmod(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn start_at(port: u16, wrapper: &Command, flags: &[&str]) -> Server {
    let words = [wrapper.get_program()].into_iter().chain(wrapper.get_args());
    let (listen, wrapper) = (Listen::Port(port), words.map(Into::into).collect());
    Server::start(Launch { listen, wrapper, ..Launch::ringcached(flags) })
}

#[test]
fn saved_records_survive_a_volumes_group_and_are_never_deleted() {
    let volume = Directory::create();
    let memory = volume.path().join("memory").display().to_string();
    let mut node = Server::ringcached(&["-e", &memory]);
    node.connect().set("key", "value");
    node.stop_with(Signal::USR1).unwrap();
    chmod(&memory, 0o660);
    chmod(volume.path(), 0o2770);
    node.restart();
    assert_eq!(node.connect().get("key").as_deref(), Some("value"));
}

#[test]
fn a_file_that_others_can_open_is_left_alone_and_never_returns_old_values() {
    let volume = Directory::create();
    let memory = volume.path().join("memory").display().to_string();
    let mut node = Server::ringcached(&["-e", &memory, "--keep", "always"]);
    node.connect().set("key", "old");
    node.stop_with(Signal::USR1).unwrap();
    chmod(&memory, 0o640);
    let files = || {
        (
            fs::metadata(&memory).unwrap().modified().unwrap(),
            fs::read(format!("{memory}.meta")).unwrap(),
        )
    };
    let before = files();
    let checked = crate::server::run_ringcached(&["--check", "-l", "127.0.0.1", "-e", &memory]);
    assert!(String::from_utf8_lossy(&checked.stderr).contains("-e is ignored"), "{checked:?}");
    node.restart();
    assert_eq!(node.ask("delete key"), "NOT_FOUND");
    assert!(
        node.stderr().contains("chmod 600") && node.control(&["status"]).contains("-e is ignored")
    );
    node.stop_with(Signal::TERM).unwrap();
    assert!(files() == before);
    chmod(&memory, 0o600);
    node.restart();
    assert_eq!(node.connect().get("key"), None);
    assert!(node.control(&["status"]).contains("The saved records were not loaded"));
    node.connect().set("key", "new");
    node.stop_with(Signal::TERM).unwrap();
    node.restart();
    assert_eq!(node.connect().get("key").as_deref(), Some("new"));
}

#[test]
fn a_volume_notes_a_run_without_the_memory_file() {
    let volume = Directory::create();
    chmod(volume.path(), 0o2775);
    let (memory, port) =
        (volume.path().join("memory").display().to_string(), crate::ports::free_port());
    let mut supervisor = Command::new("env");
    supervisor.arg(format!("STATE_DIRECTORY={}", volume.path().display()));
    let serve = |flags: &[&str], value: &str| {
        let mut node = start_at(port, &supervisor, flags);
        let found = node.connect().get("key");
        node.connect().set("key", value);
        node.stop_with(Signal::USR1).unwrap();
        found
    };
    serve(&["-e", &memory], "first");
    assert_eq!(serve(&["-e", &memory], "old").as_deref(), Some("first"));
    serve(&[], "new");
    assert_eq!(serve(&["-e", &memory], ""), None);
}

#[test]
fn warming_needs_a_place_for_its_note() {
    let Some(service) = in_namespace("--mount", "mount -t tmpfs none /var/tmp") else { return };
    let upstream = Server::ringcached(&[]);
    let port = crate::ports::free_port();
    let flags = ["--warm-from", &format!("127.0.0.1:{}", upstream.port())];
    upstream.connect().set("key", "old");
    let node = start_at(port, &service, &[&flags[..], &["--warm-anyway"]].concat());
    crate::wait::await_that("it warms", || node.connect().get("key").is_some());
    drop(node);
    let node = start_at(port, &service, &flags);
    assert_eq!((node.connect().get("key"), node.stat_number("ringcache_warm_open")), (None, 0));
    assert!(node.stderr().contains("--warm-anyway"), "{}", node.stderr());
    assert!(node.control(&["status"]).contains("--warm-from is ignored"));
}

#[test]
fn a_repaired_folder_does_not_undo_the_deletes_of_a_node_that_could_not_warm() {
    let Some(private) = in_namespace("--mount", "mount -t tmpfs none /var/tmp") else { return };
    let (upstream, volume) = (Server::ringcached(&[]), Directory::create());
    let flags = ["--warm-from", &format!("127.0.0.1:{}", upstream.port())];
    upstream.connect().set("key", "old");
    let state = volume.path().join("state");
    let mut with_state = Command::new("env");
    with_state.arg(format!("STATE_DIRECTORY={}", state.display()));
    for before in [&private, &with_state] {
        let port = crate::ports::free_port();
        assert_eq!(start_at(port, before, &flags).ask("delete key"), "NOT_FOUND");
        fs::create_dir(&state).unwrap();
        for _ in 0..2 {
            let node = start_at(port, &with_state, &flags);
            assert!(node.stderr().contains("an earlier process has used it"), "{}", node.stderr());
            assert_eq!(node.connect().get("key"), None);
        }
        fs::remove_file(state.join(format!("warmed-{port}"))).unwrap();
        let node = start_at(port, &with_state, &flags);
        crate::wait::await_that("it warms", || node.connect().get("key").is_some());
        fs::remove_dir_all(&state).unwrap();
    }
}

#[test]
fn the_shortest_extents_are_saved_on_a_full_file_system() {
    let Some(service) = in_namespace("--mount", "mount -t tmpfs -o size=100m none /mnt") else {
        return;
    };
    let mut node = Server::wrapped(&service, &["-v", "-t", "1", "-e", "/mnt/memory"]);
    let mut client = node.connect();
    (0..30_000).for_each(|key| client.send(format!("ms {key} 1510 q\r\n{:1510}\r\n", "")));
    assert_eq!(client.ask("mn"), "MN");
    let mut other = fs::File::create(format!("/proc/{}/root/mnt/other", node.pid())).unwrap();
    io::copy(&mut io::Read::take(io::repeat(0), 100 << 20), &mut other).expect_err("it is full");
    node.stop_with(Signal::USR1).unwrap();
    assert!(node.stderr().contains("saved the records"), "{}", node.stderr());
}

#[test]
fn neither_a_private_folder_nor_a_lost_one_hides_a_run_after_a_crash() {
    let Some(service) = in_namespace("--mount", "mount -t tmpfs none /var/tmp") else { return };
    let (volume, state, port) =
        (Directory::create(), Directory::create(), crate::ports::free_port());
    let kept = ["-e", &volume.path().join("memory").display().to_string(), "--keep", "always"]
        .map(str::to_owned);
    let mut with_state = Command::new("env");
    with_state.arg(format!("STATE_DIRECTORY={}", state.path().display()));
    let serve = |supervisor: &Command, flags: &[&str]| {
        let mut node = start_at(port, supervisor, flags);
        let is_kept = node.connect().get("key").is_some();
        node.connect().set("key", "value");
        node.kill();
        is_kept
    };
    let kept = &kept.each_ref().map(String::as_str)[..];
    assert_eq!(
        [kept, kept, &[], kept].map(|flags| serve(&service, flags)),
        [false, true, false, false]
    );
    assert!(serve(&with_state, kept));
    fs::read_dir(state.path())
        .unwrap()
        .for_each(|note| fs::remove_file(note.unwrap().path()).unwrap());
    assert!(!serve(&with_state, kept));
}
