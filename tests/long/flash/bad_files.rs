//! Flash files that cannot be used, and disks that fail while a node runs.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use ringcache_test_support::terminal::Terminal;
use ringcache_test_support::text;

use super::ledger::{FlashFile, Ledger, RECORDS, borrowed};
use super::restarts::{assert_starts_empty, stop, with_all_on_flash};
use crate::server::{Server, in_namespace, ringcached_path, run, run_ringcached};
use crate::wait::await_that;

const PORT: [&str; 6] = ["-l", "127.0.0.1", "-p", "-1", "--admin-socket", "off"];

#[track_caller]
fn assert_refused(flags: &[&str], reason: &str) {
    let output = run_ringcached(&[&PORT, flags].concat());
    let message = text(&output.stderr);
    assert!(!output.status.success() && message.contains(reason), "{reason}: {message}");
}

#[test]
fn wrong_options_are_refused_before_a_file_is_created() {
    let file = FlashFile::new();
    for (value, more, reason) in [
        ("", &[][..], "needs a size"),
        (":64", &[], "needs a unit"),
        (":64x", &[], "needs a unit"),
        (":64m:cold", &[], "cold is none of"),
        (":1m", &["-t", "8"], "too small for 8 workers"),
        (":999t", &["-t", "1"], "too large"),
        (":64m", &["-M"], "-M cannot be used"),
        (":64m", &["--flash-write-limit", "fast"], "bytes per day"),
        ("/missing/flash:64m", &[], "No such file"),
    ] {
        let option = format!("ext_path={}{value}", file.path.display());
        assert_refused(&[&["-o", &option], more].concat(), reason);
        assert!(!file.path.exists(), "{reason}");
    }
    assert_refused(&["--flash-buffered"], "needs -o ext_path");
}

#[test]
fn a_file_that_another_process_uses_is_refused() {
    let file = FlashFile::new();
    let (server, ledger) = with_all_on_flash(&file);
    assert_refused(&borrowed(&file.flags(&[])), "another process");
    ledger.check(&server);

    let file = FlashFile::new();
    let option = format!("ext_path={}:128m", file.path.display());
    let Some(stock) = Server::memcached(&["-o", &option]) else { return };
    assert_refused(&["-o", &option], "another process");
    stop(stock, "TERM");
    Ledger::filled(&file.start(&[]));
}

#[test]
fn a_newer_format_and_a_backup_are_left_untouched() {
    let file = FlashFile::of_size("8m");
    stop(with_all_on_flash(&file).0, "USR1");
    File::options().write(true).open(&file.path).unwrap().write_all_at(&[2], 8).unwrap();
    let contents = || ["flash", "flash.meta"].map(|name| fs::read(file.beside(name)).unwrap());
    let before = contents();
    assert_refused(&borrowed(&file.flags(&[])), "it has format 2");
    assert!(contents() == before);

    fs::remove_file(&file.path).unwrap();
    let node = Server::ringcached(&[]);
    assert!(node.ringctl(&["backup", &file.beside("flash")]).status.success());
    let before = contents();
    assert_refused(&borrowed(&file.flags(&[])), "such as a backup");
    assert!(contents() == before);
}

#[test]
fn a_file_system_without_room_is_refused() {
    let file = FlashFile::new();
    let setup = format!("mount -t tmpfs -o size=16m none {}", file.beside(""));
    let Some(mut command) = in_namespace("--mount", &setup) else { return };
    let output = run(command.arg(ringcached_path()).args(PORT).args(file.flags(&[])));
    let message = text(&output.stderr);
    assert!(!output.status.success() && message.contains("bytes are free there"), "{message}");
}

#[test]
fn a_file_that_changes_under_a_node_causes_only_misses() {
    type Change = fn(&File);
    let cases: [(Change, &str, &str); 2] = [
        (|file| file.set_len(0).unwrap(), "miss_from_extstore", "cannot read the flash file"),
        (
            |file| {
                (5_000..64 << 20).step_by(20_000).for_each(|at| {
                    file.write_all_at(b"changed", at).unwrap();
                })
            },
            "badcrc_from_extstore",
            "corrupted records on flash",
        ),
    ];
    for (change, counter, message) in cases {
        let file = FlashFile::new();
        let node = file.start(&[]);
        let mut ledger = Ledger::filled(&node);
        await_that("the disk is idle", || node.stat_number("extstore_io_queue") == 0);
        change(&File::options().write(true).open(&file.path).unwrap());
        let held = ledger.count_held(&node);
        assert!((RECORDS / 4..RECORDS).contains(&held), "{counter}: {held}");
        assert!(node.stat_number(counter) > 0, "{counter}");
        await_that(message, || node.stderr().contains(message));
        if let Some(terminal) = Terminal::open() {
            let status = terminal.await_status(&node, "degraded: ");
            assert!(status.contains("flash") || status.contains("Flash"), "{status}");
        }
        ledger.fill(&node, 0..100);
        Ledger::of(0..100).check_values(&node);
    }
}

#[test]
fn a_crash_during_writes_starts_empty() {
    let file = FlashFile::new();
    let server = file.start(&[]);
    let ledger = Ledger::filled(&server);
    let value = "v".repeat(100_000);
    server
        .connect()
        .send(format!("set key1 0 0 {} noreply\r\n{value}\r\n", value.len()).repeat(50));
    stop(server, "KILL");
    let server = file.start(&[]);
    assert_starts_empty(&server, &ledger, "saved no index");
    Ledger::filled(&server).check(&server);
}
