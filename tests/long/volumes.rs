//! Memory files on disks that fail and move, and under memory limits that change.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use ringcache_test_support::disk::Disk;
use ringcache_test_support::process::Signal;

use crate::hosts::in_container;
use crate::server::{Directory, Launch, Listen, Server, in_namespace};
use crate::wait::{await_that, await_value};

/// A node with the flags of the chart's `warmRestart`. It has not started yet.
fn pod(volume: &Directory, flags: &[&str]) -> Server {
    let file = volume.path().join("memory").display().to_string();
    let flags = [&["-e", &file, "--keep", "always", "-t", "2", "-m", "32"], flags].concat();
    Server::prepare(Launch {
        listen: Listen::Port(crate::ports::free_port()),
        environment: vec![("STATE_DIRECTORY".into(), volume.path().into())],
        ..Launch::ringcached(&flags)
    })
}

fn restart_in(node: &mut Server, wrapper: &Command) {
    let words = [wrapper.get_program()].into_iter().chain(wrapper.get_args());
    node.launch.wrapper = words.map(Into::into).collect();
    node.restart();
}

fn in_memory() -> Directory {
    Directory::inside("/dev/shm".as_ref()).unwrap()
}

fn fill(node: &Server, keys: Range<usize>, bytes: usize) {
    let mut client = node.connect();
    keys.for_each(|key| client.set(&key.to_string(), format!("{key:010}").repeat(bytes / 10)));
}

fn count(node: &Server, keys: Range<usize>) -> usize {
    let values = node.connect().get_all(keys.clone().map(|key| key.to_string()));
    let found = keys.zip(values).filter_map(|(key, value)| Some((key, value?)));
    found.inspect(|(key, it)| assert!(*it == format!("{key:010}").repeat(it.len() / 10))).count()
}

#[track_caller]
fn await_log(node: &Server, text: &str) {
    await_value(|| node.stderr(), |log| log.contains(text));
}

#[track_caller]
fn await_omission(node: &Server, text: &str) {
    await_value(|| node.status()["omissions"].to_string(), |all| all.contains(text));
}

#[test]
fn a_disk_keeps_the_records_of_a_crashed_container_until_it_is_mounted_again() {
    let volume = Directory::create();
    let Some(disk) = Disk::mount(&volume, 64) else { return };
    let Some(container) = in_namespace("--mount", "true") else { return };
    let mut node = pod(&volume, &[]);
    restart_in(&mut node, &container);
    fill(&node, 0..100, 300);
    node.kill();
    node.restart();
    assert_eq!(count(&node, 0..100), 100);
    node.kill();
    // The namespaces of other tests may keep the file system alive, so it only seems to be new.
    let setup = "cd /sys/fs/ext4; all=$(ls); mount -t tmpfs none $PWD; cd $PWD; mkdir $all";
    restart_in(&mut node, &in_namespace("--mount", setup).unwrap());
    assert_eq!(count(&node, 0..100), 0);
    await_log(&node, "mounted again");
    node.kill();
    // A volume that is cut off may have only the first note of a run.
    let file = fs::File::options().read(true).write(true).open(volume.path().join("memory"));
    crate::crashes::change_note(&file.unwrap(), |note| note["phase"] = "Loading".into());
    restart_in(&mut node, &container);
    await_log(&node, "mounted again");
    node.kill();
    restart_in(&mut node, &in_namespace("--mount", "mount -t tmpfs none /sys/fs").unwrap());
    await_omission(&node, "a crash loses all records");
    drop((node, disk));
}

/// The disk has so little room that the allocator frees blocks while the workers take others.
#[test]
fn a_crashed_container_keeps_its_records_with_the_masks_of_podman() {
    let volume = Directory::create();
    let Some(_disk) = Disk::mount(&volume, 64) else { return };
    let Some(container) = in_namespace("--mount", "mount -t tmpfs none /sys/dev") else { return };
    let mut node = pod(&volume, &[]);
    restart_in(&mut node, &container);
    assert!(!node.stderr().contains("a crash loses all records"), "{}", node.stderr());
    fill(&node, 0..100, 300);
    node.restart();
    assert_eq!(count(&node, 0..100), 100);
}

#[test]
fn a_small_disk_has_no_old_or_torn_value_after_a_kill() {
    let volume = Directory::create();
    let Some(_disk) = Disk::mount(&volume, 13) else { return };
    crate::crashes::kill_under_writes_in(&volume, &["-m", "8", "--compress"], true);
}

#[test]
fn a_disk_keeps_the_blocks_of_freed_memory_until_the_stop() {
    let volume = Directory::create();
    let Some(_disk) = Disk::mount(&volume, 128) else { return };
    let mebibytes = || fs::metadata(volume.path().join("memory")).unwrap().blocks() >> 11;
    let mut node = pod(&volume, &[]);
    node.restart();
    fill(&node, 0..200, 100_000);
    assert_eq!(node.ask("cache_memlimit 8"), "OK");
    await_that("it has evicted", || node.stat_number("ringcache_committed_bytes") <= 8 << 20);
    assert!(mebibytes() >= 19, "{}", mebibytes());
    node.stop_with(Signal::TERM).unwrap();
    assert!(mebibytes() <= 12, "{}", mebibytes());
}

#[test]
fn a_node_gives_up_a_file_whose_disk_has_lost_a_write() {
    let volume = Directory::create();
    let Some(disk) = Disk::mount(&volume, 64) else { return };
    let mut node = pod(&volume, &[]);
    node.restart();
    fill(&node, 0..100, 300);
    disk.run("truncate -s 4k $1; losetup --set-capacity $device; sync -f $0 || true");
    assert!(!node.wait().success());
    assert!(node.stderr().contains("has lost a write"), "{}", node.stderr());
}

#[test]
fn a_node_that_cannot_reach_a_page_of_its_file_says_so() {
    let volume = in_memory();
    let mut node = pod(&volume, &[]);
    node.restart();
    fs::File::create(volume.path().join("memory")).unwrap();
    assert_eq!(node.wait().code(), Some(71));
    await_log(&node, "was truncated, or its disk has failed");
}

/// A command for a machine whose uptime is greater by `seconds`.
fn later(seconds: u64, setup: &str) -> Option<Command> {
    let mut command = in_namespace("--mount", setup)?;
    command.args(["unshare", "--time", &format!("--monotonic={seconds}")]);
    Some(command)
}

#[test]
fn a_pod_keeps_its_records_on_another_machine_unless_the_clocks_leave_doubt() {
    for (clock_ahead, expected) in [(0, 100), (-600, 100), (600, 100), (7200, 0), (-7200, 0)] {
        let volume = Directory::create();
        let boot = volume.write("boot", fs::read("/proc/sys/kernel/random/uuid").unwrap());
        let setup = format!("mount --bind {} /proc/sys/kernel/random/boot_id", boot.display());
        let Some(machine) = later(3 * 86_400, &setup) else { return };
        let mut node = pod(&volume, &["-o", "relaxed_privileges"]);
        node.restart();
        fill(&node, 0..100, 300);
        node.stop_with(Signal::TERM).unwrap();
        node.launch.clock_ahead = clock_ahead;
        restart_in(&mut node, &machine);
        assert_eq!(count(&node, 0..100), expected, "{clock_ahead}: {}", node.stderr());
        assert_eq!(node.ask("flush_all"), "OK");
        assert_eq!(count(&node, 0..100), 0, "{clock_ahead}");
    }
}

#[test]
fn a_node_may_be_down_for_less_time_after_a_crash() {
    let Some(machine) = later(300, "true") else { return };
    for (signal, flags, expected) in
        [("KILL", &[][..], 0), ("TERM", &[], 100), ("KILL", &["--downtime-max", "1h"], 100)]
    {
        let volume = in_memory();
        let mut node = pod(&volume, flags);
        node.restart();
        fill(&node, 0..100, 300);
        node.signal(signal);
        node.wait();
        restart_in(&mut node, &machine);
        assert_eq!(count(&node, 0..100), expected, "{signal} {flags:?}");
    }
}

#[test]
fn a_stop_fails_if_a_file_of_its_records_is_gone() {
    for name in ["memory", "flash"] {
        let volume = Directory::create();
        let mut node =
            pod(&volume, &["-o", &format!("ext_path={}/flash:64m", volume.path().display())]);
        node.restart();
        fs::remove_file(volume.path().join(name)).unwrap();
        if name == "memory" {
            await_omission(&node, "was removed");
        }
        node.signal("TERM");
        assert_eq!(node.wait().code(), Some(71));
        await_log(&node, &format!("{name} was removed"));
    }
}

#[test]
fn a_running_node_writes_a_removed_note_again() {
    let volume = in_memory();
    let mut node = pod(&volume, &[]);
    node.restart();
    fill(&node, 0..100, 300);
    let mut files = fs::read_dir(volume.path()).unwrap().map(|it| it.unwrap().path());
    let note = files.find(|it| it.extension().is_some_and(|it| it == "stops")).unwrap();
    fs::remove_file(&note).unwrap();
    await_that("the note is back", || note.exists());
    node.kill();
    node.restart();
    assert_eq!(count(&node, 0..100), 100);
}

#[test]
fn auto_follows_the_limit_in_both_directions() {
    let Some(container) = in_container(256) else { return };
    let node = Server::wrapped(&container, &["-m", "auto", "-t", "2"]);
    let first = node.stat_number("limit_maxbytes") >> 20;
    fill(&node, 0..1000, 100_000);
    for (limit, expected) in [(96, 40..80), (8, 2..8), (1024, 800..950), (256, first..first + 1)] {
        for file in ["memory.max", "memory/memory.max"] {
            let file = format!("/proc/{}/root/sys/fs/cgroup/{file}", node.pid());
            fs::write(file, (limit << 20).to_string()).unwrap();
        }
        await_value(|| node.stat_number("limit_maxbytes") >> 20, |it| expected.contains(it));
        await_value(|| node.stat_number("bytes") >> 20, |it| *it < expected.end);
        let omissions = || node.status()["omissions"].to_string();
        await_value(omissions, |all| all.contains("lower than this node needs") == (limit == 8));
    }
}

#[test]
fn a_load_stays_within_the_limit_and_keeps_the_newest_records() {
    let Some(container) = in_container(64) else { return };
    for flags in [&[][..], &["-m", "auto"], &["-m", "auto", "-t", "1", "--compress"]] {
        let volume = in_memory();
        let mut node = pod(&volume, &["-m", "128"]);
        node.restart();
        fill(&node, 0..9000, 10_000);
        fill(&node, 9000..10_000, 1000);
        node.kill();
        node.launch.flags.extend(flags.iter().map(|it| (*it).to_owned()));
        restart_in(&mut node, &container);
        assert!(node.stat_number("total_items") < 6400, "{flags:?}: it has loaded too much");
        assert!(node.stat_number("limit_maxbytes") < 48 << 20, "{flags:?}");
        assert_eq!(count(&node, 8900..10_000), 1100, "{flags:?}");
        await_log(&node, "do not fit");
        let number = |line: &str| -> u64 {
            let log = node.stderr();
            let line = log.lines().find(|it| it.contains(line)).expect(&log);
            line.rsplit('=').next().unwrap().parse().unwrap()
        };
        assert_eq!(number("recovered the records") + number("do not fit"), 10_000, "{flags:?}");
    }
}
