//! A node with `-o ext_path`, whose records are mostly on flash.

mod bad_files;
mod copies;
mod ledger;
mod restarts;

use std::net::UdpSocket;

use ringcache_test_support::http;
use ringcache_test_support::text;
use serde_json::Value;

use crate::server::{REPLY_TIMEOUT, Server};
use crate::wait::await_that;
use ledger::{FlashFile, Ledger, RECORDS};

fn result(node: &Server, arguments: &[&str]) -> Value {
    let output = node.ringctl(&[&["--json"], arguments].concat());
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn fast_writes_lose_no_record_and_each_hit_is_one_read() {
    for flags in [&["-t", "1"][..], &["-t", "3", "--io", "epoll"], &["--flash-buffered"]] {
        let file = FlashFile::new();
        let server = file.start(flags);
        let ledger = Ledger::filled(&server);
        assert_eq!(server.stat_number("evictions"), 0, "{flags:?}");
        let counts =
            || ["get_extstore", "extstore_objects_read"].map(|name| server.stat_number(name));
        // Single keys, because a large value can displace those that a multi-get has read ahead.
        let mut connection = server.connect();
        for key in 0..500 {
            assert_eq!(connection.ask(&format!("mg key{key} f")), format!("HD f{key}"));
        }
        let [hits, reads] = counts();
        assert!(hits > 100 && reads == hits, "{flags:?}: {hits} hits, {reads} reads");
        Ledger::absent(RECORDS..2 * RECORDS).check_values(&server);
        assert_eq!(counts(), [hits, reads], "{flags:?}");
        ledger.check(&server);
    }
}

#[test]
fn writes_change_records_on_flash() {
    let file = FlashFile::new();
    let server = file.start(&[]);
    let mut ledger = Ledger::filled(&server);
    ledger.change(&server, 0);
    assert!(server.stat_number("recache_from_extstore") > 100);
    ledger.check(&server);
    assert_eq!(server.connect().ask("flush_all"), "OK");
    Ledger::absent(0..RECORDS).check_values(&server);
    await_that("the file is empty", || server.stat_number("extstore_objects_used") == 0);
}

#[test]
fn a_full_file_evicts_its_oldest_records() {
    let file = FlashFile::of_size("8m");
    let node = file.start(&[]);
    let mut ledger = Ledger::default();
    ledger.fill(&node, 0..3 * RECORDS);
    let held = ledger.count_held(&node);
    assert!((RECORDS * 2 / 3..RECORDS * 3 / 2).contains(&held), "{held}");
    assert!(node.stat_number("extstore_objects_evicted") > RECORDS);
    assert_eq!(node.stat_number("evictions"), 0);
    assert!(result(&node, &["status"])["flash"]["records"].as_u64() > Some(RECORDS / 3));
}

#[test]
fn clients_that_close_during_their_reads_harm_no_other() {
    let file = FlashFile::new();
    let server = file.start(&[]);
    let ledger = Ledger::filled(&server);
    for first in (0..4_000).step_by(40) {
        let keys: String = (first..first + 40).map(|key| format!(" key{key}")).collect();
        server.connect().send(format!("get{keys}\r\n").repeat(4));
    }
    ledger.check(&server);
    await_that("no read is left", || server.stat_number("extstore_io_queue") == 0);
}

#[test]
fn a_datagram_reads_from_flash() {
    let file = FlashFile::new();
    let server = file.start(&["-U", "-1"]);
    Ledger::filled(&server);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(("127.0.0.1", server.udp_port())).unwrap();
    socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    for key in 0..50 {
        socket.send(format!("\0\0\0\0\0\x01\0\0mg key{key} f\r\n").as_bytes()).unwrap();
        let mut reply = [0; 100];
        let length = socket.recv(&mut reply).unwrap();
        assert_eq!(text(&reply[8..length]), format!("HD f{key}\r\n"));
    }
    assert!(server.stat_number("get_extstore") > 0);
}

#[test]
fn the_tools_show_both_tiers() {
    let file = FlashFile::new();
    let node = file.start(&["--http", "-1"]);
    Ledger::filled(&node);
    // With a busy disk, records still move to flash after the last write.
    let on_flash = || node.stat_number("extstore_objects_used");
    let is_on_flash = |key: u64| {
        let answer = result(&node, &["explain-miss", &format!("key{key}")]);
        assert_eq!(answer["state"], "present", "{answer}");
        answer["record"]["on_flash"] == true
    };
    assert!((0..RECORDS).step_by(500).any(is_on_flash) && !is_on_flash(RECORDS - 1));
    await_that("the status agrees", || {
        result(&node, &["status"])["flash"]["records"] == on_flash()
    });
    let sampled = result(&node, &["memory"])["flash"]["records"].as_u64().expect("a count");
    let counted = on_flash();
    assert!(sampled.abs_diff(counted) < counted / 5, "{sampled} of {counted}");
    assert!(text(&node.ringctl(&["memory"]).stdout).contains("On flash: "));
    let metric = || format!("\nmemcached_extstore_objects_used {}\n", on_flash());
    await_that("the metric agrees", || http::get(&node, "/metrics", &[]).1.contains(&metric()));
    let mut connection = node.connect();
    connection.send("lru_crawler metadump all\r\n");
    let dump = text(&connection.receive_until(b"END\r\n"));
    let mut keys: Vec<_> = dump.lines().filter_map(|line| line.split_once(' ')).collect();
    assert_eq!(keys.len() as u64, RECORDS);
    keys.sort_unstable();
    keys.dedup_by_key(|(key, _)| *key);
    assert_eq!(keys.len() as u64, RECORDS);
}

/// Goal: command lines, commands and dashboards that were written for extstore work unchanged.
#[test]
fn the_options_and_statistics_of_extstore_exist() {
    const OPTIONS: &str = "ext_page_size=8,ext_wbuf_size=2,ext_threads=2,ext_io_depth=2,\
        ext_item_size=256,ext_item_age=2,ext_low_ttl=60,ext_recache_rate=500,ext_compact_under=1,\
        ext_drop_under=1,ext_max_frag=0.7,ext_drop_unread,ext_max_sleep=1000,\
        slab_automove_freeratio=0.1";
    let files = [FlashFile::new(), FlashFile::new()];
    // memcached 1.6.18 refuses a kind of pages after the size.
    let [ours, theirs] = [(&files[0], ":compact"), (&files[1], "")].map(|(file, kind)| {
        let path = file.path.display();
        format!("{OPTIONS},ext_path={path}:128M,ext_path={path}2:64m{kind}")
    });
    let Some(stock) = Server::memcached(&["-o", &theirs]) else { return };
    let ours = Server::ringcached(&["-o", &ours]);
    let lines = |server: &Server, command: &str| {
        let mut connection = server.connect();
        connection.send(format!("{command}\r\n"));
        let all = text(&connection.receive_until(b"END\r\n"));
        all.lines().filter(|line| line.contains("ext")).map(str::to_owned).collect::<Vec<_>>()
    };
    for command in ["extstore item_size 1024", "extstore max_frag 0.5", "extstore other 1"] {
        assert_eq!(ours.connect().ask(command), stock.connect().ask(command), "{command}");
    }
    let (settings, stats) = (lines(&ours, "stats settings"), lines(&ours, "stats"));
    for line in lines(&stock, "stats settings") {
        assert!(settings.contains(&line), "{line}: {settings:?}");
    }
    for line in lines(&stock, "stats") {
        let (name, _) = line.rsplit_once(' ').expect("a value");
        assert!(stats.iter().any(|own| own.starts_with(&format!("{name} "))), "{name}");
    }
}
