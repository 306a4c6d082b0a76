//! A kernel with pages of 16 or 64 KiB: releasing memory must not erase the records next to it.

use std::process::Command;

use crate::server::{Directory, Server, peer_program, run};
use crate::wait::await_that;

/// Values for slabs, and values that get runs of a few small pages.
fn value(key: usize) -> String {
    format!("{key:010}").repeat(if key.is_multiple_of(50) { 2_000 } else { 100 })
}

#[test]
fn deletes_do_not_erase_other_records() {
    let Some(compiler) = peer_program("cc") else { return };
    let directory = Directory::create();
    let source = directory.path().join("large_pages.c");
    std::fs::write(&source, include_str!("large_pages.c")).expect("the directory is writable");
    for (page_bytes, memory_mib) in [(16_384, "64"), (65_536, "64"), (16_384, "30"), (65_536, "40")]
    {
        let library = directory.path().join(format!("{page_bytes}.so"));
        let mut compile = Command::new(&compiler);
        compile.args(["-std=c23", "-shared", "-fPIC", "-Wall", "-Wextra", "-Werror"]);
        compile.arg("-o").arg(&library);
        let output = run(compile.arg(format!("-DPAGE={page_bytes}")).arg(&source).arg("-ldl"));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let flags = ["-m", memory_mib, "-t", "8"];
        check_deletes(&Server::ringcached_with_file("LD_PRELOAD", &library, &flags));
    }
}

fn check_deletes(server: &Server) {
    const KEYS: usize = 12_000;
    let is_kept = |key: &usize| (key / 600).is_multiple_of(3);
    let mut connection = server.connect();
    for key in 0..KEYS {
        let value = value(key);
        connection.send(format!("set {key} 0 0 {} noreply\r\n{value}\r\n", value.len()));
    }
    assert_eq!(connection.ask("mn"), "MN");
    let full = server.resident_bytes();
    for key in (0..KEYS).filter(|key| !is_kept(key)) {
        connection.send(format!("delete {key} noreply\r\n"));
    }
    assert_eq!(connection.ask("mn"), "MN");
    await_that("memory returns to the kernel", || server.resident_bytes() < full - (2 << 20));
    for key in (0..KEYS).filter(is_kept) {
        let value = value(key);
        assert_eq!(connection.ask(&format!("mg {key} v")), format!("VA {}", value.len()), "{key}");
        assert!(connection.receive_line() == value, "the value of {key} has changed");
    }
    assert_eq!(server.stat_number("evictions"), 0);
}
