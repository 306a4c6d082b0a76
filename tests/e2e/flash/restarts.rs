//! A graceful restart keeps the records on flash. No restart brings an old value back.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::ledger::{FlashFile, Ledger, RECORDS, borrowed};
use crate::server::Server;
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
    assert!(server.stderr().contains("memory file of the same stop"), "{}", server.stderr());
    // The full memory may have moved a few records there since the start.
    assert!(server.stat_number("extstore_objects_used") < RECORDS / 10);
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

/// A folder of fixtures that does not exist is written first. So for a new format, add its name.
#[test]
fn the_files_of_each_format_open_with_all_records() {
    const NAMES: [&str; 2] = ["flash", "flash.meta"];
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/flash/format-1");
    let (file, packed) = (FlashFile::of_size("8m"), |name| folder.join(format!("{name}.gz")));
    if fs::create_dir(&folder).is_ok() {
        stop(with_all_on_flash(&file).0, "USR1");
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
    Ledger::of(0..FEW_RECORDS).check(&file.start(&[]));
}
