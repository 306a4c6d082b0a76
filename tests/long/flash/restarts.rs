//! A graceful restart keeps the records on flash. No restart brings an old value back.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::process::Command;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::ledger::{FlashFile, Ledger, RECORDS, borrowed};
use crate::server::{Launch, Listen, Server, in_namespace, is_root};
use crate::wait::await_that;

pub fn stop(mut server: Server, signal: &str) {
    server.signal(signal);
    assert_eq!(server.wait().success(), signal != "KILL", "{}", server.stderr());
}

/// Checks that the node has no record, and says why.
#[track_caller]
pub fn assert_starts_empty(server: &Server, ledger: &Ledger, reason: &str) {
    assert_eq!((ledger.count_held(server), server.stat_number("curr_items")), (0, 0), "{reason}");
    assert!(server.stderr().contains(reason), "{reason}: {}", server.stderr());
}

#[test]
fn with_a_memory_file_every_record_is_kept() {
    let file = FlashFile::new();
    let flags = ["-e", &file.beside("memory")];
    let mut server = file.start(&flags);
    let mut ledger = Ledger::filled(&server);
    for round in 0..2 {
        ledger.change(&server, round);
        stop(server, "USR1");
        server = file.start(&flags);
        ledger.check(&server);
    }
    stop(server, "KILL");
    assert_starts_empty(&file.start(&flags), &ledger, "saved no index");
}

#[test]
fn without_a_memory_file_the_records_on_flash_are_kept() {
    let file = FlashFile::new();
    let server = file.start(&[]);
    let mut ledger = Ledger::filled(&server);
    ledger.change(&server, 0);
    let on_flash = server.stat_number("extstore_objects_used");
    stop(server, "USR1");
    let server = file.start(&[]);
    assert!(ledger.count_held(&server) >= on_flash, "{}", server.stderr());
    ledger.fill(&server, 0..RECORDS);
    ledger.check(&server);
    assert_eq!(server.connect().ask("flush_all"), "OK");
    stop(server, "USR1");
    assert_eq!(ledger.count_held(&file.start(&[])), 0);
}

#[test]
fn files_that_do_not_belong_together_start_empty() {
    type Change = fn(&mut FlashFile);
    fn resize(path: &str, bytes: u64) {
        File::options().write(true).open(path).unwrap().set_len(bytes).unwrap();
    }
    let cases: [(Change, &[&str], &str); 7] = [
        (|file| resize(&file.beside("flash"), 4 << 20), &[], "truncated, replaced or used"),
        (|file| resize(&file.beside("flash.meta"), 300), &[], "truncated or corrupted"),
        (|file| fs::write(&file.path, "a letter").unwrap(), &[], "another program"),
        (|file| file.size = "32m", &[], "sizes of ext_path have changed"),
        (|_| (), &["-t", "3"], "number of workers"),
        (|_| (), &["--replication-port", "-1"], "only with -e"),
        (use_with_old_index, &[], "truncated, replaced or used"),
    ];
    for (change, flags, reason) in cases {
        let mut file = FlashFile::new();
        let (server, ledger) = with_all_on_flash(&file);
        stop(server, "USR1");
        change(&mut file);
        assert_starts_empty(&file.start(flags), &ledger, reason);
    }
}

fn use_with_old_index(file: &mut FlashFile) {
    let index = fs::read(file.beside("flash.meta")).unwrap();
    stop(file.start(&[]), "USR1");
    fs::write(file.beside("flash.meta"), index).unwrap();
}

/// Goal: a node that ran in between without its flash may have deleted any of its records.
#[test]
fn a_memory_file_of_a_later_stop_discards_the_flash() {
    let file = FlashFile::new();
    let flags = ["-e", &file.beside("memory"), "-m", "8", "-t", "2"];
    let server = file.start(&flags);
    Ledger::filled(&server);
    stop(server, "USR1");
    let server = Server::ringcached(&flags);
    let mut ledger = Ledger::of(0..RECORDS);
    ledger.change(&server, 0);
    stop(server, "USR1");
    let server = file.start(&flags);
    assert!(server.stderr().contains("replaced or used since"), "{}", server.stderr());
    // The full memory may have moved a few records there since the start.
    assert!(server.stat_number("extstore_objects_used") < RECORDS / 10);
}

#[test]
fn flash_outlasts_a_lost_memory_file_and_a_change_of_the_item_size() {
    let file = FlashFile::new();
    let memory = file.beside("memory");
    let server = file.start(&["-e", &memory]);
    let (ledger, on_flash) = (Ledger::filled(&server), server.stat_number("extstore_objects_used"));
    stop(server, "USR1");
    ["", ".meta", ".with"].iter().for_each(|end| fs::remove_file(memory.clone() + end).unwrap());
    assert!(ledger.count_held(&file.start(&["-e", &memory, "-I", "2m"])) >= on_flash);
}

/// Goal: a run in between is noticed by its flash file, or else by its address.
#[test]
fn a_run_without_the_memory_file_outdates_it() {
    let file = FlashFile::new();
    let (memory, state) = (file.beside("memory"), format!("STATE_DIRECTORY={}", file.beside("")));
    for (flags, reason) in [(file.flags(&[]), "used the flash file"), (vec![], "this address")] {
        let (listen, wrapper) = (Listen::Port(crate::ports::free_port()), ["env", &state]);
        let start = |more: &[&str]| {
            let launch = Launch::ringcached(&[&borrowed(&flags), more].concat());
            let wrapper = wrapper.map(Into::into).into();
            Server::start(Launch { listen: listen.clone(), wrapper, ..launch })
        };
        let (server, mut ledger) = (start(&["-e", &memory]), Ledger::default());
        ledger.fill(&server, 0..FEW_RECORDS);
        stop(server, "USR1");
        let server = start(&["-e", &memory]);
        ledger.check(&server);
        stop(server, "USR1");
        stop(start(&[]), "KILL");
        assert_starts_empty(&start(&["-e", &memory]), &ledger, reason);
    }
}

/// Goal: memcached knows none of our files, but the kernel remembers its connections.
#[test]
fn a_run_of_another_program_outdates_the_memory_file() {
    let (file, port) = (FlashFile::new(), crate::ports::free_port());
    let start = || {
        let launch = Launch::ringcached(&["-v", "-e", &file.beside("memory")]);
        let wrapper = vec!["env".into(), format!("STATE_DIRECTORY={}", file.beside("")).into()];
        Server::start(Launch { listen: Listen::Port(port), wrapper, ..launch })
    };
    let (server, mut ledger) = (start(), Ledger::default());
    ledger.fill(&server, 0..FEW_RECORDS);
    let closed_late = server.connect();
    stop(server, "USR1");
    drop(closed_late);
    let server = start();
    ledger.check(&server);
    stop(server, "USR1");
    let other = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let client = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
    drop((other.accept().unwrap(), client, other));
    assert_starts_empty(&start(), &ledger, "this address");
}

/// Goal: a program that has left no connection behind may have served the address too.
#[test]
fn saved_records_expire_after_the_longest_downtime() {
    let (file, port) = (FlashFile::new(), crate::ports::free_port());
    let start = |downtime| {
        let flags = file.flags(&["-e", &file.beside("memory"), "--downtime-max", downtime]);
        let wrapper = vec!["env".into(), format!("STATE_DIRECTORY={}", file.beside("")).into()];
        let launch = Launch::ringcached(&borrowed(&flags));
        Server::start(Launch { listen: Listen::Port(port), wrapper, ..launch })
    };
    let restart = |server, downtime| {
        stop(server, "USR1");
        std::thread::sleep(std::time::Duration::from_millis(1100));
        start(downtime)
    };
    let (server, mut ledger) = (start("1s"), Ledger::default());
    ledger.fill(&server, 0..FEW_RECORDS);
    let server = restart(server, "0");
    ledger.check(&server);
    assert_starts_empty(&restart(server, "1s"), &ledger, "--downtime-max");
}

#[test]
fn records_beyond_a_smaller_memory_move_to_flash() {
    let file = FlashFile::new();
    let flags = ["-e", &file.beside("memory")];
    let (server, mut ledger) = (Server::verbose(&flags), Ledger::default());
    ledger.fill(&server, 0..RECORDS);
    stop(server, "USR1");
    ledger.check(&file.start(&flags));
}

#[test]
fn a_replica_keeps_its_records_if_its_primary_has_lost_its_flash() {
    let (mut file, port) = (FlashFile::new(), crate::ports::free_port());
    let flags = ["-e", &file.beside("memory"), "--replication-port", &port.to_string()];
    let (primary, replica) = (file.start(&flags), Server::replica_of(port, &[]));
    let ledger = Ledger::filled(&primary);
    await_that("the replica has all", || replica.stat_number("curr_items") == RECORDS);
    stop(primary, "USR1");
    file.size = "96m";
    let primary = file.start(&flags);
    await_that("it waits", || replica.status()["replication"]["refuses_empty_primary"] == true);
    stop(primary, "USR1");
    let primary = file.start(&flags);
    await_that("it is refused again", || primary.stderr().contains("replica refused"));
    ledger.check(&replica);
}

#[test]
fn the_index_is_saved_in_the_file_if_it_has_no_place_beside_it() {
    let file = FlashFile::new();
    fs::create_dir(file.beside("flash.meta.new")).unwrap();
    let (mut server, ledger) = with_all_on_flash(&file);
    for _ in 0..2 {
        stop(server, "USR1");
        server = file.start(&[]);
        ledger.check(&server);
    }
    stop(server, "KILL");
    assert_starts_empty(&file.start(&[]), &ledger, "saved no index");
}

/// Goal: a file that takes most of its disk is overwritten in place, and opens again.
#[test]
fn flash_restarts_on_each_file_system() {
    let known = fs::read_to_string("/proc/filesystems").unwrap();
    for (kind, disk_mib, size) in [("ext4", 64, "40m"), ("xfs", 320, "180m"), ("btrfs", 200, "80m")]
    {
        if !is_root() || !known.contains(kind) || !Path::new("/dev/loop-control").exists() {
            crate::server::skip(&format!("this machine cannot mount {kind}"));
            continue;
        }
        let (file, mkfs) = (FlashFile::of_size(size), format!("mkfs.{kind}"));
        let (image, folder) = (file.beside("image"), file.beside(""));
        File::create(&image).unwrap().set_len(disk_mib << 20).unwrap();
        _ = Command::new(mkfs).args(["-q", &image]).output();
        let mount = format!("mount -o loop {image} {folder}");
        let Some(wrapper) = in_namespace("--mount", &mount) else { continue };
        let start = || Server::wrapped(&wrapper, &borrowed(&file.flags(&[])));
        let server = start();
        let ledger = Ledger::filled(&server);
        let on_flash = server.stat_number("extstore_objects_used");
        stop(server, "USR1");
        let server = start();
        assert!(ledger.count_held(&server) >= on_flash, "{kind}: {}", server.stderr());
        assert!(!server.stderr().contains("copies on write"), "{kind}: {}", server.stderr());
    }
}

const FEW_RECORDS: u64 = 200;

/// Starts a node, and stores a few records, which it moves to flash at once.
pub fn with_all_on_flash(file: &FlashFile) -> (Server, Ledger) {
    let flags = file.flags(&["-o", "relaxed_privileges"]);
    let variable = "RINGCACHE_FLASH_EVERYTHING";
    let server = Server::ringcached_with_file(variable, Path::new("1"), &borrowed(&flags));
    let mut ledger = Ledger::default();
    ledger.fill(&server, 0..FEW_RECORDS);
    await_that("all are on flash", || server.stat_number("extstore_objects_used") == FEW_RECORDS);
    (server, ledger)
}

/// Like [`with_all_on_flash`]. Further records start the compression, and small ones then take the
/// memory.
fn with_compressed_on_flash(file: &FlashFile) -> Server {
    let server = file.start(&["--compress"]);
    let (mut client, mut stored) = (server.connect(), 0);
    while server.stat_number("ringcache_compressed_records") < 3 * FEW_RECORDS {
        Ledger::default().fill(&server, stored..stored + 20);
        stored += 20;
        std::thread::sleep(std::time::Duration::from_millis(30));
    }
    (FEW_RECORDS..stored).for_each(|key| client.send(format!("delete key{key} noreply\r\n")));
    for key in 0..200_000 {
        client.send(format!("ms {key:0100} 0 q\r\n\r\ntouch {:0100} 0 noreply\r\n", key - 5_000));
    }
    assert_eq!(client.ask("mn"), "MN");
    await_that("all are on flash", || server.stat_number("extstore_objects_used") == FEW_RECORDS);
    server
}

#[test]
fn the_files_of_each_format_open_with_all_records() {
    open_fixture("format-1", |file| with_all_on_flash(file).0);
    let server = open_fixture("compressed", with_compressed_on_flash);
    assert!(server.stat_number("extstore_bytes_used") < 300 * FEW_RECORDS, "they are compressed");
}

/// Starts a node on the fixture, and checks its records. A missing one is written first, by the
/// node that `fill` returns.
fn open_fixture(name: &str, fill: fn(&FlashFile) -> Server) -> Server {
    const NAMES: [&str; 2] = ["flash", "flash.meta"];
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/long/flash").join(name);
    let (file, packed) = (FlashFile::of_size("8m"), |name| folder.join(format!("{name}.gz")));
    if fs::create_dir(&folder).is_ok() {
        stop(fill(&file), "USR1");
        for name in NAMES {
            let mut out = GzEncoder::new(File::create(packed(name)).unwrap(), Compression::best());
            out.write_all(&fs::read(file.beside(name)).unwrap()).unwrap();
        }
        panic!("wrote {}: commit it", folder.display());
    }
    for name in NAMES {
        let mut bytes = Vec::new();
        GzDecoder::new(File::open(packed(name)).unwrap()).read_to_end(&mut bytes).unwrap();
        fs::write(file.beside(name), bytes).unwrap();
    }
    let server = file.start(&[]);
    Ledger::of(0..FEW_RECORDS).check(&server);
    server
}
